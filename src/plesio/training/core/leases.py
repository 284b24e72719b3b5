"""Answers the learners' requests for units. The first request declares the run's data set. Pure."""

from __future__ import annotations

import math

import msgspec

from plesio.core.task_states import TaskState
from plesio.records import Span, Version
from plesio.training.core import commits, hangs, ledger, rounds
from plesio.training.core import effects as e
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.transaction import RunTransaction
from plesio.training.core.units import SLOW_SPEED

MAX_UNITS_PER_REQUEST = 1024
SLOWEST = 1e-6  # a lower speed could round a learner's share to 0


def on_request(tx: RunTransaction, stimulus: s.AskUnits) -> None:
    """Check a request, and keep it for `grant_waiting`."""
    member = tx.live_member(stimulus.name, stimulus.generation)
    if member is None:
        return
    durable, dataset = tx.durable, stimulus.dataset
    if dataset.n_samples < 1 or dataset.unit_size < 1 or dataset.epochs < 0:
        tx.refuse_join(member.name, member.incarnation, f"it asks for units of an invalid dataset: {dataset}")
        return
    if dataset.units * max(dataset.epochs, 1) >= 2**63:  # the protocol's numbers have 64 bits
        reason = f"plesio cannot count {dataset.epochs} epochs of {dataset.units} units; choose fewer epochs or larger units"
        tx.refuse_join(member.name, member.incarnation, reason)
        return
    if durable.dataset is None and commits.own_learners_decide(tx) and not member.name.startswith("learner-"):
        tx.volatile.early_requests[member.name] = stimulus
        return
    if durable.dataset is None:
        tx.emit(f.DatasetDeclared(dataset))
    elif msgspec.structs.replace(dataset, seed=durable.dataset.seed, check=durable.dataset.check) != durable.dataset:
        reason = (
            f"learner {member.name!r} asks for {dataset.n_samples} samples in units of {dataset.unit_size}, "
            f"but this run uses {durable.dataset.n_samples} in units of {durable.dataset.unit_size}; "
            "give every learner the same run.units(...), or a DataLoader that has the same length in its first loop"
        )
        tx.refuse_join(member.name, member.incarnation, reason)
        return
    assert durable.dataset is not None
    if dataset.check and durable.dataset.check not in (0, dataset.check) and member.name not in durable.other_samples:
        tx.emit(f.OtherSamples((*durable.other_samples, member.name)))
    tx.volatile.capped |= stimulus.capped
    if stimulus.request == member.request:
        seed = durable.dataset.seed
        tx.order(e.GrantUnits(member.name, member.generation, member.request, member.granted, seed=seed))
    elif stimulus.request > member.request:
        count, group = (min(max(1, number), MAX_UNITS_PER_REQUEST) for number in (stimulus.count, stimulus.group))
        stimulus = msgspec.structs.replace(stimulus, count=count, group=group)
        tx.volatile.unit_requests[member.name] = stimulus
        tx.volatile.denied_requests.pop(member.name, None)


def grant_waiting(tx: RunTransaction) -> None:
    """Lease units to the learners that wait for units. If none is free, take units back from silent or hung learners."""
    early = tx.volatile.early_requests
    while early and (tx.durable.dataset is not None or not commits.own_learners_decide(tx)):
        on_request(tx, early.pop(next(iter(early))))
    waiting, denied = tx.volatile.unit_requests, tx.volatile.denied_requests
    for name, asked in list(waiting.items()):
        if commits.why_over(tx):
            return
        if hangs.waits_for_first(tx, asked):
            continue
        spans = _choose(tx, asked)
        if not spans:
            hangs.take_units_back(tx)
            spans = _choose(tx, asked)
        if name not in waiting:
            continue  # `take_units_back` has ended this learner's generation, too
        over = _contains_all(tx, asked)
        if spans:
            del waiting[name]
            tx.emit(f.UnitsLeased(name, asked.generation, spans, asked.request))
        elif over is not None:
            del waiting[name]
        elif denied.get(name) == (asked.generation, asked.request):
            continue  # the learner knows already that no unit is free
        else:
            denied[name] = (asked.generation, asked.request)
        dataset = tx.durable.dataset
        assert dataset is not None
        dealt = tx.durable.data_epoch * dataset.units + tx.durable.cursor
        pushed = dealt - sum(x.state in (TaskState.READY, TaskState.LEASED) for x in tx.durable.unit_table.units.values())
        progress = dealt, tx.volatile.capped, pushed
        tx.order(e.GrantUnits(name, asked.generation, asked.request, spans, over, dataset.seed, *progress))


def _choose(tx: RunTransaction, asked: s.AskUnits) -> tuple[Span, ...]:
    held = len(tx.durable.unit_table.leased_to(asked.name, asked.generation)) if asked.group > 1 else 0
    most, speed = _most_units(tx, asked), _speed(tx, asked.name)
    return ledger.next_units(tx.durable, asked.count, asked.until_epoch, asked.group, held, most, speed)


def _speed(tx: RunTransaction, name: str) -> float:
    """Return the learner's speed divided by the highest speed. Return 1 from SLOW_SPEED on, and in synchronous rounds."""
    durable, own_s = tx.durable, tx.heartbeats(name).step_s
    if not own_s or durable.timeline.schedule.phases[len(durable.ends)].strategy.kind == "replicated":
        return 1.0
    speed = min(tx.heartbeats(x.name).step_s or own_s for x in durable.live_members) / own_s
    return max(SLOWEST, speed) if speed < SLOW_SPEED else 1.0


def _most_units(tx: RunTransaction, asked: s.AskUnits) -> float:
    """Return how many more units a learner may get. With `sync`, a unit above its share would need a round of its own."""
    durable = tx.durable
    assert durable.spec is not None
    phase = durable.timeline.schedule.phases[len(durable.ends)]
    if phase.strategy.kind != "replicated" or phase.may_end_early:
        return math.inf
    learners = {*tx.ready_learners(), asked.name} - (tx.volatile.leaving.keys() - {asked.name})
    absent = max(0, durable.spec.learners - len(learners)) if rounds.gathers(tx) else 0
    until = math.inf if asked.until_epoch is None else asked.until_epoch
    return ledger.even_share(durable, asked.name, learners, absent, until, asked.group)


def _contains_all(tx: RunTransaction, asked: s.AskUnits) -> Version | None:
    """Return the newest version if all units up to the end of data epoch `asked.until_epoch` are merged; else None."""
    if asked.until_epoch is None or not ledger.epochs_merged(tx.durable, asked.until_epoch):
        return None
    return tx.durable.merging.version if tx.durable.merging is not None else tx.durable.merged
