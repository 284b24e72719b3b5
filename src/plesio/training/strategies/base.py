"""The settings of a strategy: how often learners push, what they push, when a round closes, and how pushes are merged.

The coordinator journals these settings, and every process receives them. merge.py computes the weight of each push,
and outer.py takes the outer optimizer's step.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Literal, get_args

import msgspec

from plesio.training.strategies.barrier import All, Barrier, Bounded, Free

MAX_IN_FLIGHT = 2  # how many pushes of one learner may be sent but not merged yet

MAX_FRAGMENTS = 256

Sends = Literal["gradient", "delta", "params"]
Merge = Literal["mean", "token-weighted", "tokens", "age-weighted", "radial", "each"]
Scaling = Literal["none", "inverse", "sqrt"]
Kind = Literal["replicated", "served", "local"]


class Outer(msgspec.Struct, frozen=True):
    """The settings of the outer optimizer: SGD with Nesterov momentum, applied to the merged delta. See `outer.step`.

    lr=None: the learning rate depends on the number of learners in the round (arXiv 2503.09799).
    """

    lr: float | None = 1.0
    momentum: float = 0.0
    adaptive: bool = False  # whether `momentum` is only an upper limit; see `outer.adaptive_step`
    delayed: bool = False  # whether the momentum is applied only once per whole round; see `outer.delayed_step`

    def __post_init__(self) -> None:
        if self.lr is not None and not 0.0 <= self.lr < math.inf:
            raise ValueError(f"lr={self.lr} is not valid; the outer optimizer needs a finite lr >= 0")
        if not 0.0 <= self.momentum < 1.0:
            raise ValueError(f"momentum={self.momentum} is not valid; the outer optimizer needs 0 <= momentum < 1")
        if self.adaptive and (self.delayed or self.lr is None):
            raise ValueError("an adaptive outer optimizer needs a number as its lr, and cannot be delayed")

    def rate(self, contributors: int) -> float:
        """Return the outer optimizer's learning rate for a round in which this number of learners took part."""
        if self.lr is not None:
            return self.lr
        return 0.4 if contributors == 1 else 0.6 if contributors < 4 else 0.7 if contributors < 8 else 0.8


