"""The durable state of a training run, computed from its journaled facts.

Only `apply` changes it. Nothing here reads a clock or does I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from plesio.core.failure_detector import process_of
from plesio.core.shared_facts import Fact, LeaderElected
from plesio.core.task_states import TaskState
from plesio.journal.fold import Fold
from plesio.records import NO_PART, Contribution, Dataset, PushId, Span, Version
from plesio.training.core import facts as f
from plesio.training.core.losses import Losses
from plesio.training.core.positions import PushedPositions, StreamPart
from plesio.training.core.spec import RunSpec
from plesio.training.core.units import UnitRecord, UnitTable, ids_in
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.schedule import Timeline

RECENT = 64  # the state remembers the senders of this many merged pushes, the newest ones
VOIDED_KEPT = 64  # how many refused or rolled-back pushes the state remembers for each member
ENDED_KEPT = 64  # how many ended members the state remembers; older ones are deleted to save memory
DIGESTS_KEPT, INCIDENTS_KEPT = 8, 8


class Member(msgspec.Struct):
    """The run's record of one learner. Each time that the learner joins, it gets a higher `generation`."""

    name: str
    generation: int
    incarnation: str
    live: bool = True
    seq: int = 0  # number of the newest push that was accepted or refused
    committed_seq: int = 0  # number of the newest push that a committed version contains
    voided: list[int] = []  # numbers of pushes that were refused or rolled back
    request: int = 0  # number of the newest request that was answered with units
    granted: tuple[Span, ...] = ()  # the units in the answer to request number `request`
    joined: int = 0  # number of the run's newest version when the process first joined
    ended_at: int = 0  # the run's `fact_count` when the member ended
    positions: PushedPositions = msgspec.field(default_factory=PushedPositions)  # of all its generations
    optimizers: str = ""  # see Join

    def void(self, seq: int) -> None:
        """Record that push number `seq` was refused or rolled back."""
        self.voided = [*self.voided, seq][-VOIDED_KEPT:]


class DurableRun(msgspec.Struct, forbid_unknown_fields=True):
    """The state of a run, as all its journaled facts together define it. Only `apply` changes it."""

    spec: RunSpec | None = None
    epoch: int = 0  # number of the newest coordinator process; each new process gets a higher number
    lineage: int = 1
    members: dict[str, Member] = {}
    signature: str = ""  # digest of the names, shapes and dtypes of the model's parameters and buffers
    dataset: Dataset | None = None
    data_epoch: int = 0
    cursor: int = 0  # index of the first unit in `data_epoch` that was never leased
    unit_table: UnitTable = msgspec.field(default_factory=UnitTable)
    held: list[Contribution] = []  # accepted pushes that wait until their round closes
    merging: f.RoundClosed | None = None  # the closed round that the synchronizer has not merged yet
    provisional: list[f.RoundClosed] = []  # closed rounds whose versions are not committed yet
    merged: Version | None = None  # newest version that the synchronizer has made
    committed: Version | None = None  # newest version whose snapshot is on disk
    snapshot: str = ""  # file name of the committed version's snapshot
    ends: tuple[int, ...] = ()  # number of the last version in each finished phase; see Timeline
    recent_contributors: tuple[str, ...] = ()  # senders of the newest merged pushes, in the order of merging
    clocks: dict[str, int] = {}  # see RoundClosed
    tokens: int = 0  # number of tokens in committed versions
    steps: int = 0  # number of optimizer steps of all learners in committed versions
    synchronizer: str = ""  # incarnation of the newest synchronizer process
    regions: f.RegionsChanged = f.RegionsChanged((), "star")
    shared: dict[str, f.SharedWritten] = {}  # the newest write of each strong tensor
    shared_writes: dict[str, tuple[str, int]] = {}  # learner -> (process, request) of its newest write
    finished: str = ""  # why the run is finished; '' while it goes on
    forgotten_generation: int = 0  # highest generation of all deleted members; new learners start above it
    fact_count: int = 0  # number of facts applied so far
    identical: tuple[str, ...] = ()  # learners that compute identical updates, if any were found
    other_samples: tuple[str, ...] = ()  # learners whose data set differs from that of the first learner
    parameters: int = 0  # number of the model's trainable parameters; 0 while it is unknown
    losses: Losses = msgspec.field(default_factory=Losses)
    setbacks: list[f.MomentumRemoved | f.WentBack] = []  # what the coordinator did because the run got worse
    best_snapshot: str = ""  # the result of a finished run if its last version is worse; otherwise ''
    digests: dict[str, str] = {}  # name -> digest of the newest committed snapshots and the best one, oldest first
    units_in: dict[str, int] = {}  # name of a snapshot in `digests` -> how many applied units its model contains
    high_momentum: f.HighMomentum | None = None  # the newest such fact
    incidents: list[f.Incident] = []  # the newest incidents, to warn the user
    owners: dict[str, str] = {}  # name -> see MemberJoined; kept for deleted members, too, or a guest could take their names
    undone: bool = False  # whether a fault has undone merged work, and no round has been merged since
    parts: dict[int, StreamPart] = {}  # by number; see stream_parts.py
    first_joined: int | None = None  # `Member.joined` of the earliest first learner whose script has ended by itself

    @property
    def live_members(self) -> list[Member]:
        """The members whose generation has not ended."""
        return [m for m in self.members.values() if m.live]

    @property
    def first(self) -> str:
        """The learner that prints and saves: the oldest live one on the run's machine or pool; see decision 16."""
        on_pool = self.spec is not None and not self.spec.own_learners and any(x.startswith("pool-") for x in self.members)
        prefix = "pool-" if on_pool else "learner-"  # `plesio join` refuses the second prefix
        has_begun = self.merged is not None and self.merged.number > 0
        if not (own := [m for m in self.live_members if m.name.startswith(prefix)] if has_begun else []):
            return f"{prefix}0"
        return min(own, key=lambda m: (m.joined, len(m.name), m.name)).name

    @property
    def tokens_merged(self) -> int:
        """The tokens in committed and provisional versions."""
        return self.tokens + sum(r.tokens for r in self.provisional)

    @property
    def steps_merged(self) -> int:
        """The number of all learners' optimizer steps in committed and provisional versions."""
        return self.provisional[-1].steps if self.provisional else self.steps

    @property
    def timeline(self) -> Timeline:
        """The run's schedule, and the last version of each finished phase."""
        assert self.spec is not None
        return Timeline(self.spec.schedule, self.ends)

    @property
    def strategy_after_roll_back(self) -> Strategy:
        """The strategy of the round that follows the committed version."""
        assert self.committed is not None
        return self.timeline.as_of(self.committed.number).at(self.committed.number + 1)

    def part_of(self, name: str) -> int:
        """Return the part of a stream whose newest holder is this learner, or NO_PART."""
        return next((number for number, part in self.parts.items() if part.holder == name), NO_PART)


