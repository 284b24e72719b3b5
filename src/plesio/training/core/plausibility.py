"""Keeps a faulty learner from ruining a run with impossible counts or huge values. Pure."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

import msgspec

from plesio.records import Contribution
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import recovery, rounds
from plesio.training.core import stimuli as s
from plesio.training.core.state import DurableRun
from plesio.training.core.transaction import RunTransaction

# Upper limits for the number of tokens in a sample, of tokens in a push, and of steps in a push.
SAMPLE_TOKENS, PUSH_TOKENS, PUSH_STEPS = 1 << 21, 1 << 34, 1 << 24
# A step may have STEP_FACTOR times as many tokens as the other learners' largest step. A delta may have PUSH_FACTOR
# times as many steps as their largest push; for a gradient, STEP_FACTOR applies instead.
STEP_FACTOR, PUSH_FACTOR = 64, 4096
KNOWN_PUSHES = 3  # a learner serves for comparison only after this many pushes; a first push can be unusually small
SEARCHED = 64  # `bounded` looks for a learner to compare with among the first SEARCHED learners that have pushed
# A push of more than LARGE_TOKENS is large if the run has 1/TARGET_SHARE of its token target with it. Such a push waits up
# to COMPARISON_WAIT_S for the first push of another learner.
LARGE_TOKENS, TARGET_SHARE, COMPARISON_WAIT_S = 1 << 18, 16, 600.0
REJECTIONS, RECENT = 3, 100  # a learner must leave the run after this many rejected pushes within RECENT versions


def postpone(tx: RunTransaction, arrived: s.PushArrived) -> bool:
    """Keep a large push that cannot be compared yet, and all later pushes of its learner. Return whether it was kept."""
    push, postponed = arrived.contribution, tx.volatile.postponed
    if push.contributor not in postponed:
        if tx.volatile.has_postponed or not (_is_large(tx.durable, push) and _awaits_comparison(tx, push.contributor)):
            return False
        postponed[push.contributor] = tx.now_s, []
    postponed[push.contributor][1].append(arrived)
    return True


def take_postponed(tx: RunTransaction) -> list[s.PushArrived]:
    """Return the postponed pushes that need not wait any longer, and forget them."""
    postponed = tx.volatile.postponed
    late = {name for name, (since_s, _) in postponed.items() if tx.now_s - since_s >= COMPARISON_WAIT_S}
    due = [name for name in postponed if name in late or not _awaits_comparison(tx, name)]
    tx.volatile.has_postponed |= bool(due)
    return [arrived for name in due for arrived in postponed.pop(name)[1]]


def _is_large(durable: DurableRun, push: Contribution) -> bool:
    target = durable.spec.until_tokens if durable.spec is not None else None
    if target is None or push.tokens <= LARGE_TOKENS or durable.merged is None:
        return False
    return TARGET_SHARE * (durable.tokens_merged + sum(x.tokens for x in durable.held) + push.tokens) >= target


def _awaits_comparison(tx: RunTransaction, name: str) -> bool:
    """Return whether no other learner has pushed yet, but one will do so even if no round closes."""
    assert tx.durable.merged is not None
    member = tx.durable.members.get(name)
    if member is None or not member.live or _first_counts(tx, name):
        return False
    coming = {other for other in rounds.expected_tokens(tx) if tx.is_ready(other)}
    return bool((coming | (set() if tx.durable.merged.number else tx.learners_without_state())) - {name})


def _first_counts(tx: RunTransaction, name: str) -> list[tuple[int, int]]:
    """Return the same counts as `_of_others`, but also for learners with few pushes or with a postponed push."""
    waiting = (pushes[0].contribution for _, pushes in tx.volatile.postponed.values())
    counts = tx.volatile.largest_pushes | {push.contributor: (_step_tokens(push), push.steps) for push in waiting}
    return [x for other, x in counts.items() if other != name]


def bounded(tx: RunTransaction, push: Contribution) -> Contribution:
    """Return the push. If its counts of tokens or steps cannot be true, use the usual counts, and warn once per learner."""
    durable, largest, name = tx.durable, tx.volatile.largest_pushes, push.contributor
    # Further learners only raise the limits, so one is usually enough.
    others = list(itertools.islice(_of_others(tx, name, SEARCHED), 1))
    plausible = _is_plausible(durable, push, others) or _is_plausible(durable, push, others := list(_of_others(tx, name)))
    if plausible and not others and _is_large(durable, push) and (others := _first_counts(tx, name)):
        plausible = push.tokens <= STEP_FACTOR * PUSH_FACTOR * math.prod(_usual(durable, others))
    if plausible:
        if tokens := _step_tokens(push):
            before = largest.get(name, (0, 0))
            largest[name] = max(before[0], tokens), max(before[1], push.steps)
        return push
    usual_tokens, usual_steps = _usual(durable, others)
    if not any(isinstance(fact, f.ClaimReduced) and fact.name == name for fact in durable.incidents):
        tx.emit(f.ClaimReduced(name, int(max(push.tokens, push.weight)), push.steps, usual_tokens))
    steps = min(push.steps, usual_steps)
    return msgspec.structs.replace(
        push, tokens=steps * usual_tokens, steps=steps, weight=min(push.weight, usual_tokens)
    )


def _of_others(tx: RunTransaction, name: str, limit: int | None = None) -> Iterator[tuple[int, int]]:
    """Yield the most tokens in a step and the most steps in a push, for each other learner with KNOWN_PUSHES pushes.

    Look at `limit` learners at most.
    """
    found = itertools.islice(tx.volatile.largest_pushes.items(), limit)
    return (counts for other, counts in found if other != name and tx.durable.members[other].seq >= KNOWN_PUSHES)


def _step_tokens(push: Contribution) -> int:
    return int(max(push.tokens, push.weight)) // max(1, push.steps)


def _usual(durable: DurableRun, others: list[tuple[int, int]]) -> tuple[int, int]:
    """Return the most tokens in a step, and the most steps in a push, of these learners."""
    tokens, steps = zip((durable.dataset.unit_size if durable.dataset is not None else 1, 1), *others, strict=True)
    return max(tokens), max(steps)


def _is_plausible(durable: DurableRun, push: Contribution, others: list[tuple[int, int]]) -> bool:
    unit_size = durable.dataset.unit_size if durable.dataset is not None else 1
    units = sum(map(len, (*push.ended, *push.begun)))
    in_step, in_push, most_steps = SAMPLE_TOKENS * unit_size * units or PUSH_TOKENS, PUSH_TOKENS, PUSH_STEPS
    if others:
        usual_tokens, usual_steps = _usual(durable, others)
        factor = PUSH_FACTOR if durable.timeline.at(push.base.number + 1).kind == "local" else STEP_FACTOR
        in_step, most_steps = min(in_step, STEP_FACTOR * usual_tokens), factor * usual_steps
        in_push = most_steps * usual_tokens
    return _step_tokens(push) <= in_step and push.tokens <= in_push and push.steps <= most_steps


def on_huge_push(tx: RunTransaction, stimulus: s.PushTooLarge) -> None:
    """Let a learner that has diverged drop its work, and load the run's model. If that does not help, it must leave."""
    member, rejections = tx.durable.members.get(stimulus.learner), tx.volatile.rejections
    if member is None or not member.live or member.generation != stimulus.generation or tx.durable.finished:
        return
    tx.emit(f.PushRejected(member.name, stimulus.reason))
    recovery.end_member(tx, member, "diverged")
    now = tx.durable.committed.number if tx.durable.committed is not None else 0
    rejections[member.name] = [*(at for at in rejections.get(member.name, [])[-REJECTIONS:] if now - at < RECENT), now]
    if len(rejections[member.name]) < REJECTIONS:
        tx.order(e.Rejoin(member.name, member.generation, stimulus.reason))
        return
    reason = f"the training has diverged {REJECTIONS} times: {stimulus.reason}; lower the learning rate"
    tx.refuse_join(member.name, member.incarnation, reason)
