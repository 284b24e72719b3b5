"""Check whether a recorded history of operations is linearizable.

Each operation must have taken effect at one moment between its call and its return. An operation that never returned may
have taken effect at any moment after its call, or never. The search is the algorithm of Wing and Gong. As Lowe
proposed, it skips a combination of applied operations and state if it has already visited this combination.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple, Protocol

NEVER_S = math.inf
TAKING = ("acquire", "read", "write")  # operations that return the token of a lock


class Operation(NamedTuple):
    """One call of an object's method. `result` is None if the method returned nothing, or if the call never returned."""

    called_s: float
    returned_s: float
    name: str
    argument: Any
    result: Any = None


class Model(Protocol):
    """How an object behaves when its operations run one after the other."""

    def start(self) -> Hashable:
        """Return the state before the first operation."""

    def step(self, state: Any, op: Operation) -> Hashable | None:
        """Return the state after `op`; None if `op` cannot have its recorded result in `state`."""


class LockModel:
    """A lock (n = 1), a semaphore with n permits, or a read-write lock with at most n readers.

    'acquire' and 'read' take one permit, 'write' takes all n. They return a token, which is larger than all earlier tokens.
    If such a call never returned, its token is unknown, and the operation's argument is used in place of the token.
    'release' and 'check' have a token as their argument, and return 'done' or 'lost'. 'lose' is not a call of a client: it
    means that the token's holder was killed or suspended, so that the pool may revoke the token at any later moment.

    The state consists of the tokens that clients hold, each with its number of permits, and the newest token.
    """

    def __init__(self, n: int) -> None:
        self.n = n

    def start(self) -> Hashable:
        return frozenset(), 0

    def step(self, state: tuple[frozenset[tuple[Any, int]], int], op: Operation) -> Hashable | None:
        held, newest = state
        if op.name in TAKING:
            token = op.argument if op.result is None else op.result
            known, permits = op.result is not None, self.n if op.name == "write" else 1
            if sum(taken for _, taken in held) + permits > self.n or (known and token <= newest):
                return None
            return held | {(token, permits)}, token if known else newest
        others = frozenset(hold for hold in held if hold[0] != op.argument)
        was_held = others != held
        if op.name == "lose":
            return (others, newest) if was_held else None
        if op.result is not None and was_held != (op.result == "done"):
            return None
        return (others, newest) if op.name == "release" else state


class CounterModel:
    """A counter. 'add' returns the new value, 'get' the value. 'swap' with (expected, new) returns whether it set `new`."""

    def start(self) -> Hashable:
        return 0

    def step(self, state: int, op: Operation) -> Hashable | None:
        if op.name == "get":
            return state if op.result in (None, state) else None
        if op.name == "add":
            return state + op.argument if op.result in (None, state + op.argument) else None
        expected, new = op.argument
        if op.result not in (None, state == expected):
            return None
        return new if state == expected else state


class RegisterModel:
    """A value with a version. 'read' returns (value, version). 'swap' with (version, value) returns whether it wrote."""

    def start(self) -> Hashable:
        return 0, 0

    def step(self, state: tuple[Any, int], op: Operation) -> Hashable | None:
        if op.name == "read":
            return state if op.result in (None, state) else None
        version, value = op.argument
        writes = version in (None, state[1])
        if op.result not in (None, writes):
            return None
        return (value, state[1] + 1) if writes else state


class EventModel:
    """An event. 'set' and 'clear' return nothing; 'get' and 'wait' return whether it is set.

    The argument of 'wait' is its timeout. If the timeout is not 0, 'wait' also returns False when it cannot reach the
    pool. The event may be set in this case, so the model accepts this False in every state.
    """

    def start(self) -> Hashable:
        return False

    def step(self, state: bool, op: Operation) -> Hashable | None:
        if op.name in ("set", "clear"):
            return op.name == "set"
        shows_state = op.result is not None and (op.name == "get" or op.result or op.argument == 0)
        return None if shows_state and op.result != state else state


class BarrierModel:
    """A barrier of n parties.

    Each call of `wait` is recorded as two operations: 'come', when the party arrives, and 'go', when the barrier has opened.
    This is the usual way to describe blocking calls (Scherer and Scott, DISC 2004). Both operations return how often the
    barrier had opened before the party arrived. So the check ensures that the n calls that open the barrier overlap in time
    (set-linearizability: Neiger, PODC 1994). A call that never returned has no 'go'. A call that timed out is not recorded.

    The state consists of how often the barrier has opened, and how many parties wait.
    """

    def __init__(self, n: int) -> None:
        self.n = n

    def start(self) -> Hashable:
        return 0, 0

    def step(self, state: tuple[int, int], op: Operation) -> Hashable | None:
        opened, waiting = state
        if op.name == "go":
            return state if op.result < opened else None
        if op.result not in (None, opened):
            return None
        return (opened + 1, 0) if waiting + 1 == self.n else (opened, waiting + 1)


def is_linearizable(history: Sequence[Operation], model: Model) -> bool:
    """Return whether the operations can be put into an order in which the model gives all the recorded results."""
    ops = sorted(history, key=lambda op: op.called_s)
    required = sum(1 << i for i, op in enumerate(ops) if op.returned_s < NEVER_S)
    start = (0, model.start())  # (set of applied operations as a bit mask, state)
    visited, pending = {start}, [start]
    while pending:
        applied, state = pending.pop()
        if applied & required == required:
            return True
        for i in _candidates(ops, applied):
            after = model.step(state, ops[i])
            if after is not None and (applied | 1 << i, after) not in visited:
                visited.add((applied | 1 << i, after))
                pending.append((applied | 1 << i, after))
    return False


def _candidates(ops: Sequence[Operation], applied: int) -> list[int]:
    """Return the indices of operations that can be applied next: no other unapplied one returned before their call."""
    found: list[int] = []
    first_return_s = NEVER_S
    first_pending = (~applied & applied + 1).bit_length() - 1
    for i in range(first_pending, len(ops)):
        if ops[i].called_s > first_return_s:
            break
        if not applied >> i & 1:
            found.append(i)
            first_return_s = min(first_return_s, ops[i].returned_s)
    return sorted(found, key=lambda i: -ops[i].returned_s)  # the caller tries the last index first
