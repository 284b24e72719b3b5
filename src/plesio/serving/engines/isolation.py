"""Keeps the streams of a class apart. Their generators take turns, but each must behave as if it ran alone.

A generator that yields inside `torch.no_grad()` or `torch.autocast(...)` would leave that mode on for all other requests.
Torch keeps these modes for each thread, so each stream has a thread. Random numbers are global, so their state is swapped.
"""

from __future__ import annotations

import inspect
import random
import secrets
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch

from plesio.torch_modules import imported, names_used

LOCKS = (type(threading.Lock()), type(threading.RLock()), threading.Semaphore, threading.Condition)


class StreamThread:
    """Runs the turns of one stream, while the caller waits."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "stream", torch.set_grad_enabled, (torch.is_grad_enabled(),))
        self._random: tuple[Any, ...] | None = None

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        others = _random_state()
        if self._random is None:
            for seed in (random.seed, np.random.seed, torch.manual_seed):
                seed(secrets.randbits(32))
        else:
            _set_random_state(*self._random)
        try:
            return self._thread.submit(function, *args).result()
        finally:
            self._random = _random_state()
            _set_random_state(*others)

    def close(self) -> None:
        self._thread.shutdown(wait=False)


def locks_of(model: Any) -> list[Any]:
    """Return the locks among the attributes of a user's object, and among the global variables of its method `stream`."""
    scopes = [getattr(owner, "__dict__", {}) for owner in (model, *type(model).__mro__)]
    used = names_used(model, of_file := getattr(inspect.unwrap(model.stream), "__globals__", {}))
    scopes.append({name: imported(value) if name in used else value for name, value in of_file.copy().items()})
    return [value for scope in scopes for value in scope.values() if issubclass(type(value), LOCKS)]


def is_free(lock: Any) -> bool:
    if acquired := lock.acquire(blocking=False):
        lock.release()
    return bool(acquired)


def _random_state() -> tuple[Any, ...]:
    on_gpus = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]
    return random.getstate(), np.random.get_state(), torch.get_rng_state(), on_gpus


def _set_random_state(of_python: Any, of_numpy: Any, on_cpu: torch.Tensor, on_gpus: list[torch.Tensor]) -> None:
    random.setstate(of_python)
    np.random.set_state(of_numpy)
    torch.set_rng_state(on_cpu)
    torch.cuda.set_rng_state_all(on_gpus)
