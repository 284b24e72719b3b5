"""Check every fact that a simulated run commits, with a second, much simpler implementation of the run's rules.

It checks these invariants. I1: a unit of data is applied at most once, and never leased again afterwards. I2: each
committed version belongs to the newest lineage (each rollback begins a new one), and has a higher number than all
versions committed earlier. I4: a gradient is merged only into the version after the one for which it was computed.
With the barrier Bounded, no learner is further ahead of another one than the bound allows.

In the end, each unit is either applied (the model learned all of it) or partial (the model learned a part).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from plesio.core.shared_facts import Fact
from plesio.records import Contribution, Dataset, Span, Version
from plesio.sim.training.content import Content, cells_of
from plesio.training.core import facts as f
from plesio.training.core.state import DurableRun, apply
from plesio.training.strategies.barrier import Bounded
from plesio.training.strategies.schedule import Schedule, Timeline

UnitId = tuple[int, int]
PushId = tuple[str, int, int]

_encode = msgspec.msgpack.Encoder().encode


def _units(spans: tuple[Span, ...]) -> set[UnitId]:
    return {(s.epoch, i) for s in spans for i in range(s.start, s.stop)}


class RunReference:
    """The expected state of one run. Its methods raise AssertionError when the run breaks an invariant."""

    def __init__(self, schedule: Schedule, steps: int) -> None:
        self.schedule = schedule
        self.steps = steps * cells_of(schedule)
        self.clocks: dict[str, int] = {}
        self.shadow = DurableRun()
        self.facts = 0
        self.holder: dict[UnitId, tuple[str, int]] = {}  # unit -> the (learner, generation) that leased it last
        self.returned: set[UnitId] = set()  # units that must be leased again
        self.issued: set[UnitId] = set()
        self.applied: set[UnitId] = set()
        self.partial: set[UnitId] = set()
        self.sent: dict[UnitId, PushId] = {}  # finished unit -> the push that contains its last part
        self.leftovers: set[UnitId] = set()  # units whose learner left after it pushed a part; not committed yet
        self.accepted: dict[PushId, Contribution] = {}
        self.rounds: dict[int, tuple[PushId, ...]] = {}  # uncommitted version's number -> pushes merged into it
        self.merged_ever: set[PushId] = set()
        self.generation: Counter[str] = Counter()
        self.live: set[str] = set()
        self.lineage = 1
        self.newest = 0
        self.committed_number = -1
        self.snapshot = ""
        self.finished = ""
        self.applied_in: dict[UnitId, int] = {}  # unit -> number of the version that contains its last part
        self.undone: set[UnitId] = (
            set()
        )  # applied units that the model lacks, because the run went back to a better one
        self.excused: set[Any] = set()  # steps that were only in a damaged snapshot
        self.models: dict[Version, int] = {}  # version -> digest of its model; all learners must have the same

    def summary(self) -> str:
        """Describe the state of the run in one line, for error messages."""
        return (
            f"issued {len(self.issued)}, applied {len(self.applied)}, partial {len(self.partial)}, returned "
            f"{len(self.returned)}, lineage {self.lineage}, newest {self.newest}, committed {self.committed_number}, "
            f"live {sorted(self.live)}"
        )

    def committed(self, facts: list[Fact], also: Callable[[Fact, DurableRun], None] = lambda *_: None) -> None:
        """Check the facts of one commit. `also`: a further check, which gets each fact and the state after it."""
        for fact in facts:
            apply(self.shadow, fact)
            self.facts += 1
            handler: Callable[[RunReference, Any], None] | None = self._FACTS.get(type(fact))
            if handler is not None:
                handler(self, fact)
            also(fact, self.shadow)
        table = self.shadow.unit_table
        assert (table.issued, table.done, table.partial) == (len(self.issued), len(self.applied), len(self.partial)), (
            f"I1: the table counts issued {table.issued}, applied {table.done}, partial {table.partial}; {self.summary()}"
        )
        assert len(self.issued) == len(self.applied) + len(self.partial) + len(table.units), "I1: a unit is lost"

    def compare(self, durable: DurableRun) -> None:
        """Check that the committed facts, applied in order, give the coordinator's state."""
        assert durable.fact_count == self.facts, "the coordinator applied a fact that is not committed"
        assert _encode(durable) == _encode(self.shadow), "the state differs from the committed facts"

    def _joined(self, fact: f.MemberJoined) -> None:
        assert fact.generation > self.generation[fact.name], f"{fact} does not have a new generation"
        assert fact.name not in self.live, f"{fact} came before the end of the older generation"
        self.generation[fact.name] = fact.generation
        self.live.add(fact.name)

    def _ended(self, fact: f.MemberEnded) -> None:
        assert fact.name in self.live and fact.generation == self.generation[fact.name]
        self.live.discard(fact.name)
        learner = (fact.name, fact.generation)
        leased = {u for u, holder in self.holder.items() if holder == learner and u not in self.sent}
        back, partial = _units(fact.returned), _units(fact.partial)
        assert back | partial == leased and not back & partial, (
            f"I1: {learner} left with the unsent units {leased}; each must be returned ({back}) or partial ({partial})"
        )
        begun = {u for c in self.accepted.values() for u in _units(c.begun)}
        assert not back & begun, f"I1: {back & begun} were returned although a part of them was pushed"
        self._return(back)
        for unit in partial:
            self._leave_incomplete(unit)

    def _leave_incomplete(self, unit: UnitId) -> None:
        """Handle a learner that left after it pushed a part of `unit`. Once this part is committed, the unit is partial."""
        del self.holder[unit]
        begun = [p for p, c in self.accepted.items() if unit in _units(c.begun)]
        assert begun, f"I1: {unit} is partial, but no part of it was pushed"
        if any(p in self.merged_ever for p in begun):
            self._count(self.partial, unit)
        else:
            self.leftovers.add(unit)

    def _count(self, to: set[UnitId], unit: UnitId) -> None:
        assert unit not in self.applied and unit not in self.partial, f"I1: {unit} is counted twice"
        to.add(unit)

    def _return(self, units: set[UnitId]) -> None:
        for unit in units:
            assert unit in self.issued and unit not in self.applied | self.partial, f"I1: {unit} returned after its end"
            assert unit not in self.returned, f"I1: {unit} returned twice"
            self.holder.pop(unit, None)
            self.sent.pop(unit, None)
            self.leftovers.discard(unit)
            self.returned.add(unit)

    def _leased(self, fact: f.UnitsLeased) -> None:
        assert fact.name in self.live and fact.generation == self.generation[fact.name], f"{fact.name} has left"
        for unit in _units(fact.spans):
            assert unit not in self.holder and unit not in self.leftovers, f"I1: {unit} leased twice"
            assert unit not in self.applied | self.partial, f"I1: {unit} leased after its end"
            assert unit in self.returned or unit not in self.issued
            self.returned.discard(unit)
            self.issued.add(unit)
            self.holder[unit] = (fact.name, fact.generation)

    def _accepted(self, fact: f.ContributionAccepted) -> None:
        push = fact.contribution
        key = (push.contributor, push.generation, push.seq)
        assert key not in self.accepted and key not in self.merged_ever, f"I1: push {key} is counted twice"
        assert push.contributor in self.live and push.generation == self.generation[push.contributor], (
            f"fencing: push {key} is from an older generation"
        )
        assert push.base.lineage == self.lineage, f"fencing: push {key} is from an older lineage"
        for unit in _units(push.ended) | _units(push.begun):
            assert self.holder.get(unit) == key[:2] and unit not in self.sent, (
                f"I1: {unit} in {key} is not leased to it"
            )
        for unit in _units(push.ended):
            self.sent[unit] = key
        self.accepted[key] = push

    def _voided(self, fact: f.ContributionVoided) -> None:
        back = _units(fact.returned)
        for unit in _units(fact.partial):
            assert self.holder.get(unit) == (fact.name, fact.generation) and unit not in self.sent
            self._leave_incomplete(unit)
        for unit in back:
            assert self.holder.get(unit) == (fact.name, fact.generation) and unit not in self.sent
            begun = [k for k, c in self.accepted.items() if unit in _units(c.begun)]
            assert not begun, f"I1: {unit} was returned although {begun} contain a part of it"
        self._return(back)

    def _closed(self, fact: f.RoundClosed) -> None:
        number = fact.version.number
        assert fact.version == Version(self.lineage, self.newest + 1), "I2: a round skips a version"
        assert number not in self.rounds, "I2: two rounds make one version"
        for key in fact.pushes:
            push = self.accepted.get(key)
            assert push is not None and all(key not in r for r in self.rounds.values()), f"{key} is merged twice"
            timeline = Timeline(self.schedule, fact.ends)
            kind = timeline.at(number).kind
            if kind == "replicated":
                assert push.base == Version(self.lineage, number - 1), f"I4: {key} on {push.base} in round {number}"
            assert timeline.at(push.base.number + 1).kind == kind, f"I4: {key} was made for another kind of round"
        self.rounds[number] = fact.pushes
        barrier = Timeline(self.schedule, fact.ends).at(number).barrier
        if isinstance(barrier, Bounded):
            slowest = min(self.clocks.values(), default=0)
            pushed = Counter(name for name, generation, _ in fact.pushes if generation == self.generation[name])
            counted = {name: self.clocks.get(name, slowest) + pushed[name] for name in fact.clocks}
            assert counted == fact.clocks and counted.keys() <= self.live, f"I4: the clocks are {counted}, not as in {fact}"
            gap = max(counted.values(), default=0) - min(counted.values(), default=0)
            assert gap <= barrier.s, f"I4: the merged steps {counted} differ by more than {barrier.s}"
        self.clocks = fact.clocks

    def _merged(self, fact: f.VersionMerged) -> None:
        assert fact.version.lineage == self.lineage and fact.version.number == self.newest + 1 in self.rounds
        self.newest = fact.version.number

    def _version_committed(self, fact: f.VersionCommitted) -> None:
        number = fact.version.number
        assert fact.version.lineage == self.lineage, "I2: a version of an older lineage was committed"
        assert number > self.committed_number, "I2: committed numbers only grow"
        assert number <= self.newest, "I2: a version was committed before it was merged"
        for made in [n for n in self.rounds if n <= number]:
            for key in self.rounds.pop(made):
                self.merged_ever.add(key)
                for unit in [u for u, k in self.sent.items() if k == key]:
                    del self.sent[unit]
                    self.holder.pop(unit, None)
                    self._count(self.applied, unit)
                    self.applied_in[unit] = made
                for unit in _units(self.accepted[key].begun) & self.leftovers:
                    self.leftovers.discard(unit)
                    self._count(self.partial, unit)
        self.committed_number, self.snapshot = number, fact.snapshot

    def _rolled_back(self, fact: f.RolledBack) -> None:
        assert fact.to.number == self.committed_number and fact.lineage == self.lineage + 1, (
            "I2: rolled back to a wrong version"
        )
        back, again, partial = _units(fact.returned), _units(fact.reheld), _units(fact.partial)
        lost = set(self.sent) | self.leftovers
        assert back | again | partial == lost, f"I1: lost {lost}, returned {back}, leased {again}, partial {partial}"
        assert len(back) + len(again) + len(partial) == len(lost), "I1: a unit was returned twice"
        in_model = {u for k in self.merged_ever for u in _units(self.accepted[k].begun)}
        assert not back & in_model, f"I1: {back & in_model} were returned although a part is committed"
        for unit in partial:
            del self.holder[unit], self.sent[unit]
            assert unit in in_model
            self._count(self.partial, unit)
        for unit in again:
            del self.sent[unit]
            name, generation = self.holder[unit]
            assert name in self.live and generation == self.generation[name]
        self._return(back)
        self.accepted = {k: c for k, c in self.accepted.items() if k in self.merged_ever}
        self.rounds, self.clocks = {}, {}
        self.newest, self.lineage = self.committed_number, fact.lineage

    def _went_back(self, fact: f.WentBack) -> None:
        assert fact.best <= self.committed_number, "I2: the run went back to a version that is not committed"
        self.undone |= {unit for unit, number in self.applied_in.items() if number > fact.best}
        self.snapshot = fact.snapshot

    def _run_finished(self, fact: f.RunFinished) -> None:
        assert fact.version.number == self.committed_number == self.newest and not self.finished
        self.finished = fact.reason

    def excuse(self, lost: Content, used: Content) -> None:
        """Record that a snapshot was damaged, so that the run has loaded an older one."""
        self.excused |= set(lost) - set(used)

    def check_model(self, version: Version, model: Content) -> None:
        """Check that a learner has the same model as all others that have this version."""
        assert self.models.setdefault(version, model.digest) == model.digest, f"I2: two models for {version}"

    def check_all_counted(self, dataset: Dataset) -> None:
        """Check that the model has learned every unit of every epoch: all of it (applied) or a part of it (partial)."""
        everything = {(e, i) for e in range(dataset.epochs) for i in range(dataset.units)}
        assert self.applied | self.partial == everything, f"I1: lost {everything - self.applied - self.partial}"

    def check_end(self, dataset: Dataset, disk: dict[str, tuple[Version, Content]]) -> None:
        """Check that no unit is lost. The last snapshot on `disk` must contain each step of each applied unit once."""
        self.check_all_counted(dataset)
        if self.steps == 1:
            assert not self.partial, "a unit of one step is never partial"
        seen = Counter(disk[self.snapshot][1])
        twice = [x for x, n in seen.items() if n > 1]
        assert not twice, f"I1: the model learned {twice} more than once"
        wanted = {(u, k) for u in self.applied - self.undone for k in range(self.steps)}
        assert wanted <= (known := set(seen) | self.excused), f"I1: {sorted(wanted - known)} are missing in the model"
        extra = {u for u, _ in set(seen) - wanted}
        assert extra <= self.partial | self.undone, f"the model contains {extra}, which are neither applied nor partial"

    _FACTS: dict[type, Callable[[RunReference, Any], None]] = {
        f.MemberJoined: _joined,
        f.MemberEnded: _ended,
        f.UnitsLeased: _leased,
        f.ContributionAccepted: _accepted,
        f.ContributionVoided: _voided,
        f.RoundClosed: _closed,
        f.VersionMerged: _merged,
        f.VersionCommitted: _version_committed,
        f.RolledBack: _rolled_back,
        f.WentBack: _went_back,
        f.RunFinished: _run_finished,
    }