def apply(state: DurableRun, fact: Fact) -> None:
    """Update the state with one fact."""
    state.fact_count += 1
    handler: Callable[[DurableRun, Any], None] | None = _APPLY.get(type(fact))
    if handler is not None:
        handler(state, fact)


def _copy(field: str, to: str) -> Callable[[DurableRun, Any], None]:
    """Return a handler that copies one field of a fact into the state."""
    return lambda state, fact: setattr(state, to, getattr(fact, field))


def _model_declared(state: DurableRun, fact: f.ModelDeclared) -> None:
    state.signature, state.parameters = fact.signature, fact.parameters


def _member_joined(state: DurableRun, fact: f.MemberJoined) -> None:
    joined = state.merged.number if state.merged is not None else 0
    former = state.members.get(fact.name)
    if former is not None and process_of(former.incarnation) == process_of(fact.incarnation):
        joined = former.joined  # so that the same learner goes on saving for the run; see `DurableRun.first`
    positions = PushedPositions() if former is None else former.positions
    state.members[fact.name] = Member(fact.name, fact.generation, fact.incarnation, joined=joined, positions=positions)
    state.members[fact.name].optimizers = fact.optimizers
    if fact.owner:
        state.owners[fact.name] = fact.owner
    if fact.part is not None:
        state.parts.setdefault(fact.part, StreamPart()).holder = fact.name
    _forget_ended_members(state)


def _forget_ended_members(state: DurableRun) -> None:
    """Delete the oldest ended members, so that about ENDED_KEPT remain. Keep members with unfinished units or pushes."""
    ended = sorted((m for m in state.members.values() if not m.live), key=lambda m: m.ended_at)
    if len(ended) <= ENDED_KEPT:
        return
    busy = {unit.owner for unit in state.unit_table.units.values()} | {push.contributor for push in state.held}
    busy |= {push[0] for closed in state.provisional for push in closed.pushes}
    for member in ended[: len(ended) - ENDED_KEPT]:
        if member.name not in busy:
            state.forgotten_generation = max(state.forgotten_generation, member.generation)
            del state.members[member.name]
            state.shared_writes.pop(member.name, None)


def _member_ended(state: DurableRun, fact: f.MemberEnded) -> None:
    member = state.members[fact.name]
    if fact.done and fact.name == state.first and state.first_joined is None:
        state.first_joined = member.joined
    member.live, member.ended_at = False, state.fact_count
    if (number := state.part_of(fact.name)) != NO_PART:
        state.parts[number].done = fact.done
    _take_back_leases(state, fact.returned, fact.partial)


