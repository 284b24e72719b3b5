"""Implements `Client.average`, which averages the values of several callers, the parties.

Each party stores its value as a task with a key. So if a party runs again, it still finds the values of all parties.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from plesio.errors import UserError
from plesio.pool.client.counters import Counter
from plesio.pool.client.future import Future
from plesio.pool.client.notices import note_blocking
from plesio.pool.core.options import check_timeout
from plesio.pool.worker import context

SAY_S, LONGEST_PAUSE_S = 10.0, 0.05
STORE_S = 10.0  # however short the timeout is, a slot gets this time to store a value


class StoresValues(Protocol):
    def put(self, value: Any, **options: Any) -> Future: ...
    def counter(self, name: str) -> Counter: ...


def average(
    client: StoresValues, name: str, value: Any, rank: int, parties: int, step: int, weight: float, timeout: float | None
) -> Any:
    if not 0 <= rank < parties or step < 0 or not weight > 0:
        raise UserError(f"average needs a rank from 0 to {parties - 1}, a step of at least 0, and a weight above 0")
    check_timeout(timeout)
    value = _plain(value)
    keys = [f"average/{name}/{parties}/{other}" for other in range(parties)]
    first = client.put((value, weight), key=f"{keys[rank]}/{step}")
    if (stored := _stored(name, first, timeout)) is None or not _equal(tuple(stored), (value, weight)):
        raise UserError(f"rank {rank} has given {name!r} another value in step {step} before; use a new name or a new step")
    reached = client.counter(keys[rank])  # one more than the party's highest step
    while (old := reached.get()) <= step and not reached.compare_and_set(old, step + 1):
        pass
    _wait(name, [client.counter(key) for key in keys], step, timeout)
    found = [_stored(name, future, timeout) for future in [client.put(None, key=f"{key}/{step}") for key in keys]]
    if any(pair is None for pair in found):
        raise UserError(f"a party of {name!r} has skipped step {step}, or its value is too old; use a new name")
    return _mean(*zip(*found, strict=True))


def _stored(name: str, future: Future, timeout: float | None) -> Any:
    try:
        return future.result(None if timeout is None else max(timeout, STORE_S))
    except TimeoutError:
        raise TimeoutError(
            f"the average {name!r} timed out while it waited for a slot to store a value. All slots are busy, or the pool "
            "does not answer. Call `average` again with the same arguments"
        ) from None


def _wait(name: str, counters: list[Counter], step: int, timeout: float | None) -> None:
    began_s, pause_s, said, late = time.monotonic(), 0.002, False, list(range(len(counters)))
    while late := [rank for rank in late if counters[rank].get() <= step]:
        waited_s, text = time.monotonic() - began_s, f"the average {name!r} waits for the ranks {late}"
        if timeout is not None and waited_s > timeout:
            raise TimeoutError(text)
        if waited_s > SAY_S and not said:
            said = True
            print(f"plesio: {text}; each party must call it with its own rank", file=sys.stderr)
        note_blocking(waited_s)
        if context.in_slot():  # then a spare slot runs the other parties meanwhile
            context.note_waiting()
        time.sleep(pause_s := min(LONGEST_PAUSE_S, 2 * pause_s))


def _plain(value: Any) -> Any:
    """Convert a state_dict or other value to plain dicts, lists and CPU tensors. Raises UserError for non-numbers."""
    if isinstance(value, dict):
        return {key: _plain(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_plain, value))
    if not isinstance(value, int | float) and not hasattr(value, "shape"):
        raise UserError(f"average takes numbers, arrays, tensors, and dicts or lists of them, not {type(value).__name__!r}")
    return value.detach().cpu() if hasattr(value, "detach") else value


def _mean(values: Sequence[Any], weights: Sequence[float]) -> Any:
    """Return the weighted mean of numbers, arrays or tensors, or of dicts or lists of them."""
    first = values[0]
    if len({_form(value) for value in values}) > 1:
        raise UserError("the callers of `average` gave values with different shapes or keys; they must be alike")
    if isinstance(first, dict):
        return {key: _mean([value[key] for value in values], weights) for key in first}
    if isinstance(first, list | tuple):
        return [_mean(parts, weights) for parts in zip(*values, strict=True)]
    mean: Any = sum(_wide(value) * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)
    if (array := next((value for value in values if hasattr(value, "dtype")), None)) is None:
        return mean
    dtype = (array / 1).dtype  # the mean of integers is no integer
    return mean.to(dtype) if hasattr(mean, "detach") else np.asarray(mean).astype(dtype)[()]


def _wide(value: Any) -> Any:
    """Return an array or a tensor with 64 bits for each real number, so that a weighted sum does not overflow."""
    if hasattr(value, "detach"):
        return value.cdouble() if value.is_complex() else value.double()
    return value.astype(np.promote_types(value.dtype, np.float64)) if hasattr(value, "astype") else value


def _form(value: Any) -> Any:
    if isinstance(value, dict):
        return frozenset(value)
    return len(value) if isinstance(value, list | tuple) else tuple(getattr(value, "shape", ()))


def _equal(one: Any, other: Any) -> bool:
    if _form(one) != _form(other):
        return False
    if isinstance(one, dict | list | tuple):
        return all(_equal(one[key], other[key]) for key in (one if isinstance(one, dict) else range(len(one))))
    one, other = (_wide(x) if hasattr(x, "detach") else x for x in (one, other))
    return bool(np.array_equal(np.asarray(one), np.asarray(other), equal_nan=True))
