"""A learner's record of its work: steps that are not sent yet, and pushes that are not merged yet. Pure; no tensors."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from plesio.records import Contribution, Version
from plesio.training.core.units import UnitId, to_spans
from plesio.training.strategies.base import MAX_IN_FLIGHT, Strategy

PATIENCE = 4
# The number of steps that a self-paced learner takes after its last push was merged, before it may push again. These steps
# mostly correct the change that the new version made to the learner's model.
SETTLING_STEPS = 6
COST_SHARE = 0.05  # a self-paced learner pushes so rarely that exchanges take at most this share of its time
MOST_STEPS = 128  # COST_SHARE never requires more than this number of steps between two pushes


class UnsentWork(msgspec.Struct):
    """A learner's steps since its last push. `ended`: units that these steps finished. `begun`: units not finished yet.

    `loss_sum`: the sum of the training losses that the script has reported. `losses`: their number.
    """

    tokens: int = 0
    steps: int = 0
    ended: set[UnitId] = set()
    begun: set[UnitId] = set()
    loss_sum: float = 0.0
    losses: int = 0

    @property
    def loss(self) -> float | None:
        """The mean training loss; None if the script has reported none."""
        return self.loss_sum / self.losses if self.losses else None

    def add(self, other: UnsentWork) -> None:
        """Add the work of a push that must be sent again."""
        self.tokens += other.tokens
        self.steps += other.steps
        self.ended |= other.ended
        self.begun |= other.begun - other.ended
        self.loss_sum += other.loss_sum
        self.losses += other.losses


class PushLog(msgspec.Struct):
    """What a learner has trained and pushed in one generation. The training loop and `Arrivals` change it, on one thread."""

    run: str
    name: str
    generation: int = 0
    base: Version | None = None  # the version from which the learner trains; None until one is loaded
    seq: int = 0  # number of the learner's newest push
    unsent: UnsentWork = msgspec.field(default_factory=UnsentWork)
    in_flight: dict[int, UnsentWork] = {}  # push number -> its work, for pushes that are sent but not merged yet
    partly_pushed: dict[UnitId, list[int]] = {}  # unit -> numbers of the pushes sent while it was unfinished
    merged_at: int = 0  # `unsent.steps` when the version with the learner's newest push arrived

    def add_step(
        self, tokens: int, units: Iterable[UnitId] = (), ends: bool = False, loss: float | None = None
    ) -> None:
        """Count one optimizer step. `units`: the units of the step, if any. `ends`: whether the step finished them."""
        self.unsent.tokens += tokens
        self.unsent.steps += 1
        if loss is not None:
            self.unsent.loss_sum += loss
            self.unsent.losses += 1
        if ends:
            self.add_units(units)
        else:
            self.unsent.begun.update(units)

    def add_units(self, units: Iterable[UnitId]) -> None:
        """Count these units as finished."""
        for unit in units:
            self.end_unit(unit)

    def end_unit(self, unit: UnitId) -> None:
        self.unsent.begun.discard(unit)
        self.unsent.ended.add(unit)

    def is_due(self, strategy: Strategy, cost_steps: float = 0.0) -> bool:
        """Return whether a push is due: after `strategy.every` steps. If `every` is over 1, also await the unit's end.

        With a self-paced strategy, the former push must have been merged SETTLING_STEPS steps ago, too. If the merge takes
        PATIENCE times as many steps as the former push contains, send the next push anyway, so that a kill loses less work.
        `cost_steps`: how long an exchange interrupts the learner's loop, in steps.
        """
        if self.unsent.steps < strategy.every or (self.unsent.begun and strategy.every > 1):
            return False
        if not strategy.self_paced:
            return True
        former = max((work.steps for work in self.in_flight.values()), default=0)
        for_link = PATIENCE * former or self.merged_at + SETTLING_STEPS
        return self.unsent.steps >= max(for_link, min(MOST_STEPS, cost_steps / COST_SHARE))

    def is_full(self) -> bool:
        """Return whether the learner must not push again until one of its pushes is merged."""
        return len(self.in_flight) >= MAX_IN_FLIGHT

    def make_push(self, codec: str, step_s: float, last: bool, weight: float = 0.0) -> Contribution:
        """Return the description of a push with all unsent work. `last`: whether the learner has no more units for now.

        `weight`: see Contribution.
        """
        assert self.base is not None
        self.seq += 1
        work, self.unsent, self.merged_at = self.unsent, UnsentWork(), 0
        self.in_flight[self.seq] = work
        continued = to_spans((work.ended | work.begun) & self.partly_pushed.keys())
        for unit in work.begun:
            self.partly_pushed.setdefault(unit, []).append(self.seq)
        return Contribution(
            self.run, self.name, self.generation, self.seq, (self.base,), work.tokens, work.steps, to_spans(work.ended),
            to_spans(work.begun), codec, step_s=step_s, continued=continued, weight=weight, last=last,
            loss=work.loss,
        )  # fmt: skip

    def advance(self, version: Version, merged_seq: int) -> list[int]:
        """Make `version` the base. It contains this learner's pushes up to `merged_seq`. Returns the newly merged pushes."""
        self.base = version
        if self.seq in self.in_flight and self.seq <= merged_seq:
            self.merged_at = self.unsent.steps
        return self._drop([seq for seq in self.in_flight if seq <= merged_seq])

    def push_refused(self, seq: int, reason: str) -> list[int]:
        """Drop a push that the coordinator refused as 'stale' (outdated). Returns [seq], or [] if nothing was dropped.

        After a refusal for another reason, do nothing: a roll-back or a new generation follows, and drops the push.
        """
        if reason != "stale" or seq not in self.in_flight:
            return []
        for unit in self.in_flight[seq].begun:  # these units are not leased to this learner any more
            self.partly_pushed.pop(unit, None)
        return self._drop([seq])

    def has_split_unit(self, voided: tuple[int, ...]) -> bool:
        """Return whether a push in `voided` contains only a part of a unit. Then the learner must join again."""
        return any(seq in voided for seqs in self.partly_pushed.values() for seq in seqs)

    def roll_back(
        self, version: Version, voided: tuple[int, ...], keep_work: bool, committed_seq: int = 0
    ) -> tuple[list[int], list[int]]:
        """Continue from `version` after a roll-back. Returns (pushes whose work must be pushed again, dropped pushes).

        `voided`: refused or rolled-back pushes. `keep_work`: true for deltas, which fit any base; false for gradients,
        which belong to a lost version. `committed_seq`: the learner's newest push in a committed version.
        """
        dropped = self._drop([q for q in self.in_flight if q <= committed_seq or q in voided or not keep_work])
        returned = sorted(self.in_flight)
        for seq in returned:
            self.unsent.add(self.in_flight.pop(seq))
        partly_pushed = {unit: [q for q in seqs if q not in returned] for unit, seqs in self.partly_pushed.items()}
        self.partly_pushed = {unit: seqs for unit, seqs in partly_pushed.items() if seqs}
        self.base = version
        return returned, dropped

    def restart(self, generation: int) -> None:
        """Start a new generation, and drop all unmerged work. The coordinator leases the units of that work again."""
        self.generation, self.base, self.seq, self.merged_at = generation, None, 0, 0
        self.unsent, self.in_flight, self.partly_pushed = UnsentWork(), {}, {}

    def _drop(self, seqs: list[int]) -> list[int]:
        for seq in seqs:
            for unit in self.in_flight.pop(seq).ended:
                self.partly_pushed.pop(unit, None)
        return seqs