def _take_back_leases(state: DurableRun, returned: tuple[Span, ...], partial: tuple[Span, ...]) -> None:
    """End the leases of these units. `returned`: units that become free. `partial`: units that were pushed in part."""
    table = state.unit_table
    for unit_id in ids_in(returned):
        table.move(table.units[unit_id], TaskState.READY)
    for unit_id in ids_in(partial):
        _leave_incomplete(state, table.units[unit_id])


def _leave_incomplete(state: DurableRun, unit: UnitRecord) -> None:
    """Give up the rest of a unit that was pushed in part. The unit ends as partial when its first part is committed."""
    unit.incomplete, unit.last_seq = True, unit.begun_seq
    push = (unit.owner, unit.generation, unit.begun_seq)
    if any(held.id == push for held in state.held):
        state.unit_table.move(unit, TaskState.HELD)
        return
    for closed in state.provisional:
        if push in closed.pushes:
            state.unit_table.move(unit, TaskState.MERGED)
            unit.version = closed.version.number
            return
    state.unit_table.move(unit, TaskState.PARTIAL)


def _units_leased(state: DurableRun, fact: f.UnitsLeased) -> None:
    assert state.dataset is not None
    member = state.members[fact.name]
    member.request, member.granted = fact.request, fact.spans
    for unit_id in ids_in(fact.spans):
        state.unit_table.lease(unit_id, fact.name, fact.generation)
        if unit_id == (state.data_epoch, state.cursor):
            state.cursor += 1
            if state.cursor == state.dataset.units:
                state.data_epoch, state.cursor = state.data_epoch + 1, 0


def _contribution_accepted(state: DurableRun, fact: f.ContributionAccepted) -> None:
    push = fact.contribution
    state.members[push.contributor].seq = push.seq
    state.members[push.contributor].positions.add(push)
    if push.position is not None and (number := state.part_of(push.contributor)) != NO_PART:
        state.parts[number].uncommitted.append((push.id, push.position))
    state.held.append(push)
    for unit_id in ids_in(push.ended):
        unit = state.unit_table.units[unit_id]
        state.unit_table.move(unit, TaskState.HELD)
        unit.last_seq = push.seq
    for unit_id in ids_in(push.begun):
        unit = state.unit_table.units[unit_id]
        unit.begun_seq = unit.begun_seq or push.seq


def _contribution_voided(state: DurableRun, fact: f.ContributionVoided) -> None:
    member = state.members[fact.name]
    member.seq = max(member.seq, fact.push_seq)
    member.void(fact.push_seq)
    _take_back_leases(state, fact.returned, fact.partial)


def _round_closed(state: DurableRun, fact: f.RoundClosed) -> None:
    pushes = set(fact.pushes)
    state.merging, state.ends, state.clocks = fact, fact.ends, fact.clocks
    state.recent_contributors = (*state.recent_contributors, *(push[0] for push in fact.pushes))[-RECENT:]
    state.provisional.append(fact)
    if known := [(push.loss, push.steps) for push in state.held if push.id in pushes and push.loss is not None]:
        state.losses.add_training(sum(loss * steps for loss, steps in known), sum(steps for _, steps in known))
    if fact.evaluator and state.losses.measured and state.timeline.at(fact.version.number).kind == "local":
        state.losses.candidate(fact.version.number).evaluator = fact.evaluator
    state.held = [push for push in state.held if push.id not in pushes]
    for unit in state.unit_table.units.values():
        if unit.state is TaskState.HELD and (unit.owner, unit.generation, unit.last_seq) in pushes:
            state.unit_table.move(unit, TaskState.MERGED)
            unit.version = fact.version.number


def _version_merged(state: DurableRun, fact: f.VersionMerged) -> None:
    state.merged, state.merging, state.undone = fact.version, None, False


def _version_committed(state: DurableRun, fact: f.VersionCommitted) -> None:
    absent = state.unit_table.done - state.units_in.get(state.snapshot, state.unit_table.done)
    state.committed, state.snapshot = fact.version, fact.snapshot
    if state.merged is None:
        state.merged = fact.version
    number = fact.version.number
    state.losses.add_snapshot(number, fact.snapshot)
    state.digests[fact.snapshot] = fact.digest
    for name in set(list(state.digests)[:-DIGESTS_KEPT]).difference(state.losses.snapshots):
        del state.digests[name]
    committed = [closed for closed in state.provisional if closed.version.number <= number]
    state.tokens += sum(closed.tokens for closed in committed)
    state.steps = committed[-1].steps if committed else state.steps
    pushes = {push for closed in committed for push in closed.pushes}
    for part in state.parts.values():
        part.commit(pushes)
    for name, generation, seq in pushes:
        member = state.members[name]
        member.positions.commit(generation, seq)
        if member.generation == generation:
            member.committed_seq = max(member.committed_seq, seq)
    state.provisional = [closed for closed in state.provisional if closed.version.number > number]
    for unit in state.unit_table.in_state(TaskState.MERGED):
        if unit.version <= number:
            state.unit_table.move(unit, TaskState.PARTIAL if unit.incomplete else TaskState.DONE)
    state.units_in = {name: count for name, count in state.units_in.items() if name in state.digests}
    state.units_in[fact.snapshot] = state.unit_table.done - absent


