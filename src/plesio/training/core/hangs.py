"""Decides which learners hang, so that the run can go on without them. Pure.

A learner's heartbeats come from a thread of their own, so they go on while its script hangs. Each heartbeat says for how
long the script has not called plesio. Half of the time without a link to the synchronizer counts as such a pause, too.
The coordinator ignores the heartbeats of a learner that hangs, so no round waits for it.
"""

from __future__ import annotations

from plesio.training.core import commits, ledger, recovery
from plesio.training.core import stimuli as s
from plesio.training.core.transaction import RunTransaction

SHORTEST_S = 30.0  # a script that pauses for less time than this never counts as hung
FACTOR = 4.0  # a script hangs if it pauses this many times as long as its longest earlier pause
# The states of a learner for which the run does not wait. They decide how long its script may go on after the run.
HANGS = "hangs"
STALLS = "stalls"  # the learner has lost its units, but it is the one that saves for the run
PAUSES = "pauses"  # the learner may only be saving, or doing other work after its training loop


def deadline_s(longest_s: float) -> float:
    """Return how long a script may pause. `longest_s`: the longest pause that has ended so far."""
    return max(SHORTEST_S, FACTOR * longest_s)


def on_beat(tx: RunTransaction, beat: s.Beat) -> None:
    """Count a heartbeat, unless the learner hangs."""
    member, hung = tx.durable.members.get(beat.name), tx.volatile.hung
    if member is not None and member.generation == beat.generation:
        if member.live:
            tx.volatile.pauses[beat.name] = beat
        if beat.pause_s < SHORTEST_S:
            hung.pop(beat.name, None)
        elif not member.live:
            hung.setdefault(beat.name, STALLS)  # a restarted coordinator does not know more
        elif not tx.durable.finished and _is_left_behind(tx, beat):
            # On a pool, the first learner must not pause for ever either, because it would keep its slot.
            may_pause = beat.name == tx.durable.first and beat.name.startswith("learner-")
            hung.setdefault(beat.name, PAUSES if may_pause else HANGS)
        if beat.name in hung:
            return
    tx.live_member(beat.name, beat.generation)


def _is_left_behind(tx: RunTransaction, beat: s.Beat) -> bool:
    """Return whether a learner pauses for too long while another one does not. Scripts often pause together to evaluate."""
    alive = [x for x in tx.volatile.pauses.values() if not tx.heartbeats(x.name).suspected(tx.now_s)]
    overdue = _is_overdue(beat, max(x.longest_s for x in (beat, *alive)))
    return overdue and any(x.pause_s < SHORTEST_S / 2 for x in alive)


def _is_overdue(beat: s.Beat, longest_s: float) -> bool:
    """Return whether the run has waited long enough. A script's earlier pauses say nothing about a broken link."""
    return beat.is_cut or beat.pause_s >= deadline_s(longest_s)


def waits_for_first(tx: RunTransaction, asked: s.AskUnits) -> bool:
    """Return whether a request would begin a data epoch before the first learner has begun it.

    Otherwise slow work under `if run.first:` would let this learner fall behind, and save later weights for earlier epochs.
    No request waits for a first learner that hangs, is silent, leaves, or still replays finished epochs.
    """
    durable, first = tx.durable, tx.durable.members.get(tx.durable.first)
    if durable.cursor or asked.until_epoch != durable.data_epoch or first is None or first.name == asked.name:
        return False
    away = not first.live or first.name in tx.volatile.hung or first.name in tx.volatile.leaving
    replays = first.joined > 0 and not first.request
    if away or replays or tx.heartbeats(first.name).suspected(tx.now_s):
        return False
    return ledger.epochs_merged(durable, durable.data_epoch - 1)  # else the first learner may wait for this one


def take_units_back(tx: RunTransaction) -> None:
    """End the generations of silent learners, and of hung learners that hold units. Call it if no unit is free."""
    for member in tx.durable.live_members:
        if member.name in tx.volatile.hung:
            if tx.durable.unit_table.leased_to(member.name, member.generation):
                recovery.end_member(tx, member, "hung")
                if tx.volatile.hung[member.name] == PAUSES:
                    tx.volatile.hung[member.name] = STALLS
        elif tx.heartbeats(member.name).silent(tx.now_s):
            recovery.end_member(tx, member, "silent")


def on_all_ended(tx: RunTransaction, _: s.AllEnded) -> None:
    """Record that each script has either ended or hangs. Remove the hung learners, so that the run can finish."""
    volatile, members = tx.volatile, tx.durable.live_members
    volatile.all_ended = True
    overdue = {name for name, beat in volatile.pauses.items() if _is_overdue(beat, beat.longest_s)}
    if tx.durable.finished or commits.newest_needs_learners(tx) or any(m.name not in overdue for m in members):
        return
    for member in members:
        recovery.end_member(tx, member, "hung" if volatile.hung.setdefault(member.name, PAUSES) == HANGS else "left")
