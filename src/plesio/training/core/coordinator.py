"""The decisions of a training run's coordinator. `handle` turns each message or event into facts and effects. Pure.

The driver journals the facts of one message in one transaction, and only then carries out the effects. The durable
state is computed from the facts. The volatile state holds estimates that a restart may lose.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from plesio.core.failure_detector import SILENCE_FACTOR, Heartbeats, process_of
from plesio.core.shared_facts import Fact, LeaderElected
from plesio.records import Version
from plesio.training.core import (
    commits,
    evaluations,
    guard,
    hangs,
    leases,
    ledger,
    names,
    plausibility,
    recovery,
    repeats,
    rounds,
    shared,
    stream_parts,
)
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.state import Member, uncommitted_pushes
from plesio.training.core.transaction import RunState, RunTransaction, VolatileRun

NAME = re.compile(r"[A-Za-z0-9._-]{1,80}")
RESERVED_NAMES = ("coordinator", "synchronizer")


def handle(state: RunState, now_s: float, stimulus: s.Stimulus, last: bool = True) -> tuple[list[Fact], list[e.Effect]]:
    """Handle a stimulus: a message or another event. Returns (facts to journal, effects to carry out).

    The facts are already applied to `state`. The driver must journal them before it carries out the effects.
    `last`: False leaves rounds and leases to a further call at the same time; a simulation of many learners needs that.
    """
    tx = RunTransaction(state, now_s)
    if tx.durable.spec is not None or isinstance(stimulus, (s.StartRun, s.TakeLead)):
        _HANDLERS[type(stimulus)](tx, stimulus)
        tx.record_repeated_refusals()
        if last and tx.durable.spec is not None and not tx.durable.finished:
            recovery.end_lost_learners(tx)
            for arrived in plausibility.take_postponed(tx):
                _push_arrived(tx, arrived, may_wait=False)
            leases.grant_waiting(tx)  # before `_progress`, because a round waits only for learners that have units
            _progress(tx)
            recovery.tell_new_first(tx)
            leases.grant_waiting(tx)
    return tx.facts, tx.effects


def handle_all(state: RunState, now_s: float, stimuli: Sequence[s.Stimulus]) -> tuple[list[Fact], list[e.Effect]]:
    facts: list[Fact] = []
    effects: list[e.Effect] = []
    for stimulus in stimuli:
        new_facts, new_effects = handle(state, now_s, stimulus)
        facts += new_facts
        effects += new_effects
    return facts, effects


def recover(state: RunState, now_s: float) -> list[e.Effect]:
    """Create a new volatile state after a restart of the coordinator. Returns the effects to carry out."""
    durable = state.durable
    state.volatile = VolatileRun(snapshot_s=now_s, closed_s=now_s, started_s=now_s)
    for member in durable.live_members:
        state.volatile.heartbeats[member.name] = Heartbeats(now_s, base=durable.merged)
    state.volatile.first = durable.first
    tx = RunTransaction(state, now_s)
    if durable.spec is not None:
        recovery.resend_to_synchronizer(tx)
    return tx.effects


def wake_s(state: RunState, now_s: float) -> float | None:
    """Return the time by which the driver must send the next Tick. If no Tick is needed, return None."""
    volatile = state.volatile
    times = [b.last_s + b.deadline_s() for b in volatile.heartbeats.values() if not b.suspected(now_s)]
    if volatile.standbys and not state.durable.finished:  # see `recovery.end_lost_learners`
        silent_s = (b.last_s + SILENCE_FACTOR * b.deadline_s() for b in volatile.heartbeats.values())
        times += [at_s for at_s in silent_s if at_s > now_s]
    if not times and not state.durable.finished:  # all learners are silent
        times += [at_s for b in volatile.heartbeats.values() if (at_s := b.last_s + recovery.LOST_S) > now_s]
    if volatile.recheck_s is not None:
        times.append(volatile.recheck_s)
    if volatile.unit_requests:
        times.append(now_s + 1.0)
    if (due_s := volatile.refusals.due_s()) is not None:
        times.append(due_s)
    return min(times, default=None)


def _progress(tx: RunTransaction) -> None:
    """Do what a stimulus has made possible: let learners leave, commit a version, close the round or finish the run."""
    tx.volatile.recheck_s = None
    commits.let_learners_leave(tx)
    if tx.durable.merged is None:
        commits.commit_now(tx)  # asks a learner to upload its model as the first version
        return
    reason = commits.why_over(tx)
    if reason and tx.durable.merging is None:
        commits.finish_or_commit(tx, reason)
        return
    if not reason and guard.react(tx):
        commits.commit_now(tx)
        return
    commits.commit_when_due(tx)
    rounds.close_when_ready(tx)


def _start_run(tx: RunTransaction, stimulus: s.StartRun) -> None:
    if tx.durable.spec is None:
        tx.emit(f.RunStarted(stimulus.spec))
        tx.volatile.started_s = None  # the import of torch may take longer than the wait for the learners
    elif stimulus.gather:  # the run is resumed: count a learner as ready only after it has reported its base again
        tx.volatile.gathering = True
        for beats in tx.volatile.heartbeats.values():
            beats.base = None


def name_refusal(name: str) -> str:
    """Return why a learner may not have this name; '' if it may."""
    if NAME.fullmatch(name) and name not in RESERVED_NAMES and name.rstrip("0123456789") != "synchronizer.":
        return ""
    return (
        f"the learner's name {name[:80]!r} is not valid; choose 1 to 80 letters, digits, '.', '_' or '-', "
        "but not 'coordinator', 'synchronizer' or 'synchronizer.N'"
    )


def _join(tx: RunTransaction, stimulus: s.Join) -> None:
    durable, name, incarnation = tx.durable, stimulus.name, stimulus.incarnation
    assert durable.spec is not None
    if durable.finished:
        tx.order(e.RefuseJoin(name, incarnation, f"the run is finished ({durable.finished})"))
        return
    if (reason := name_refusal(name)) or len(incarnation) > 80:
        tx.refuse_join(name, incarnation, reason or "the learner's incarnation has more than 80 characters")
        return
    owner = names.owner_of(stimulus.proof)
    if not name.startswith(names.OWN) and durable.owners.get(name, owner) != owner:  # two Joins came at the same time
        tx.refuse_join(name, incarnation, names.foreign(name))
        return
    if durable.signature and stimulus.signature != durable.signature:
        first_own = name.startswith("learner-") and not any(x.startswith("learner-") for x in durable.members)
        if not (first_own and durable.merged is None and commits.own_learners_decide(tx)):
            tx.refuse_join(name, incarnation, _other_model(name, stimulus.parameters, stimulus.signature, durable.signature))
            return
        for guest in durable.live_members:  # they came before the run's own learners, whose model counts
            recovery.end_member(tx, guest, "left")
            reason = _other_model(guest.name, durable.parameters, durable.signature, stimulus.signature)
            tx.refuse_join(guest.name, guest.incarnation, reason)
        tx.emit(f.ModelDeclared(stimulus.signature, stimulus.parameters))
    if reason := _other_optimizers(tx, name, stimulus.optimizers):
        tx.refuse_join(name, incarnation, reason)
        return
    member = durable.members.get(name)
    if member is None or not member.live or member.incarnation != incarnation:
        member = _admit(tx, stimulus, member)
    for guest in durable.live_members:  # a guest can come before the run's own learners
        if reason := _other_optimizers(tx, guest.name, guest.optimizers):
            recovery.end_member(tx, guest, "left")
            tx.refuse_join(guest.name, guest.incarnation, reason)
    beats = tx.heartbeats(name)
    beats.beat(tx.now_s)
    beats.base = None  # a learner that joins has not loaded a version yet
    tx.order(e.Admit(name, member.generation, member.incarnation))
    in_stream, live = stream_parts.for_welcome(durable, name), len(durable.live_members) if durable.steps_merged else 0
    tx.order(e.WelcomeLearner(name, member.generation, durable.spec, durable.lineage, *in_stream, live))
    recovery.tell_first(tx, member)


def _other_model(name: str, parameters: int, signature: str, expected: str) -> str:
    return (
        f"learner {name!r} {e.OTHER_MODEL} ({parameters} parameters, signature {signature[:12]} instead of "
        f"{expected[:12]}); give every learner the same model, or start a new run"
    )


def _other_optimizers(tx: RunTransaction, name: str, optimizers: str) -> str:
    """Return why a guest with these optimizers cannot take part; '' if it can. With local steps, optimizers may differ."""
    if not optimizers or name.startswith(names.OWN):
        return ""
    durable, prefix = tx.durable, "pool-" if tx.durable.first.startswith("pool-") else names.OWN
    own = {member.optimizers for member in durable.members.values() if member.name.startswith(prefix)} - {""}
    if name.startswith(prefix) or not own or optimizers in own:
        return ""
    if all(phase.strategy.kind == "local" for phase in durable.timeline.schedule.phases[len(durable.ends) :]):
        return ""
    return (
        f"learner {name!r} trains with {optimizers}, but the run trains with {min(own)}; give every learner the same "
        "optimizers. They may differ only if all remaining rounds have local steps, as with --start-rounds 0"
    )


def _admit(tx: RunTransaction, stimulus: s.Join, former: Member | None) -> Member:
    """Start a new generation for a joining learner. If its previous generation, `former`, is still live, end it first."""
    durable, name = tx.durable, stimulus.name
    same = former is not None and process_of(former.incarnation) == process_of(stimulus.incarnation)
    if former is not None and former.live:
        recovery.end_member(tx, former, "rejoined" if same else "replaced")
    generation = 1 + (former.generation if former else durable.forgotten_generation)
    if not durable.signature:
        tx.emit(f.ModelDeclared(stimulus.signature, stimulus.parameters))
    known, part = list(durable.members), stream_parts.choose(tx, name, is_new_process=not same)
    owner = names.owner_of(stimulus.proof)
    tx.emit(f.MemberJoined(name, generation, stimulus.incarnation, owner, part, stimulus.optimizers))
    for other in known:
        if other not in durable.members:
            tx.order(e.Forget(other))
            tx.volatile.rejections.pop(other, None)
    tx.volatile.hung.pop(name, None)
    tx.volatile.heartbeats[name] = Heartbeats(tx.now_s)
    if tx.volatile.started_s is None:
        tx.volatile.started_s = tx.now_s
    return durable.members[name]


def _report_base(tx: RunTransaction, stimulus: s.ReportBase) -> None:
    member = tx.live_member(stimulus.name, stimulus.generation)
    if member is None:
        return
    durable = tx.durable
    if not durable.finished and (stimulus.leased > member.request or stimulus.merged > member.seq):
        recovery.end_member(tx, member, "rejoined")  # the learner would train some units twice, and others never
        tx.order(e.Rejoin(member.name, member.generation, e.REWOUND))
        return
    recovery.tell_first(tx, member)  # in case a SetFirst was lost
    if durable.finished:
        tx.order(recovery.end_effect(durable))
    elif stimulus.base.lineage < durable.lineage and durable.merged is not None:
        tx.heartbeats(stimulus.name).base = None  # the learner's version was rolled back; it must load another one
        tx.order(recovery.roll_back_effect(tx, member))
    else:
        tx.heartbeats(stimulus.name).base = stimulus.base
        for seq in member.voided:  # these refusals are sent again, because the learner may have missed them
            tx.order(e.AnswerPush(member.name, member.generation, seq, "stale"))


def _leave(tx: RunTransaction, stimulus: s.Leave) -> None:
    if stimulus.done and stimulus.position is not None:
        tx.volatile.final_steps[tx.durable.part_of(stimulus.name)] = stimulus.position.steps or 0
    member = tx.durable.members.get(stimulus.name)
    if member is not None and member.live and member.generation == stimulus.generation:
        tx.heartbeats(member.name).beat(tx.now_s)
        tx.volatile.leaving[member.name], tx.volatile.leaves[member.name] = member.generation, stimulus
        if stimulus.epochs > 0 and member.name == tx.durable.first and not tx.volatile.script_epochs:
            tx.volatile.script_epochs = stimulus.epochs
            for other in tx.durable.live_members:
                recovery.tell_first(tx, other)
    else:
        tx.order(e.Goodbye(stimulus.name, stimulus.generation))


def _connection_closed(tx: RunTransaction, stimulus: s.ConnectionClosed) -> None:
    beats = tx.volatile.heartbeats.get(stimulus.name)
    member = tx.durable.members.get(stimulus.name)
    if beats is not None and member is not None and member.generation == stimulus.generation:
        beats.connected = False
    # The learner may be dead; if it still hangs, its next heartbeat reports that.
    tx.volatile.hung.pop(stimulus.name, None)


def _process_ended(tx: RunTransaction, stimulus: s.ProcessEnded) -> None:
    member = tx.durable.members.get(stimulus.name)
    if member is not None and process_of(member.incarnation) == process_of(stimulus.incarnation):
        tx.volatile.hung.pop(member.name, None)
        if member.live:
            recovery.end_member(tx, member, stimulus.reason)


def _synchronizer_up(tx: RunTransaction, stimulus: s.SynchronizerUp) -> None:
    durable = tx.durable
    if stimulus.incarnation != durable.synchronizer:
        tx.emit(f.SynchronizerSeen(stimulus.incarnation))
        tx.volatile.donor = ""
        if durable.committed is not None:
            recovery.roll_back(tx)
    recovery.resend_to_synchronizer(tx)


def _push_arrived(tx: RunTransaction, stimulus: s.PushArrived, may_wait: bool = True) -> None:
    if stimulus.incarnation != tx.durable.synchronizer or (may_wait and plausibility.postpone(tx, stimulus)):
        return
    push, known = stimulus.contribution, tx.durable.members.get(stimulus.contribution.contributor)
    is_new = known is not None and known.generation == push.generation and push.seq > known.seq
    if tx.durable.merged is None or (not is_new and push.id in uncommitted_pushes(tx.durable)):
        return  # this push was handled before: after a reconnection, the synchronizer reports its pushes again
    member = tx.live_member(push.contributor, push.generation)
    if member is None:
        tx.order(e.AnswerPush(push.contributor, push.generation, push.seq, "generation"))
        return
    if push.seq <= member.seq:
        if push.seq in member.voided:  # the learner missed the first refusal, and has sent the push again
            tx.order(e.AnswerPush(push.contributor, push.generation, push.seq, "stale"))
        return
    reason = rounds.refusal(tx, push)
    if reason == "":
        push = plausibility.bounded(tx, push)
        tx.emit(f.ContributionAccepted(push))
        tx.volatile.repeats.forget(member.name)
        tx.volatile.admitting.discard(member.name)
        beats = tx.heartbeats(member.name)
        beats.base = max(push.base, beats.base or push.base)
        beats.tokens = beats.tokens if push.last and beats.tokens else push.tokens
        beats.step_s = push.step_s
        return
    if reason in rounds.REFUSED:
        tx.refuse(member.name, f"push {push.seq} of generation {push.generation}: {rounds.REFUSED[reason]}")
        repeats.end_if_repeated(tx, member, f"a push is invalid, because {rounds.REFUSED[reason]}")
    if reason == "stale":
        returned, partial = ledger.units_of_refused_push(tx.durable, push)
        tx.emit(f.ContributionVoided(member.name, member.generation, push.seq, returned, reason, partial))
    tx.order(e.AnswerPush(push.contributor, push.generation, push.seq, reason))


def _merged(tx: RunTransaction, stimulus: s.Merged) -> None:
    merging = tx.durable.merging
    if stimulus.incarnation != tx.durable.synchronizer or merging is None or merging.version != stimulus.version:
        return
    tx.emit(f.VersionMerged(stimulus.version))
    spent_s = tx.now_s - tx.volatile.closed_s
    tx.volatile.merge_s += 0.3 * (spent_s - tx.volatile.merge_s)
    if stimulus.version.number in tx.durable.losses.candidates:  # only a version on disk can become the best one
        tx.volatile.snapshot_s = tx.now_s
        tx.order(e.TakeSnapshot(stimulus.version))


def _snapshot_written(tx: RunTransaction, stimulus: s.SnapshotWritten) -> None:
    durable = tx.durable
    version = stimulus.version
    if stimulus.incarnation != durable.synchronizer or version.lineage != durable.lineage:
        return
    if durable.committed is None:
        fresh = version == Version(durable.lineage, 0)
    else:
        fresh = durable.merged is not None and durable.committed.number < version.number <= durable.merged.number
    if not fresh:
        return
    if not NAME.fullmatch(stimulus.snapshot) or stimulus.snapshot.startswith("."):
        tx.refuse("synchronizer", f"the snapshot {stimulus.snapshot[:80]!r} is not a file in the run's folder")
        return
    tx.volatile.donor = ""
    tx.volatile.snapshot_cost_s += 0.3 * (stimulus.seconds - tx.volatile.snapshot_cost_s)
    tx.emit(f.VersionCommitted(version, stimulus.snapshot, stimulus.digest, durable.fact_count))


def _loss_measured(tx: RunTransaction, stimulus: s.LossMeasured) -> None:
    if tx.live_member(stimulus.name, stimulus.generation) is not None:
        tx.volatile.evaluation_cost_s = stimulus.seconds
        tx.volatile.evaluated_s = tx.now_s
        tx.emit(f.Evaluated(stimulus.version, stimulus.loss, stimulus.name, stimulus.comparable))


def _ask_part(tx: RunTransaction, stimulus: s.AskPart) -> None:
    if tx.live_member(stimulus.name, stimulus.generation) is not None:
        tx.order(evaluations.answer(tx.volatile.evaluations, stimulus))


_HANDLERS: dict[type, Callable[[RunTransaction, Any], object]] = {
    s.StartRun: _start_run,
    s.TakeLead: lambda tx, stimulus: tx.emit(LeaderElected(stimulus.epoch)),
    s.AllowStandbys: recovery.allow_standbys,
    s.Join: _join,
    s.ReportBase: _report_base,
    s.Beat: hangs.on_beat,
    s.AskUnits: leases.on_request,
    s.Leave: _leave,
    s.ConnectionClosed: _connection_closed,
    s.ProcessEnded: _process_ended,
    s.SynchronizerUp: _synchronizer_up,
    s.PushArrived: _push_arrived,
    s.Merged: _merged,
    s.SnapshotWritten: _snapshot_written,
    s.LossMeasured: _loss_measured,
    s.AskPart: _ask_part,
    s.AccessShared: shared.on_access,
    s.GossipShared: shared.on_gossip,
    s.Refused: lambda tx, stimulus: tx.refuse(stimulus.who, stimulus.reason),
    s.MessageRefused: repeats.on_refused,
    s.Drain: commits.on_drain,
    s.AllEnded: hangs.on_all_ended,
    s.PushTooLarge: plausibility.on_huge_push,
    s.SnapshotUnusable: recovery.on_unusable_snapshot,
    s.RegionsSeen: recovery.on_regions,
    s.ModelWritten: commits.on_model_written,
    s.ClockSet: lambda tx, stimulus: tx.emit(f.ClockJumped(stimulus.by_s)),
    s.Tick: lambda tx, _: None,
}