def _rolled_back(state: DurableRun, fact: f.RolledBack) -> None:
    table = state.unit_table
    state.undone = not fact.planned and (state.undone or state.tokens_merged > state.tokens)
    lost = uncommitted_pushes(state)
    for unit in table.units.values():
        if (unit.owner, unit.generation, unit.begun_seq) in lost:
            unit.begun_seq = 0
    for unit_id in ids_in(fact.returned):
        table.move(table.units[unit_id], TaskState.READY)
    for unit_id in ids_in(fact.partial):
        table.move(table.units[unit_id], TaskState.PARTIAL)
    for unit_id in ids_in(fact.reheld):
        unit = table.units[unit_id]
        table.move(unit, TaskState.LEASED)
        unit.last_seq = 0
    for name, generation, seq in fact.voided:
        if state.members[name].generation == generation:
            state.members[name].void(seq)
    for member in state.members.values():
        member.positions.uncommitted.clear()
    for part in state.parts.values():
        part.roll_back()
    state.held, state.provisional, state.merging, state.clocks = [], [], None, {}
    state.losses.candidates = {}
    state.lineage, state.ends = fact.lineage, state.timeline.as_of(fact.to.number).ends
    state.merged = state.committed = Version(fact.lineage, fact.to.number)  # the committed version, in the new lineage


def _evaluated(state: DurableRun, fact: f.Evaluated) -> None:
    if fact.comparable and fact.version.lineage == state.lineage:
        state.losses.add_held_out(fact.version.number, fact.loss)
        if fact.version == state.committed:
            state.losses.add_snapshot(fact.version.number, state.snapshot)


def _setback(state: DurableRun, fact: f.MomentumRemoved | f.WentBack) -> None:
    state.setbacks.append(fact)
    state.losses.held_out.high = 0  # the next decision needs new measurements
    if isinstance(fact, f.WentBack):
        state.snapshot = fact.snapshot
        state.losses.return_to_best(fact.best_loss)


def _incident(state: DurableRun, fact: f.Incident) -> None:
    state.incidents = [*state.incidents, fact][-INCIDENTS_KEPT:]
    if isinstance(fact, f.HighMomentum):
        state.high_momentum = fact
    if isinstance(fact, f.SnapshotLost):
        state.digests.pop(fact.snapshot, None)
        if fact.used and state.snapshot == fact.snapshot:
            state.snapshot = fact.used
        if state.losses.best is not None and state.losses.best.snapshot == fact.snapshot:
            state.losses.best = None


def _shared_written(state: DurableRun, fact: f.SharedWritten) -> None:
    state.shared[fact.key], state.shared_writes[fact.name] = fact, (fact.process, fact.request)


def uncommitted_pushes(state: DurableRun) -> set[PushId]:
    """Return the pushes that a roll-back removes: those that wait for a round, and those in provisional versions."""
    return {push.id for push in state.held} | {push for closed in state.provisional for push in closed.pushes}


_APPLY: dict[type, Callable[[DurableRun, Any], None]] = {
    f.RunStarted: _copy("spec", to="spec"),
    LeaderElected: _copy("epoch", to="epoch"),
    f.MemberJoined: _member_joined,
    f.MemberEnded: _member_ended,
    f.ModelDeclared: _model_declared,
    f.DatasetDeclared: _copy("dataset", to="dataset"),
    f.UnitsLeased: _units_leased,
    f.ContributionAccepted: _contribution_accepted,
    f.ContributionVoided: _contribution_voided,
    f.RoundClosed: _round_closed,
    f.VersionMerged: _version_merged,
    f.VersionCommitted: _version_committed,
    f.RolledBack: _rolled_back,
    f.Evaluated: _evaluated,
    f.MomentumRemoved: _setback,
    f.WentBack: _setback,
    f.BestChosen: _copy("snapshot", to="best_snapshot"),
    f.PushRejected: _incident,
    f.ClaimReduced: _incident,
    f.SnapshotLost: _incident,
    f.HighMomentum: _incident,
    f.SynchronizerSeen: _copy("incarnation", to="synchronizer"),
    f.RegionsChanged: lambda state, fact: setattr(state, "regions", fact),
    f.SharedWritten: _shared_written,
    f.IdenticalUpdates: _copy("learners", to="identical"),
    f.OtherSamples: _copy("learners", to="other_samples"),
    f.RunFinished: _copy("reason", to="finished"),
}


RUN: Fold[Fact, DurableRun] = Fold(f.AnyFact, DurableRun, apply, DurableRun, lambda state: state, lambda state: state)
