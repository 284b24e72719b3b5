"""Checks invariant I9 after every fact that a simulated run commits. Only such a fact can change a run's result."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable

from plesio.core.shared_facts import Fact
from plesio.training.core import facts as f
from plesio.training.core.guard import HIGH_HELD_OUT, MOST_RETURNS
from plesio.training.core.losses import RISE
from plesio.training.core.state import DurableRun


class StabilityReference:
    """Its method `check` raises AssertionError when a run with local steps breaks I9.

    `true_loss`: returns the loss of the model in a snapshot. `damaged`: the snapshots that cannot be loaded.
    """

    def __init__(self, true_loss: Callable[[str], float], damaged: set[str]) -> None:
        self.true_loss, self.damaged = true_loss, damaged
        self._measured: list[f.Evaluated] = []
        self._high = 0  # how many measurements in a row were far above the first one, since the run has last reacted
        self._training = 0.0  # the training loss at the last measurement that was not high
        self._due = False  # whether the run must react before its next round

    def check(self, fact: Fact, state: DurableRun) -> None:
        """Raise AssertionError if this fact breaks the invariant. `state`: the run's state after this fact."""
        was_due, self._due = self._due, False
        if isinstance(fact, f.Evaluated) and fact.version.lineage == state.lineage:
            self._measured.append(fact)
            self._high = self._high + 1 if fact.loss > 2 * self._measured[0].loss else 0
            self._training = self._training if self._high else state.losses.training.newest
        elif isinstance(fact, f.MomentumRemoved | f.WentBack):
            self._high = 0
        if state.committed is None or state.timeline.schedule.phases[len(state.ends)].strategy.kind != "local":
            return
        if isinstance(fact, f.RoundClosed) and state.timeline.at(fact.version.number).sends == "delta":
            self._check_step(fact, state)
        if self._measured and not self._measured[0].version.number and not self.damaged:
            self._check_models(fact, state, self._measured[0].loss, was_due)
            self._due = self._must_react(state)

    def _check_step(self, fact: f.RoundClosed, state: DurableRun) -> None:
        """The merged change is at most the learners' mean change. After a setback, no momentum is added to it."""
        shares = Counter({push[0]: factor for push, factor in zip(fact.pushes, fact.factors, strict=True)})
        assert min(fact.factors) >= 0 and shares.total() <= 1 + 1e-9, f"I9: the learners' changes count {dict(shares)}"
        assert fact.averaging or not state.setbacks, f"I9: round {fact.version.number} has momentum after a setback"

    def _check_models(self, fact: Fact, state: DurableRun, first: float, was_due: bool) -> None:
        """The run always has a model that is no worse than its first one. It returns to that model, and saves it."""
        kept = math.inf if state.losses.best is None else self.true_loss(state.losses.best.snapshot)
        assert kept <= first, f"I9: the run began with {first}, and keeps {state.losses.best}"
        if isinstance(fact, f.WentBack):
            assert self.true_loss(state.snapshot) <= first, f"I9: {fact} goes back to a model that is worse than the first"
        elif isinstance(fact, f.RoundClosed):
            assert not was_due, f"I9: the run goes on after {self._high} high losses"
        elif isinstance(fact, f.RunFinished) and self._measured[-1].version == state.merged:
            loss = self.true_loss(state.best_snapshot or state.snapshot)
            assert loss <= (1 + RISE) * first, f"I9: the run began with a loss of {first}, and saves a model with {loss}"

    def _must_react(self, state: DurableRun) -> bool:
        """Return whether both losses have risen, and the run has not yet gone back as often as it may.

        A training loss that was high from its first value on does not count: that looks like overfitting, or an accuracy.
        """
        local = state.strategy_after_roll_back.kind == "local"
        usual = max(self._training, state.losses.training.first or math.inf)
        high = self._high >= HIGH_HELD_OUT and state.losses.training.newest > 2 * usual
        return local and high and len(state.setbacks) <= MOST_RETURNS
