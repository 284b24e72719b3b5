"""The settings of a strategy: how often learners push, what they push, when a round closes, and how pushes are merged.

The coordinator journals these settings, and every process receives them. merge.py computes the weight of each push,
and outer.py takes the outer optimizer's step.
"""

from __future__ import annotations

import math
from typing import Literal

import msgspec

from plesio.training.strategies.barrier import All, Barrier

MAX_IN_FLIGHT = 2  # how many pushes of one learner may be sent but not merged yet

Sends = Literal["gradient", "delta"]
Merge = Literal["mean", "token-weighted", "tokens", "each"]
Kind = Literal["replicated", "served", "local"]


class Outer(msgspec.Struct, frozen=True):
    """The settings of the outer optimizer: SGD with Nesterov momentum, applied to the merged delta. See `outer.step`.

    lr=None: the learning rate depends on the number of learners in the round (arXiv 2503.09799).
    """

    lr: float | None = 1.0
    momentum: float = 0.0
    adaptive: bool = False  # whether `momentum` is only an upper limit; see `outer.adaptive_step`

    def __post_init__(self) -> None:
        if self.lr is not None and not 0.0 <= self.lr < math.inf:
            raise ValueError(f"lr={self.lr} is not valid; the outer optimizer needs a finite lr >= 0")
        if not 0.0 <= self.momentum < 1.0:
            raise ValueError(f"momentum={self.momentum} is not valid; the outer optimizer needs 0 <= momentum < 1")

    def rate(self, contributors: int) -> float:
        """Return the outer optimizer's learning rate for a round in which this number of learners took part."""
        if self.lr is not None:
            return self.lr
        return 0.4 if contributors == 1 else 0.6 if contributors < 4 else 0.7 if contributors < 8 else 0.8


class Strategy(msgspec.Struct, frozen=True, kw_only=True):
    """How learners train in one phase of a run. Raises ValueError for a setting that is out of range.

    `every`: number of steps between two pushes of a learner (H in papers).
    `self_paced`: whether `every` is only the smallest number. Each learner then chooses a number that fits its link and
        its machine; see `PushLog.is_due`.
    `sends`: what a push contains: 'gradient', or 'delta': the learner's parameters at its last push minus its current ones.
    `optimizer`: who applies gradients. 'learner': each learner applies the mean gradient with its own optimizer.
        'server': the synchronizer applies each gradient, with the settings of the learner's optimizer.
    `overlap`: with 0, a learner waits for the merged version after each push. With more, it takes the next steps at once.
    `warmup_rounds`: largest number of synchronous rounds before this phase, unless the user sets a number.
    See core/start.py.
    """

    name: str
    every: int = 1
    self_paced: bool = False
    sends: Sends = "delta"
    barrier: Barrier = All()
    merge: Merge = "mean"
    outer: Outer = Outer()
    optimizer: Literal["learner", "server"] = "learner"
    overlap: int = 0
    warmup_rounds: int = 0

    def __post_init__(self) -> None:
        if self.every < 1:
            raise ValueError(f"every={self.every} is not valid; it must be at least 1 step")
        if self.overlap < 0 or (self.sends == "gradient" and self.overlap >= MAX_IN_FLIGHT):
            most = f" and at most {MAX_IN_FLIGHT - 1}" if self.sends == "gradient" else ""
            raise ValueError(f"overlap={self.overlap} is not valid; it must be at least 0{most}")

    @property
    def kind(self) -> Kind:
        """Which process holds the model's newest state during rounds with this strategy.

        'replicated': every learner. 'served': the synchronizer. 'local': the synchronizer, but each learner also
        has work that is not pushed yet.
        """
        if self.sends == "delta":
            return "local"
        return "replicated" if self.optimizer == "learner" else "served"
