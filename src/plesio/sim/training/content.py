"""A simulated model. Instead of weights, it contains the list of the training steps that were merged into it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

from plesio.training.strategies.schedule import Schedule

STATE_STEPS = 40  # a whole model is as large as the changes of this many training steps
Step = tuple[tuple[int, int], int]  # (id of a unit, number of the training step in this unit * cells + cell)


def cells_of(schedule: Schedule) -> int:
    """Return into how many cells a simulated model is divided. Each fragment consists of whole cells."""
    return math.lcm(*(phase.strategy.fragments for phase in schedule.phases))


class Content:
    """An immutable model: an older model and the steps that were merged into it since. Equal models have equal digests.

    `data`: the model's tensors as bytes, if the simulated learners train a real model; see `tensors.py`.
    """

    __slots__ = ("data", "digest", "parent", "seed", "steps")

    def __init__(self, parent: Content | None, steps: tuple[Step, ...], data: bytes = b"", seed: int = 0) -> None:
        """`seed`: distinguishes models that have no parent. Models with different seeds have different digests."""
        self.parent: Content | None = parent.with_data(b"") if parent is not None and parent.data else parent
        self.steps = tuple(steps)  # without the bytes of `Packed`, which would stay in memory for the whole run
        self.data: bytes = data
        self.seed = seed
        self.digest: int = hash((parent.digest if parent else seed, tuple(sorted(steps))))

    def with_data(self, data: bytes) -> Content:
        """Return the same model with other bytes."""
        return Content(self.parent, self.steps, data, self.seed)

    def __len__(self) -> int:
        """Return the simulated size of the whole model. The changes of one training step have size 1."""
        return STATE_STEPS

    def __iter__(self) -> Iterator[Step]:
        link: Content | None = self
        while link is not None:
            yield from link.steps
            link = link.parent


class Packed(tuple[Step, ...]):
    """The steps in a push or a version, together with the bytes that a real message with these steps contains."""

    data: bytes
    buffers: bytes
    rule: bytes

    @classmethod
    def of(cls, steps: Iterable[Step], data: bytes, buffers: bytes = b"", rule: bytes = b"") -> Packed:
        packed = cls(steps)
        packed.data, packed.buffers, packed.rule = data, buffers, rule
        return packed
