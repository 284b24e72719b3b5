"""The states of a task, and the allowed transitions between them. Units of data in a training run have the same states."""

from __future__ import annotations

from enum import StrEnum

from plesio.errors import InternalError


class TaskState(StrEnum):
    """The state of a pool's task, or of a training run's unit of data."""

    WAITING = "waiting"  # The task waits for other tasks to end.
    READY = "ready"  # The task can be leased to a slot, or the unit to a learner.
    LEASED = "leased"  # A slot runs the task, or a learner trains on the unit.
    HELD = "held"  # The learner has pushed its result for the unit, but no model version contains it yet.
    MERGED = "merged"  # The result for the unit is part of a provisional model version.
    DONE = "done"  # The task's result is recorded, or the unit's result is part of a committed version.
    PARTIAL = "partial"  # A committed version contains only a part of the unit. No learner gets the rest.
    DEAD = "dead"  # The task failed, and is not retried automatically.
    CANCELLED = "cancelled"


TRANSITIONS: dict[TaskState, frozenset[TaskState]] = {
    TaskState.WAITING: frozenset({TaskState.READY, TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED}),
    TaskState.READY: frozenset({TaskState.LEASED, TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED}),
    TaskState.LEASED: frozenset(
        {TaskState.HELD, TaskState.MERGED, TaskState.READY, TaskState.PARTIAL}
        | {TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED}
    ),
    TaskState.HELD: frozenset({TaskState.MERGED, TaskState.READY, TaskState.LEASED, TaskState.PARTIAL}),
    TaskState.MERGED: frozenset({TaskState.DONE, TaskState.READY, TaskState.LEASED, TaskState.PARTIAL}),
    TaskState.DONE: frozenset(),
    TaskState.PARTIAL: frozenset(),
    TaskState.DEAD: frozenset({TaskState.READY, TaskState.WAITING}),
    TaskState.CANCELLED: frozenset(),
}


def check_move(id: object, state: TaskState, to: TaskState) -> None:
    """Raise InternalError if a task in `state` cannot move to state `to`."""
    if to not in TRANSITIONS[state]:
        raise InternalError(f"task {id} cannot move from state {state} to {to}; please report it")
