"""A learner's record of its work: steps that are not sent yet, and pushes that are not merged yet. Pure; no tensors."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from plesio.records import WHOLE, Contribution, DataPosition, Fragment, Version
from plesio.training.core.units import UnitId, to_spans
from plesio.training.strategies.base import MAX_IN_FLIGHT, Strategy

PATIENCE = 4
# The number of steps that a self-paced learner takes after its last push was merged, before it may push again. These steps
# mostly correct the change that the new version made to the learner's model.
SETTLING_STEPS = 6
COST_SHARE = 0.05  # a self-paced learner pushes so rarely that exchanges take at most this share of its time
OVERDUE = 2  # a learner pushes each fragment at least once in about this many times `fragments` pushes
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
    codec: str = ""  # this field and the next one are set when the work is pushed
    fragmented: bool = False  # whether the push contains a fragment of the model, or completes earlier fragments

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


class OwedWork(msgspec.Struct):
    """Finished `units` whose steps are not yet pushed in all fragments. `fragments`: those that still need a push."""

    units: set[UnitId]
    fragments: set[int]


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
    merged: int = 0  # number of the newest push that a version has contained
    merged_at: int = 0  # `unsent.steps` when the version with the learner's newest push arrived
    seen: int = 0  # how many optimizer steps of all learners the base contains
    owed: list[OwedWork] = []  # oldest first. A unit ends for the run only when all fragments contain its steps.
    cut: int = 1  # the number of fragments to which `owed` refers
    exchange: tuple[str, int] | None = None  # the codec of the last merged push, and the steps taken until its version came
    momentum: float = 0.0  # this field and the next one: see Contribution
    position: DataPosition | None = None
    in_iteration: bool = False  # whether a further optimizer steps on the batch of the newest push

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

    def is_due(self, strategy: Strategy, cost_steps: float = 0.0, speed: float = 1.0) -> bool:
        """Return whether a push is due: after `every / fragments` steps. If `every` is over 1, also await the unit's end.

        With a self-paced strategy, the former push must have been merged SETTLING_STEPS steps ago, too. If the merge takes
        PATIENCE times as many steps as the former push contains, send the next push anyway, so that a kill loses less work.
        `cost_steps`: how long an exchange interrupts the learner's loop, in steps. `speed`: relative to the fastest learner.
        """
        steps = max(1, int(strategy.every // strategy.fragments * (speed if strategy.dynamic else 1)))
        if self.unsent.steps < steps or (self.unsent.begun and strategy.every > 1):
            return False
        if not strategy.self_paced:
            return True
        former = max((work.steps for work in self.in_flight.values()), default=0)
        for_link = PATIENCE * former or self.merged_at + SETTLING_STEPS // strategy.fragments
        return self.unsent.steps >= max(for_link, min(MOST_STEPS / strategy.fragments, cost_steps / COST_SHARE))

    def is_full(self) -> bool:
        """Return whether the learner must not push again until one of its pushes is merged."""
        return len(self.in_flight) >= MAX_IN_FLIGHT

    def must_wait(self, strategy: Strategy) -> bool:
        """Return whether the learner must take no step until one of its pushes is merged; see Strategy.overlap."""
        if not self.in_flight or strategy.overlap is None:
            return False
        if strategy.sends == "gradient":
            return len(self.in_flight) > strategy.overlap
        return self.steps_since(min(self.in_flight)) >= strategy.overlap

    def steps_since(self, seq: int) -> int:
        """Return how many steps the learner has taken since its push `seq`."""
        return self.unsent.steps + sum(work.steps for later, work in self.in_flight.items() if later > seq)

    @property
    def has_work(self) -> bool:
        """Whether some steps are not pushed yet, or only in some fragments."""
        return bool(self.unsent.steps or self.owed)

    @property
    def has_fragments(self) -> bool:
        """Whether some steps are merged only in some fragments."""
        return bool(self.owed) or any(work.fragmented for work in self.in_flight.values())

    def next_fragment(self, fragments: int, whole: bool) -> Fragment:
        """Choose the fragment for the next push. `whole`: whether the push must contain all unsent work.

        All learners prefer the fragment of the next round, so that versions stay small. A slow learner misses rounds, so
        it must catch up on a fragment that it has skipped for too long.
        """
        assert self.base is not None
        if whole or fragments == 1 or (self.owed and self.cut != fragments):
            return Fragment(None, fragments)
        if len(self.owed) >= OVERDUE * fragments:
            return Fragment(min(self.owed[0].fragments), fragments)
        return Fragment((self.base.number + len(self.in_flight)) % fragments, fragments)

    def _defer_ends(self, work: UnsentWork, fragment: Fragment) -> None:
        """Let a push end only the units that it completes in all fragments, and name the others as begun."""
        work.fragmented = fragment.index is not None or bool(self.owed)
        owed, self.owed, self.cut = [*self.owed, OwedWork(work.ended, set(range(fragment.of)))], [], fragment.of
        work.ended = set()
        for entry in owed:
            entry.fragments = set() if fragment.index is None else entry.fragments - {fragment.index}
            (work.begun if entry.fragments else work.ended).update(entry.units)
            self.owed += [entry] if entry.fragments else []

    def make_push(
        self, codec: str, step_s: float, last: bool, weight: float = 0.0, fragment: Fragment = WHOLE
    ) -> Contribution:
        """Return the description of a push with all unsent work. `last`: whether the learner has no more units for now.

        `weight`: see Contribution.
        """
        assert self.base is not None
        self.seq, self.in_iteration = self.seq + 1, weight > 0
        work, self.unsent, self.merged_at = self.unsent, UnsentWork(), 0
        self.in_flight[self.seq], work.codec = work, codec
        self._defer_ends(work, fragment)
        continued = to_spans((work.ended | work.begun) & self.partly_pushed.keys())
        for unit in work.begun:
            self.partly_pushed.setdefault(unit, []).append(self.seq)
        return Contribution(
            self.run, self.name, self.generation, self.seq, (self.base,), work.tokens, work.steps, to_spans(work.ended),
            to_spans(work.begun), codec, step_s=step_s, continued=continued, weight=weight, last=last,
            loss=work.loss, seen=self.seen, momentum=self.momentum, position=self.position,
        )  # fmt: skip

    def advance(self, version: Version, merged_seq: int) -> list[int]:
        """Make `version` the base. It contains this learner's pushes up to `merged_seq`. Returns the newly merged pushes."""
        self.base, self.merged = version, max(self.merged, merged_seq)
        if self.seq in self.in_flight and self.seq <= merged_seq:
            self.merged_at = self.unsent.steps
        if merged_seq in self.in_flight:
            self.exchange = self.in_flight[merged_seq].codec, self.steps_since(merged_seq)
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
        self.generation, self.base, self.seq, self.merged, self.merged_at = generation, None, 0, 0, 0
        self.unsent, self.in_flight, self.partly_pushed, self.owed = UnsentWork(), {}, {}, []

    def _drop(self, seqs: list[int]) -> list[int]:
        for seq in seqs:
            for unit in self.in_flight.pop(seq).ended:
                self.partly_pushed.pop(unit, None)
        return seqs
