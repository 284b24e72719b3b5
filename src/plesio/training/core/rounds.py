"""Decides when a round closes, which pushes it accepts, and how it weighs them. Pure.

Also chooses the learners that upload their state or measure the loss.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from plesio.records import Contribution, PushId, Version
from plesio.training.core import facts as f
from plesio.training.core import guard, ledger, link_settings, recovery, same_data, start, stream_parts
from plesio.training.core.names import OWN
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunTransaction
from plesio.training.strategies import merge
from plesio.training.strategies.barrier import Bounded, Free, Quorum, RoundView, Verdict
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.schedule import Timeline

SNAPSHOT_SHARE = 40.0  # writing snapshots takes at most 1/40 of the synchronizer's time
MEASURED_SHARE = 10.0  # each measured version gets a snapshot, too; these take at most 1/10 of the time
EVALUATION_SHARE = 100.0  # measuring the held-out loss takes at most 1/100 of all learners' time
URGENT_SHARE = 10.0  # at the ends of data epochs, and while losses are high, measuring may take 1/10 of the time
START_WAIT_S = 60.0  # the first round waits at most this many seconds for all learners to join
SWITCH_WAIT_S = 10.0  # a later synchronous phase waits at most this long until all learners have switched to it
UNITS_WAIT_S = 10.0  # at the end of an epoch, a quorum waits at most this long for learners that have no units
REFUSED = {  # explains the results of `refusal` that only a faulty learner can cause
    "run": "it belongs to another run",
    "future": "its base is a version that this run has not made",
    "lease": "it names units that are not leased to its sender",
}


def refusal(tx: RunTransaction, push: Contribution) -> str:
    """Return the reason to refuse a push, or '' to accept it.

    'stale': the push is outdated, and the learner drops it. 'lineage': the push was made before a roll-back. Then the
    message RollBack tells the learner which work to send again. REFUSED explains the other reasons.
    """
    durable = tx.durable
    if durable.spec is None or push.run != durable.spec.run:
        return "run"
    if durable.merged is None or push.base.lineage != durable.lineage:
        return "lineage"
    newest = durable.merging.version if durable.merging else durable.merged
    if push.base.number > newest.number:
        return "future"
    kind = durable.timeline.at(push.base.number + 1).kind
    if kind != durable.timeline.at(newest.number + 1).kind:
        return "stale"
    if kind == "replicated" and push.base != newest:
        return "stale"
    if ledger.lacks_leases(durable, push):
        return "lease"
    return "stale" if push.continued and ledger.lacks_parts(durable, push) else ""


def close_when_ready(tx: RunTransaction) -> None:
    """Close the round if the strategy's barrier allows it; otherwise remember when to check again."""
    durable, volatile = tx.durable, tx.volatile
    assert durable.merged is not None
    phase_uncommitted = durable.timeline.changes_at(durable.merged.number) and durable.committed != durable.merged
    if durable.merging is not None or not durable.held or phase_uncommitted or _waits_for_learners(tx):
        return
    if volatile.opened_s is None:
        volatile.opened_s = tx.now_s
    if tx.now_s < volatile.opened_s + SWITCH_WAIT_S and _some_still_switch(tx):
        volatile.recheck_s = volatile.opened_s + SWITCH_WAIT_S
        return
    view = _view(tx)
    verdict = tx.strategy().barrier.judge(view, tx.now_s)
    if not verdict.quorum and _has_last_units(tx, view):
        verdict = Verdict(close=tx.now_s >= volatile.opened_s + UNITS_WAIT_S, recheck_s=volatile.opened_s + UNITS_WAIT_S)
    if verdict.quorum and volatile.quorum_s is None:
        volatile.quorum_s = tx.now_s
    if verdict.close:
        _close(tx, view, verdict.ahead)
    else:
        volatile.recheck_s = verdict.recheck_s


def _has_last_units(tx: RunTransaction, view: RoundView) -> bool:
    """Return whether the round's contributors wait for units, and the learners that its quorum lacks have none.

    A learner with a very slow link can still wait for the version of an earlier epoch. It asks for no units meanwhile.
    """
    if not isinstance(tx.strategy().barrier, Quorum) or not view.held.keys() <= tx.volatile.unit_requests.keys():
        return False
    missing = (tx.durable.members[name] for name in view.expected if name not in view.held)
    return not any(tx.durable.unit_table.leased_to(member.name, member.generation) for member in missing)