class Strategy(msgspec.Struct, frozen=True, kw_only=True):
    """How learners train in one phase of a run. Raises ValueError for settings that are out of range or do not fit together.

    `sends`: what a push contains. 'gradient': a gradient. 'delta': the change of the learner's parameters since its last
        push. 'params': a fraction of the difference between the learner's model and the run's model.
    `every`: number of steps after which a learner has pushed all parameters once (H in papers).
    `fragments`: into how many parts the model is cut. A learner pushes one after `every / fragments` steps.
    `barrier`: when a round closes: `All()`, `Quorum(k)`, `Bounded(s)` or `Free()`.
    `merge`: how pushes are weighted: 'mean', 'tokens', 'token-weighted', 'age-weighted', 'radial' or 'each'. A push of
        n tokens has the weight n with 'tokens', and n * n / steps with 'token-weighted'. If the pushes are gradients, 'each'
        makes the synchronizer a parameter server; with other values, every learner's optimizer applies the mean gradient.
    `outer`: the optimizer that applies the merged delta.
    `overlap`: how many steps a learner may take until its push is merged (tau in papers); None: no limit.
    `mix`: a learner's model differs from each new version. The learner keeps this share of the difference (alpha in papers).
    `self_paced`: if true, `every` is only a minimum. A learner with a slow link then takes more steps between its pushes.
    `dynamic`: whether a slower learner takes fewer steps, so that all learners push equally often.
    `regional_every`: steps between two exchanges of the learners of one region; 0: none.
    `elasticity`: only for 'params'. When each learner has pushed once, the run's model has moved towards the mean of the
        learners' models. It has moved by about this share of the distance. One push moves it by at most half.
    `compensation`: a parameter server may take steps while a learner computes a gradient. The gradient has then missed
        these steps. This number says how strongly the server corrects such a gradient.
    `scaling`: a gradient that has missed t steps gets the learning rate lr ('none'), lr / t ('inverse') or
        lr / sqrt(1 + t) ('sqrt').
    `codec`: the codec for pushes, unless the user names one.
    `warmup_rounds`: largest number of synchronous rounds before this phase, unless the user sets a number.
    """

    name: str = "strategy"
    sends: Sends = "delta"
    every: int = 1
    fragments: int = 1
    barrier: Barrier = All()
    merge: Merge = "mean"
    outer: Outer = Outer()
    overlap: int | None = 0
    mix: float = 0.0
    self_paced: bool = False
    dynamic: bool = False
    regional_every: int = 0
    elasticity: float = 0.9
    compensation: float = 0.0
    scaling: Scaling = "none"
    codec: str = ""
    warmup_rounds: int = 0

    def __post_init__(self) -> None:
        for problem in (*self._out_of_range(), *self._conflicts()):
            raise ValueError(problem)

    def _out_of_range(self) -> Iterator[str]:
        for key, names in (("sends", Sends), ("merge", Merge), ("scaling", Scaling)):
            if getattr(self, key) not in get_args(names):
                yield f"{key}={getattr(self, key)!r} is not valid; choose one of {', '.join(get_args(names))}"
        if not isinstance(self.barrier, Barrier) or not isinstance(self.outer, Outer):
            yield "the barrier must be All(), Quorum(k), Bounded(s) or Free(), and the outer optimizer an Outer(...)"
        if self.every < 1:
            yield f"every={self.every} is not valid; it must be at least 1 step"
        if not 1 <= self.fragments <= MAX_FRAGMENTS or self.every % self.fragments:
            yield f"fragments={self.fragments} is not valid; it must divide every={self.every}, and be 1 to {MAX_FRAGMENTS}"
        for key in ("overlap", "regional_every", "compensation", "warmup_rounds"):
            if not 0 <= (getattr(self, key) or 0) < math.inf:
                yield f"{key}={getattr(self, key)} is not valid; it must be at least 0"
        if not 0 <= self.mix <= 1:
            yield f"mix={self.mix} is not valid; it must be 0 to 1"
        if not 0 < self.elasticity <= 1:
            yield f"elasticity={self.elasticity} is not valid; it must be above 0 and at most 1"

    def _conflicts(self) -> Iterator[str]:
        for name, default in zip(self.__struct_fields__, self.__struct_defaults__, strict=True):
            sends, value = _ONLY_WITH.get(name, (self.sends,)), getattr(self, name)
            if self.sends not in sends and value != default:
                yield f"{name}={value} needs sends={sends[0]}, but this strategy sends {self.sends}"
        if self.merge not in _MERGES[self.sends]:
            yield f"merge={self.merge} does not fit sends={self.sends}; choose {' or '.join(_MERGES[self.sends])}"
        if self.kind == "served" and self.overlap not in range(MAX_IN_FLIGHT):
            yield f"overlap={self.overlap} is not valid; it must be at least 0 and at most {MAX_IN_FLIGHT - 1}"
        needs_server = self.overlap != 0 or self.compensation or self.scaling != "none"
        if self.kind == "replicated" and (needs_server or isinstance(self.barrier, Bounded | Free)):
            yield "overlap, compensation, scaling and the barriers Free and Bounded need a parameter server; set merge=each"
        if isinstance(self.barrier, Bounded) and self.overlap != 0:
            yield "the barrier Bounded needs overlap=0, because only a learner that waits keeps the bound"
        if self.self_paced and self.overlap is not None:
            yield "a learner that waits for its merge cannot hide its pushes; set overlap=none, or a number as `every`"
        if self.regional_every and (self.fragments > 1 or self.mix or self.regional_every >= self.every):
            yield f"regional_every={self.regional_every} needs a larger `every`, one fragment and mix=0"

    @property
    def kind(self) -> Kind:
        """Which process holds the model's newest state during rounds with this strategy.

        'replicated': every learner. 'served': the synchronizer. 'local': the synchronizer, but each learner also
        has work that is not pushed yet.
        """
        if self.sends != "gradient":
            return "local"
        return "served" if self.merge == "each" else "replicated"

    @property
    def adds_pushes(self) -> bool:
        """Whether a round needs only the weighted sum of its pushes, so that regional synchronizers can compute it."""
        return self.kind != "served" and self.merge != "radial"

    def pull(self, learners: int) -> float:
        """Return which fraction a learner pushes of the difference between its model and the run's model.

        It is 0 unless `sends` is 'params'.
        A push moves the two models towards each other. The fraction is at most 0.5, so that they do not overshoot.
        """
        return min(0.5, self.elasticity / max(1, learners)) if self.sends == "params" else 0.0


_ONLY_WITH: dict[str, tuple[Sends, ...]] = {  # setting -> what a strategy must send to have it
    **dict.fromkeys(("every", "self_paced", "dynamic"), ("delta", "params")),
    **dict.fromkeys(("fragments", "outer", "mix", "regional_every"), ("delta",)),
    **dict.fromkeys(("compensation", "scaling"), ("gradient",)),
    "elasticity": ("params",),
}
_MERGES: dict[Sends, tuple[Merge, ...]] = {
    "gradient": ("tokens", "mean", "each"),
    "delta": ("mean", "tokens", "token-weighted", "age-weighted", "radial"),
    "params": ("each",),
}
