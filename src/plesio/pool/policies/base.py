"""The interfaces of scheduling policies.

A policy may have a state, but it must be deterministic. It reads no clock, and computes any random choice from a seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol


class OrderingPolicy(Protocol):
    """Decides which task starts next: the ready task with the lowest rank."""

    def rank(self, priority: int, submitted_s: float) -> float:
        """Return a task's rank. It must grow with `submitted_s`: of tasks with equal priority, the oldest starts first.

        At the same `submitted_s`, a higher priority must not get a higher rank.
        """
        ...


class SlotView(Protocol):
    """What a placement policy knows about a slot."""

    name: str
    backlog_s: float  # how long an average slot would need for the tasks that this slot has
    speed: float  # 2.0: the slot is twice as fast as an average slot


class PlacementPolicy(Protocol):
    """Decides which slot gets the next task. A policy that learns also has a method `observe`; see learning.py."""

    def choose(self, slots: Sequence[SlotView], cost_s: float, choice: int) -> int:
        """Return the index of the slot that gets the task. `slots`: the slots that can run it, at least one.

        `cost_s`: how long an average slot needs for the task. `choice`: a seed for random policies, different for each task.
        Of two equally fast slots, the policy must prefer an idle one to a busy one.
        """
        ...
