"""Decides which learners hang (invariant I6). Pure.

A learner's heartbeats come from a thread of their own, so they go on while its script hangs. Each heartbeat says for how
long the script has not called plesio. Heartbeats of a learner that hangs do not count, so no round waits for it.
"""

from __future__ import annotations

from plesio.training.core import recovery
from plesio.training.core import stimuli as s
from plesio.training.core.transaction import RunTransaction

SHORTEST_S = 30.0  # a script that pauses for less time than this never counts as hung
FACTOR = 4.0  # a script hangs if it pauses this many times as long as ever before


def deadline_s(longest_s: float) -> float:
    """Return how long a script may pause. longest_s: the longest pause that has ended so far."""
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
            hung[beat.name] = False
        elif _is_left_behind(tx, beat):
            hung.setdefault(beat.name, beat.name == tx.durable.first)
        if beat.name in hung:
            return
    tx.live_member(beat.name, beat.generation)


def _is_left_behind(tx: RunTransaction, beat: s.Beat) -> bool:
    """Return whether a learner pauses for too long while another one does not. Scripts often pause together to evaluate."""
    pauses = tx.volatile.pauses
    if beat.pause_s < deadline_s(max(other.longest_s for other in pauses.values())):
        return False
    return any(other.pause_s < SHORTEST_S / 2 and tx.is_ready(name) for name, other in pauses.items())


def take_units_back(tx: RunTransaction) -> None:
    """End the generations of silent learners, and of hung learners that hold units. Call it if no unit is free."""
    for member in tx.durable.live_members:
        if member.name in tx.volatile.hung:
            if tx.durable.unit_table.leased_to(member.name, member.generation):
                recovery.end_member(tx, member, "hung")
        elif tx.heartbeats(member.name).silent(tx.now_s):
            recovery.end_member(tx, member, "silent")


def on_all_ended(tx: RunTransaction, _: s.AllEnded) -> None:
    """Let the run finish without the learners that hang, because all other scripts have ended."""
    tx.volatile.all_ended = True
    for member in tx.durable.live_members:
        if member.name in tx.volatile.hung:
            recovery.end_member(tx, member, "hung")
