"""What the coordinator does when a learner or the synchronizer is lost. Pure."""

from __future__ import annotations

from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import ledger
from plesio.training.core import stimuli as s
from plesio.training.core.state import DurableRun, Member
from plesio.training.core.transaction import RunTransaction

LOST_S = 300.0  # a learner that is silent for this long is ended, even if no other learner needs its units


def end_member(tx: RunTransaction, member: Member, reason: str) -> None:
    """End a learner's generation, and take back the units that are leased to it. `reason`: see MemberEnded."""
    returned, partial = ledger.units_of_ended_member(tx.durable, member)
    first, leave = tx.durable.first, tx.volatile.leaves.pop(member.name, s.Leave(member.name, member.generation))
    was_first = member.name == first and tx.durable.merged is not None and tx.durable.merged.number > 0
    tx.emit(f.MemberEnded(member.name, member.generation, reason, returned, partial, leave.done, was_first))
    volatile = tx.volatile
    for table in (
        volatile.heartbeats, volatile.unit_requests, volatile.denied_requests, volatile.leaving, volatile.first_pushes,
        volatile.pauses, volatile.largest_pushes, volatile.early_requests,
    ):  # fmt: skip
        table.pop(member.name, None)
    volatile.admitting.discard(member.name)
    if volatile.donor == member.name:
        volatile.donor = ""
    successor = tx.durable.members.get(tx.durable.first)
    if successor is not None and successor.live and successor.name != first:
        # After `plesio resume`, the role can move again, until all learners have joined.
        is_new = tx.durable.merged is None or successor.joined >= tx.durable.merged.number  # `>` after a roll-back
        died = (leave.terminated and not volatile.draining) or reason in ("killed", "silent", "replaced")
        tell_first(tx, successor, died=died and not is_new, terminated=leave.terminated)


def tell_first(tx: RunTransaction, member: Member, died: bool = False, terminated: bool = False) -> None:
    """Tell a learner whether it saves for the run, and whether the first learner's script has ended."""
    first = member.name == tx.durable.first
    if first and tx.volatile.first != member.name:
        former, tx.volatile.first = tx.durable.members.get(tx.volatile.first), member.name
        if former is not None and former.live:
            tell_first(tx, former)
    elif not first and tx.volatile.first == member.name:
        tx.volatile.first = ""
    saw_less = tx.durable.first_joined is not None and member.joined > tx.durable.first_joined
    tx.order(e.SetFirst(member.name, member.generation, first, tx.volatile.script_epochs, died, saw_less, terminated))


def tell_new_first(tx: RunTransaction) -> None:
    """Tell the first learner its role, unless it knows. The role also moves when the run begins without learner-0."""
    first = tx.durable.members.get(tx.durable.first)
    if first is not None and first.live and first.name != tx.volatile.first:
        tell_first(tx, first)


def allow_standbys(tx: RunTransaction, stimulus: s.AllowStandbys) -> None:
    """After a take-over, wait only briefly for learners: a live one connects to the new leader at once."""
    tx.volatile.standbys = True
    for beats in tx.volatile.heartbeats.values():
        beats.connected = not stimulus.moved


def end_lost_learners(tx: RunTransaction) -> None:
    """End silent learners whose command cannot report their end, because their machine is lost or the journal is restored.

    Those of a leader or standby end before LOST_S. Otherwise one of them would remain the learner that saves for the run,
    and a run without units would never finish. But if the run waits for the parts of a stream, only the saving learner
    ends early. Another one may return, and could not read the records of its unmerged steps again.
    """
    spec = tx.durable.spec
    awaits_parts = spec is not None and spec.expected_guests and any(part.steps for part in tx.durable.parts.values())
    for member in tx.durable.live_members:
        beats = tx.heartbeats(member.name)
        is_own = tx.volatile.standbys and member.name.startswith("learner-")
        due = tx.now_s >= beats.last_s + LOST_S or (is_own and (not awaits_parts or member.name == tx.durable.first))
        if due and member.name not in tx.volatile.hung and beats.silent(tx.now_s):
            end_member(tx, member, "silent")


def roll_back(tx: RunTransaction, planned: bool = False, with_learners: bool = False) -> None:
    """Continue from the committed version in a new lineage, without the newer versions. For the flags, see RolledBack."""
    durable = tx.durable
    assert durable.committed is not None
    returned, reheld, partial = ledger.units_after_roll_back(durable)
    voided = tuple(push for closed in durable.provisional for push in closed.pushes)
    if durable.strategy_after_roll_back.sends == "gradient":
        voided += tuple(push.id for push in durable.held)
    tx.emit(f.RolledBack(durable.committed, durable.lineage + 1, returned, reheld, voided, partial, planned, with_learners))
    tx.volatile.quorum_s = tx.volatile.opened_s = None
    tx.volatile.admitting.clear()
    for member in durable.live_members:
        tx.heartbeats(member.name).base = None
        tx.order(roll_back_effect(tx, member))


def roll_back_effect(tx: RunTransaction, member: Member) -> e.RollBack:
    """Return the message that tells a learner from which version the run continues."""
    durable = tx.durable
    assert durable.committed is not None
    return e.RollBack(
        member.name, member.generation, durable.lineage, durable.committed, tuple(member.voided), member.committed_seq
    )


def resend_to_synchronizer(tx: RunTransaction) -> None:
    """Tell the synchronizer how to continue the run, or that the run is finished. Repeated messages do no harm."""
    durable = tx.durable
    assert durable.spec is not None
    if durable.finished:
        tx.order(end_effect(durable))
        return
    tx.volatile.ordered_model = None  # the order may have been lost, so `finish_or_commit` must repeat it
    learners = tuple((member.name, member.generation) for member in durable.live_members)
    incarnations = tuple(member.incarnation for member in durable.live_members)
    tx.order(
        e.LoadState(
            durable.spec,
            durable.lineage,
            durable.committed,
            durable.snapshot,
            learners,
            incarnations,
            durable.ends,
            durable.steps,
            dict(durable.digests),
        )  # fmt: skip
    )
    if durable.merging is not None:
        tx.order(close_round_effect(durable.merging))


def on_unusable_snapshot(tx: RunTransaction, stimulus: s.SnapshotUnusable) -> None:
    """Journal the loss of a snapshot, unless the synchronizer only repeats its report."""
    if stimulus.snapshot in (*tx.durable.digests, *tx.durable.losses.snapshots):
        before = tx.durable.units_in.get(stimulus.snapshot, 0)
        lost = max(0, before - tx.durable.units_in.get(stimulus.used, before))
        tx.emit(f.SnapshotLost(stimulus.snapshot, stimulus.used, lost))


def on_regions(tx: RunTransaction, stimulus: s.RegionsSeen) -> None:
    fact = f.RegionsChanged(stimulus.regions, stimulus.topology if stimulus.regions else "star")
    if fact != tx.durable.regions and not tx.durable.finished:
        tx.emit(fact)


def end_effect(durable: DurableRun) -> e.EndRun:
    """Return the message that tells all processes that the run is finished."""
    assert durable.committed is not None
    return e.EndRun(durable.committed, durable.finished)


def close_round_effect(closed: f.RoundClosed) -> e.CloseRound:
    """Return the message that tells the synchronizer to merge the pushes of a closed round."""
    return e.CloseRound(
        closed.version, closed.pushes, closed.factors, closed.contributors, closed.final, closed.donor,
        closed.evaluator, closed.ends, closed.steps, closed.averaging, closed.chance, closed.seen, closed.live,
        closed.fastest_s, closed.codec,
    )  # fmt: skip