def expected_tokens(tx: RunTransaction) -> dict[str, float]:
    """Return how many tokens to expect from each learner in this round. Contains only learners that can still push."""
    volatile, synchronous = tx.volatile, tx.strategy().kind == "replicated"
    tokens = {
        m.name: tx.heartbeats(m.name).tokens
        for m in tx.durable.live_members
        if not _is_idle(tx, m) and not (synchronous and _lacks_phase(tx, m.name)) and m.name not in volatile.leaving
        and (tx.is_ready(m.name) or (m.name in volatile.admitting and not tx.heartbeats(m.name).suspected(tx.now_s)))
    }  # fmt: skip
    known = [count for count in tokens.values() if count]
    usual = sum(known) / len(known) if known else 1.0
    return {name: count or usual for name, count in tokens.items()}


def _is_idle(tx: RunTransaction, member: Member) -> bool:
    """Return whether a learner has no units and waits for some. Learners also request units while they have some."""
    return member.name in tx.volatile.unit_requests and not tx.durable.unit_table.leased_to(
        member.name, member.generation
    )


def _lacks_phase(tx: RunTransaction, name: str) -> bool:
    """Return whether a learner has a version from which it would not begin a synchronous round."""
    base = tx.heartbeats(name).base
    return base is not None and tx.durable.timeline.at(base.number + 1).kind != "replicated"


def _some_still_switch(tx: RunTransaction) -> bool:
    """Return whether this round begins a synchronous phase, and a learner has not yet loaded the phase's first version."""
    assert tx.durable.merged is not None
    if tx.strategy().kind != "replicated" or not tx.durable.timeline.changes_at(tx.durable.merged.number):
        return False
    coming = tx.learners_without_state() | {name for name in tx.ready_learners() if _lacks_phase(tx, name)}
    return bool(coming - tx.volatile.leaving.keys() - tx.volatile.hung.keys())


def gathers(tx: RunTransaction) -> bool:
    """Return whether the next round is the first one of a new or resumed run, and may still wait for learners to join."""
    merged, volatile = tx.durable.merged, tx.volatile
    is_first = merged is None or merged.number == 0 or volatile.gathering
    return is_first and volatile.started_s is not None and tx.now_s < volatile.started_s + START_WAIT_S


def _waits_for_learners(tx: RunTransaction) -> bool:
    """Return whether the first round of a new or resumed run still waits for learners to join."""
    durable, volatile = tx.durable, tx.volatile
    assert durable.spec is not None and durable.merged is not None
    if (durable.merged.number > 0 and not volatile.gathering) or volatile.started_s is None:
        return False
    until_s = volatile.started_s + START_WAIT_S
    done = (x.holder for x in durable.parts.values() if x.done and x.holder.startswith("pool-"))  # their tasks have ended
    if len(volatile.left_early.union(tx.ready_learners(), done)) >= durable.spec.learners or tx.now_s >= until_s:
        volatile.gathering = False
        return False
    volatile.recheck_s = until_s
    return True


def _view(tx: RunTransaction) -> RoundView:
    volatile, expected = tx.volatile, expected_tokens(tx)
    held: dict[str, float] = {}
    for push in tx.durable.held:
        held[push.contributor] = held.get(push.contributor, 0.0) + push.tokens
    step_s = min((beats.step_s for beats in volatile.heartbeats.values() if beats.step_s), default=0.0)
    clocks = _clocks(tx, expected, tx.durable.held)
    # A shorter grace period only helps learners that wait for their merge. Without one, equal learners stay in two groups.
    opened_s = None if tx.strategy().overlap is None else volatile.opened_s
    return RoundView(expected, held, volatile.quorum_s, step_s, volatile.merge_s, opened_s, clocks)


def _clocks(tx: RunTransaction, names: Iterable[str], pushes: Iterable[Contribution]) -> dict[str, int]:
    """With the barrier Bounded, count the merged pushes of these learners, and `pushes`.

    A learner that is new, or was left out of the last round, begins at the count of the slowest one.
    """
    if not isinstance(tx.strategy().barrier, Bounded):
        return {}
    known, members = tx.durable.clocks, tx.durable.members
    more = Counter(push.contributor for push in pushes if push.generation == members[push.contributor].generation)
    slowest = min(known.values(), default=0)
    return {name: known.get(name, slowest) + more[name] for name in names}


