"""Barriers: the rules for when a round closes. Pure; no clock, no tensors.

`Free` closes a round at its first push. `All` waits for every expected learner. `Quorum` waits for k learners that
together push 55 % of the expected tokens, and then for a grace period. `Bounded` holds back the pushes of learners
that are too far ahead. Sources: arXiv 2311.08105 and 2604.21428, and Ho 2013.
"""

from __future__ import annotations

import math

import msgspec

MAJORITY = 0.55  # share of the expected tokens that a quorum needs; with 0.5, one of two learners would be a quorum


class RoundView(msgspec.Struct, frozen=True):
    """What a barrier knows about the round that it may close."""

    # learner -> number of tokens expected from it; only learners that can still push in this round
    expected: dict[str, float]
    # learner -> number of tokens that it has pushed in this round; only learners that have pushed
    held: dict[str, float]
    quorum_s: float | None  # when the quorum was reached, on the caller's clock; None: not yet
    step_s: float  # estimated seconds that the fastest learner needs for one step
    merge_s: float  # estimated seconds from the closing of a round until its version is merged
    opened_s: float | None = None  # when the round got its first push; None: learners do not wait for their merges
    clocks: dict[str, int] = {}  # expected learner -> number of its pushes, those in this round included


class Verdict(msgspec.Struct, frozen=True):
    """A barrier's decision: whether to close the round. `recheck_s`: when to ask again; None: after the next push."""

    close: bool
    quorum: bool = False
    recheck_s: float | None = None
    ahead: frozenset[str] = frozenset()  # learners whose pushes must wait for a later round


class All(msgspec.Struct, frozen=True, tag="all"):
    """Close a round when all expected learners have pushed."""

    def judge(self, view: RoundView, now_s: float) -> Verdict:
        complete = bool(view.held) and all(name in view.held for name in view.expected)
        return Verdict(close=complete, quorum=complete)


class Quorum(msgspec.Struct, frozen=True, tag="quorum"):
    """Close a round when enough learners have pushed, and a grace period is over.

    At least k learners must have pushed, and all pushes together must contain 55 % or more of the expected tokens.
    `k`: 0 means half of the expected learners, rounded up. The round then waits for the other learners during a grace
    period. It lasts `gamma * (overlap * the time of a step - the time of a merge)`, and at least 0.
    Unless `Strategy.overlap` is None, the time of a merge also includes the time from the round's first push to its quorum.
    The `overlap` in the formula is a field of `Quorum`. It is independent of `Strategy.overlap`.
    """

    k: int = 0
    gamma: float = 1.0
    overlap: int = 2

    def __post_init__(self) -> None:
        if self.k < 0:
            raise ValueError(
                f"k={self.k} is not valid; give the number of learners in a quorum, or 0 for half of the learners"
            )
        if not 0 <= self.gamma < math.inf or self.overlap < 0:
            raise ValueError(f"gamma={self.gamma} and overlap={self.overlap} of a quorum must be finite, and at least 0")

    def judge(self, view: RoundView, now_s: float) -> Verdict:
        if not view.held:
            return Verdict(close=False)
        if all(name in view.held for name in view.expected):
            return Verdict(close=True, quorum=True)
        needed = min(self.k or math.ceil(len(view.expected) / 2), len(view.expected))
        enough = sum(view.held.values()) >= MAJORITY * sum(view.expected.values())
        if len(view.held) < needed or not enough:
            return Verdict(close=False)
        since_s = now_s if view.quorum_s is None else view.quorum_s
        waited_s = 0.0 if view.opened_s is None else since_s - view.opened_s
        until_s = since_s + max(0.0, self.gamma * (self.overlap * view.step_s - waited_s - view.merge_s))
        return Verdict(close=now_s >= until_s, quorum=True, recheck_s=until_s)


class Free(msgspec.Struct, frozen=True, tag="free"):
    """Close a round at its first push, without waiting for other learners."""

    def judge(self, view: RoundView, now_s: float) -> Verdict:
        return Verdict(close=bool(view.held), quorum=bool(view.held))


class Bounded(msgspec.Struct, frozen=True, tag="bounded"):
    """Merge a push as soon as its learner is at most `s` pushes ahead of the slowest one. The learner waits until then."""

    s: int = 2

    def __post_init__(self) -> None:
        if self.s < 0:
            raise ValueError(f"s={self.s} is not valid; give the number of steps that a learner may be ahead, at least 0")

    def judge(self, view: RoundView, now_s: float) -> Verdict:
        limit = min(view.clocks.values(), default=0) + self.s
        ahead = frozenset(name for name in view.held if view.clocks.get(name, 0) > limit)
        return Verdict(close=len(ahead) < len(view.held), ahead=ahead)


Barrier = All | Quorum | Free | Bounded  # each has a method `judge`, which decides whether a round closes
