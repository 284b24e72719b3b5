"""Decides when a version is saved to disk, when learners may leave, and when the run is finished. Pure.

In synchronous rounds only the learners hold the model's newest state. One of them uploads it to the synchronizer, which
writes the snapshot. In all other rounds the synchronizer holds the state itself.
"""

from __future__ import annotations

from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import guard, ledger, recovery, rounds
from plesio.training.core import stimuli as s
from plesio.training.core.names import OWN
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunTransaction

UPLOAD_WAIT_S = 10.0  # seconds to wait for a learner's upload before another learner is asked to upload
SNAPSHOT_RETRY_S = 0.5  # seconds to wait for a snapshot before it is ordered again


def why_over(tx: RunTransaction) -> str:
    """Return why the training is complete, or '' if it is not. The newest version may not be committed yet."""
    durable = tx.durable
    if durable.spec is None or durable.merged is None:
        return ""
    target = durable.spec.until_tokens
    if not durable.held and ledger.all_merged(durable):
        return "all units applied"
    if target is not None and durable.tokens_merged >= target:
        return "token target reached"
    if not tx.volatile.all_ended or durable.live_members or durable.held or durable.undone:
        return ""
    return "all scripts ended" + " before the last epoch of --epochs" * bool(durable.dataset and durable.dataset.epochs)


def finish_or_commit(tx: RunTransaction, reason: str) -> None:
    """Finish the run. First commit its newest version, and wait until its model is on disk (invariant I2)."""
    durable, volatile = tx.durable, tx.volatile
    assert durable.merged is not None
    if durable.committed != durable.merged:
        commit_now(tx)
        return
    if guard.awaits_last_loss(tx):
        return
    chosen = guard.choose_model(tx)
    best = chosen.snapshot if chosen is not None else ""
    order = e.WriteModel(durable.merged, best, durable.digests.get(best, ""))
    if order != volatile.ordered_model:
        volatile.ordered_model, volatile.model_written = order, False
        tx.order(order)
    if not volatile.model_written:
        return
    if chosen is not None:
        tx.emit(chosen)
    tx.record_repeated_refusals(at_once=True)
    tx.emit(f.RunFinished(durable.merged, reason))
    tx.order(recovery.end_effect(durable))


def on_model_written(tx: RunTransaction, stimulus: s.ModelWritten) -> None:
    order = tx.volatile.ordered_model
    tx.volatile.model_written = order is not None and (order.version, order.best) == (stimulus.version, stimulus.best)


def commit_when_due(tx: RunTransaction) -> None:
    """Commit the newest version if a snapshot is due or a phase has ended. Also do it for a learner that joins or leaves."""
    durable, volatile = tx.durable, tx.volatile
    assert durable.merged is not None
    if durable.committed == durable.merged or durable.merging is not None:
        return
    if durable.timeline.changes_at(durable.merged.number):
        commit_now(tx)
    elif _only_learners_hold_newest(tx):
        waiting = tx.learners_without_state()
        blocked = bool(waiting) and (bool(waiting & volatile.admitting) or not rounds.expected_tokens(tx))
        if blocked or volatile.leaving or not tx.ready_learners():
            commit_now(tx)
    elif tx.now_s - volatile.snapshot_s >= rounds.SNAPSHOT_SHARE * volatile.snapshot_cost_s:
        volatile.snapshot_s = tx.now_s
        tx.order(e.TakeSnapshot(durable.merged))


def on_drain(tx: RunTransaction, _: s.Drain) -> None:
    tx.volatile.draining = True
    commit_now(tx)


def commit_now(tx: RunTransaction) -> None:
    """Order a snapshot of the newest version. If only learners hold this version, ask one of them to upload it.

    If all learners that held this version are lost, roll the run back to the committed version.
    """
    durable, volatile = tx.durable, tx.volatile
    if durable.merged is not None and durable.committed == durable.merged:
        return
    if durable.merged is not None and not _only_learners_hold_newest(tx):
        if tx.now_s - volatile.snapshot_s >= SNAPSHOT_RETRY_S:
            volatile.snapshot_s = tx.now_s
            tx.order(e.TakeSnapshot(durable.merged))
        retry_s = tx.now_s + SNAPSHOT_RETRY_S
        volatile.recheck_s = retry_s if volatile.recheck_s is None else min(volatile.recheck_s, retry_s)
        return
    initial = durable.merged is None
    asked_recently = tx.now_s - volatile.snapshot_s < UPLOAD_WAIT_S
    if volatile.donor and asked_recently and not tx.heartbeats(volatile.donor).suspected(tx.now_s):
        return
    # learners that wait to leave come first: another one may be busy with work after its loop, or hang
    donors = sorted(durable.live_members, key=lambda x: (x.name not in volatile.leaving, not x.name.startswith(OWN)))
    for member in _first_donors(tx) if initial else donors:
        if tx.is_ready(member.name) or (initial and not tx.heartbeats(member.name).suspected(tx.now_s)):
            volatile.donor, volatile.snapshot_s = member.name, tx.now_s
            tx.order(e.DonateState(member.name, member.generation, initial))
            return
    if not initial and not _newest_can_return(tx):
        recovery.roll_back(tx, with_learners=True)
        recovery.resend_to_synchronizer(tx)


def own_learners_decide(tx: RunTransaction) -> bool:
    """Return whether the run still waits for its own learners to tell its model, its first version and its data set."""
    assert tx.durable.spec is not None
    started_s = tx.volatile.started_s
    return tx.durable.spec.own_learners and (started_s is None or tx.now_s < started_s + rounds.START_WAIT_S)


def _first_donors(tx: RunTransaction) -> list[Member]:
    """Return the learners that may upload the first version, in order. Other machines come later: links can be slow."""
    own = [member for member in tx.durable.live_members if member.name.startswith(OWN)]
    if own_learners_decide(tx):
        return own
    return own + [member for member in tx.durable.live_members if member not in own]


def _newest_can_return(tx: RunTransaction) -> bool:
    """Return whether an unreachable learner may still come back with the newest version."""
    beats = [tx.heartbeats(member.name) for member in tx.durable.live_members]
    return any(b.base is not None and not b.silent(tx.now_s) for b in beats)


def let_learners_leave(tx: RunTransaction) -> None:
    """Tell learners that asked to leave that they may exit.

    If only learners hold the newest version, they must wait until it is committed, or until others train on with it.
    """
    durable, leaving = tx.durable, tx.volatile.leaving
    for name, generation in list(leaving.items()):
        others = [other for other in tx.ready_learners() if other not in leaving]
        if (others and (durable.held or durable.merging)) or not newest_needs_learners(tx):
            recovery.end_member(tx, durable.members[name], "left")
            tx.order(e.Goodbye(name, generation))
            if tx.volatile.gathering:
                tx.volatile.left_early.add(name)


def newest_needs_learners(tx: RunTransaction) -> bool:
    """Return whether only learners have the parameters of the newest version, or of the version that is made now."""
    if tx.durable.merged is None:
        return False
    under_way = tx.durable.merging is not None or bool(tx.durable.held)
    return _only_learners_hold_newest(tx) or (under_way and tx.strategy().kind == "replicated")


def _only_learners_hold_newest(tx: RunTransaction) -> bool:
    durable = tx.durable
    assert durable.merged is not None
    number = durable.merged.number
    return number > 0 and durable.timeline.at(number).kind == "replicated" and durable.committed != durable.merged