def _factors(tx: RunTransaction, held: list[Contribution], every: float) -> tuple[float, ...]:
    """Weigh the pushes: return each one's factor from `merge.weights`. A delta's factor is multiplied by `_share_of_round`.

    In the first round of each fragment, `start.first_share` can reduce the factors of deltas further.
    `every`: the mean number of local steps that a delta covers.
    """
    durable, strategy = tx.durable, tx.strategy()
    assert durable.merged is not None
    round_steps = strategy.every * max(1, len(durable.live_members))
    ages = [max(0, durable.steps_merged - push.seen) // round_steps for push in held]
    factors = merge.weights(strategy.merge, held, ages)
    if strategy.sends != "delta":
        return factors
    share = _share_of_round(tx, held)
    if durable.merged.number < strategy.fragments and strategy.outer.adaptive and not any(push.last for push in held):
        share *= start.first_share(every)
    return tuple(share * factor for factor in factors)


def _close(tx: RunTransaction, view: RoundView, ahead: frozenset[str]) -> None:
    """Close the round. `ahead`: the learners whose pushes stay for a later round."""
    durable, volatile = tx.durable, tx.volatile
    assert durable.spec is not None and durable.merged is not None
    strategy, number = tx.strategy(), durable.merged.number + 1
    held = [push for push in durable.held if push.contributor not in ahead]
    names = list(dict.fromkeys(push.contributor for push in held if tx.is_ready(push.contributor)))
    tokens = sum(push.tokens for push in held)
    after = durable.timeline.after_round(number, durable.tokens_merged + tokens, start.ends_now(tx, tokens))
    if after.ends != durable.ends:  # no push may stay for another phase
        held = list(durable.held)
        tokens = sum(push.tokens for push in held)
    if strategy.merge != "each":
        held.sort(key=lambda push: (push.contributor, push.seq))
    pushes, senders, last = tuple(x.id for x in held), {x.contributor for x in held}, any(x.last for x in held)
    every = strategy.fragments * sum(push.steps for push in held) / len(senders)
    volatile.longest = max(every, 0.95 * volatile.longest)
    target = durable.spec.until_tokens
    final = ledger.all_merged(durable, frozenset(pushes)) or (
        target is not None and durable.tokens_merged + tokens >= target
    )
    moves = durable.spec.moves_codec and strategy.kind == "local"
    unstable = guard.check_momentum(tx, held) or bool(durable.setbacks)
    unstable |= strategy.outer.adaptive and stream_parts.has_finished_part(durable)  # fewer learners have more noise
    unstable |= strategy.outer.adaptive and volatile.longest < start.MOMENTUM_STEPS
    present = max(1, len(durable.live_members))
    halved = 2 * present <= durable.spec.learners
    tx.emit(
        f.RoundClosed(
            version=Version(durable.lineage, number),
            strategy=strategy.name,
            pushes=pushes,
            factors=_factors(tx, held, every),
            contributors=len(senders | _recent_contributors(tx, strategy)),
            live=len(durable.live_members),
            tokens=tokens,
            steps=durable.steps_merged + sum(push.steps for push in held),
            final=final,
            donor=_choose_donor(tx, after, number, names, final),
            evaluator=_choose_evaluator(tx, names, frozenset(pushes), final),
            ends=after.ends,
            averaging=unstable or not every or (final and (last or strategy.outer.adaptive)),
            chance=start.chance_cosine(every, durable.steps_merged / present, volatile.longest, halved),
            seen=tuple(push.seen for push in held) if strategy.kind == "served" else (),
            clocks=_clocks(tx, view.expected, held) if after.ends == durable.ends else {},
            fastest_s=view.step_s,
            codec=link_settings.codec_of_version(push.codec for push in held) if moves else "",
        )
    )
    known = {name: version for name, version in volatile.merged_in.items() if name in durable.members}
    volatile.merged_in = known | dict.fromkeys(senders, Version(durable.lineage, number))
    if not durable.identical:
        live = (push for push in held if push.contributor in volatile.heartbeats)
        if same := same_data.find(volatile.first_pushes, live):
            tx.emit(f.IdenticalUpdates(same))
    volatile.opened_s, volatile.quorum_s, volatile.closed_s = None, None, tx.now_s
    assert durable.merging is not None
    tx.order(recovery.close_round_effect(durable.merging))


def _share_of_round(tx: RunTransaction, pushes: list[Contribution]) -> float:
    """Return (number of the pushes' senders) / (number of learners that take part). The merged change is multiplied by it.

    Without this, learners that push one after the other would each move the model as far as all of them together.
    Besides the senders and the learners that can still push, these take part:
    - learners that have pushed before, but have no units now; at the end of the data, they have only finished earlier;
    - learners that have left or died, if their last work was merged after the newest base of these pushes;
    - learners that still load their version after a roll-back.
    """
    contributors, base = {push.contributor for push in pushes}, max(push.base for push in pushes)
    missed = {name for name, x in tx.volatile.merged_in.items() if x.lineage == base.lineage and x.number > base.number}
    live = {member.name: tx.heartbeats(member.name) for member in tx.durable.live_members}
    idle = {name for name, beats in live.items() if beats.tokens and not beats.suspected(tx.now_s)}
    return len(contributors) / len(contributors | expected_tokens(tx).keys() | idle | missed)


def _recent_contributors(tx: RunTransaction, strategy: Strategy) -> set[str]:
    """If rounds do not collect pushes, return the live learners that sent the newest merged ones; else an empty set."""
    if not isinstance(strategy.barrier, Free | Bounded):
        return set()
    live = [member.name for member in tx.durable.live_members]
    return set(tx.durable.recent_contributors[-2 * len(live) :]) & set(live)


def _choose_donor(tx: RunTransaction, after: Timeline, number: int, names: list[str], final: bool) -> str:
    """Choose the learner that uploads a state file after this round; '' for none.

    Only synchronous rounds need an upload, because there only the learners hold the newest version. An upload is
    due if a snapshot is due, if a new learner waits for a model, or if the phase or the run ends. `number`: the number of
    the version that the round makes. `after`: the timeline after this version. `names`: the learners to choose from.
    """
    volatile = tx.volatile
    if after.at(number).kind != "replicated" or not names:
        return ""
    waiting = tx.learners_without_state()
    due = tx.now_s - volatile.snapshot_s >= max(2.0, 2 * SNAPSHOT_SHARE * volatile.snapshot_cost_s)
    due &= any(push.steps for push in tx.durable.held)  # a round without a counted step lies within an iteration
    if not (waiting or due or final or after.changes_at(number)):
        return ""
    volatile.admitting |= waiting
    volatile.donor = min(names, key=lambda name: not name.startswith(OWN))  # an upload replaces the whole state
    volatile.snapshot_s = tx.now_s
    return volatile.donor


def _choose_evaluator(tx: RunTransaction, names: list[str], pushes: frozenset[PushId], final: bool) -> str:
    """Choose the learner that measures the held-out loss of the next version; '' if no measurement is due.

    Measurements are more frequent just after a loss has become high; see `guard.is_alert`. A measurement also comes sooner
    if the script may end now. That is so after a data epoch, and after the last pushes of a loop without units.
    `names`: the learners to choose from. `pushes`: the pushes of the round that closes.
    `final`: whether the next version is the run's last one. Then a measurement is always due.
    """
    durable, volatile, epoch = tx.durable, tx.volatile, tx.durable.data_epoch - 1
    if not names:
        return ""
    cost_s = volatile.evaluation_cost_s
    pause_s = max(5.0, EVALUATION_SHARE * cost_s / max(1, len(durable.live_members)))
    pause_s = max(pause_s, MEASURED_SHARE * volatile.snapshot_cost_s)
    if guard.is_alert(durable):
        pause_s = URGENT_SHARE * cost_s
    may_end = ledger.epochs_merged(durable, epoch, pushes) and not ledger.epochs_merged(durable, epoch)
    may_end |= any(push.last and push.steps and not push.ended for push in durable.held)
    if may_end and tx.now_s - volatile.end_evaluated_s >= URGENT_SHARE * cost_s:
        volatile.end_evaluated_s = tx.now_s
    elif not final and tx.now_s - volatile.evaluated_s < pause_s:
        return ""
    volatile.evaluated_s = tx.now_s
    return names[0]
