"""Ends a learner that repeats a refused message. Otherwise the learner and the run would wait for ever. Pure."""

from __future__ import annotations

from plesio.core.refusals import REASON_LENGTH, printable
from plesio.training.core import recovery
from plesio.training.core import stimuli as s
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunTransaction


def explain(reason: str) -> str:
    """Return the error text for a learner whose messages the run keeps refusing."""
    return (
        f"the run refuses this learner's messages again and again: {printable(reason, REASON_LENGTH)}; mend this cause, "
        "and check that all machines have the same script and the same version of plesio"
    )


def on_refused(tx: RunTransaction, stimulus: s.MessageRefused) -> None:
    tx.refuse(stimulus.who, stimulus.reason)
    member = tx.durable.members.get(stimulus.who)
    if member is not None and member.live and member.generation == stimulus.generation and not tx.durable.finished:
        end_if_repeated(tx, member, stimulus.reason)


def end_if_repeated(tx: RunTransaction, member: Member, reason: str) -> None:
    """Count a refusal. If the learner has met it too often since its last accepted push, tell the learner, and end it."""
    if tx.volatile.repeats.is_stuck(tx.now_s, member.name, reason):
        tx.refuse_join(member.name, member.incarnation, explain(reason))
        recovery.end_member(tx, member, "exited")
