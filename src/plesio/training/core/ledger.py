"""Decides which units to lease next, and which units are free again after a learner, push or version is lost.

Invariant I1: each unit ends exactly once. It ends as done, or as partial if only a part of it was trained. Pure.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from plesio.core.task_states import TaskState
from plesio.records import Contribution, PushId, Span
from plesio.training.core.state import DurableRun, Member, uncommitted_pushes
from plesio.training.core.units import UnitId, UnitRecord, ids_in, to_spans

MAX_COUNT = 1 << 48  # the number of tokens in a push, and the number of steps, must be below this
MAX_SPANS = 1 << 14  # how many spans of units one push may name
MAX_TEXT = 8192  # how many characters the texts of a push's header may have in total; the journal stores them


def next_units(
    state: DurableRun, count: int, until_epoch: int | None = None, group: int = 1, held: int = 0, most: float = math.inf,
    speed: float = 1.0,
) -> tuple[Span, ...]:  # fmt: skip
    """Choose about `count` units that no learner holds: returned units first, then new ones.

    `until_epoch`: the last data epoch from which to choose; None: any. Near the end of the data or of this epoch, a learner
    gets fewer units than it asks for, so that all learners finish together. `speed`: relative to the fastest learner.
    The number is then rounded up, so that these units and the `held` units of the learner make whole groups of `group`.
    But it is never above `most`.
    """
    assert state.dataset is not None
    until = math.inf if until_epoch is None else until_epoch
    count = min(count, math.ceil(_half_share(state, until) * speed) or count)
    count = int(min(most, count + -(held + count) % group))
    ready = [unit.id for unit in state.unit_table.in_state(TaskState.READY) if unit.id[0] <= until]
    chosen = ready[:count]
    epoch, index = state.data_epoch, state.cursor
    while len(chosen) < count and epoch <= until and not _past_end(state, epoch):
        chosen.append((epoch, index))
        index += 1
        if index == state.dataset.units:
            epoch, index = epoch + 1, 0
    return to_spans(chosen)


def even_share(state: DurableRun, name: str, learners: Collection[str], absent: int, until: float, group: int) -> float:
    """Return how many more units `name` may get, so that all synchronous rounds but the last have a step of each learner.

    A learner without units may always get one. `learners`: those that take part, with `name`. `absent`: how many further
    learners will join before the next round. `until`: the last data epoch. `group`: the number of units in one step.
    """
    free = _free(state, until)
    if free == math.inf:
        return free
    loads = dict.fromkeys(learners, 0)  # each learner's units in the open round and in later rounds
    pushed = {push.id for push in state.held}
    for unit in state.unit_table.units.values():
        is_open = unit.state is TaskState.HELD and (unit.owner, unit.generation, unit.last_seq) in pushed
        if unit.owner in loads and unit.id[0] <= until and (is_open or unit.state is TaskState.LEASED):
            loads[unit.owner] += 1
    least = (free + sum(loads.values())) // ((len(loads) + absent) * group) * group
    own = loads.pop(name)
    reserved = absent * least + sum(max(0, least - load) for load in loads.values())
    return max(0, least - own, min(least + group - own, free - reserved))


def epochs_merged(state: DurableRun, until_epoch: int, closing: frozenset[PushId] = frozenset()) -> bool:
    """Return whether all units of the data epochs up to `until_epoch` are merged. `closing`: see `all_merged`."""
    if state.dataset is None or state.data_epoch <= until_epoch:
        return False
    return all(_is_merged(unit, closing) for unit in state.unit_table.units.values() if unit.id[0] <= until_epoch)


def _half_share(state: DurableRun, until: float) -> int:
    """Return (units left up to the end of data epoch `until`) / (2 * live learners), rounded up; 0 for endless data."""
    left = _free(state, until)
    return 0 if left == math.inf else max(1, -(-int(left) // (2 * max(1, len(state.live_members)))))


def _free(state: DurableRun, until: float) -> float:
    """Return how many units up to the end of data epoch `until` are left to lease; infinite for endless data."""
    assert state.dataset is not None
    epochs = min(state.dataset.epochs or math.inf, until + 1)
    new = (epochs - state.data_epoch) * state.dataset.units - state.cursor
    return max(0, new) + sum(unit.id[0] <= until for unit in state.unit_table.in_state(TaskState.READY))


def _past_end(state: DurableRun, epoch: int) -> bool:
    assert state.dataset is not None
    return bool(state.dataset.epochs) and epoch >= state.dataset.epochs


def all_leased(state: DurableRun) -> bool:
    """Return whether no unit of any data epoch is left to lease. False if the data have no end."""
    if state.dataset is None or not _past_end(state, state.data_epoch):
        return False
    return not state.unit_table.in_state(TaskState.READY)


def all_merged(state: DurableRun, closing: frozenset[PushId] = frozenset()) -> bool:
    """Return whether all units are merged. `closing`: the pushes of the round that closes now, which count as merged."""
    return all_leased(state) and all(_is_merged(unit, closing) for unit in state.unit_table.units.values())


def _is_merged(unit: UnitRecord, closing: frozenset[PushId]) -> bool:
    held = unit.state is TaskState.HELD and (unit.owner, unit.generation, unit.last_seq) in closing
    return held or unit.state is TaskState.MERGED


def units_of_ended_member(state: DurableRun, member: Member) -> tuple[tuple[Span, ...], tuple[Span, ...]]:
    """Split the units of a learner that ends now; see `_split`. Its accepted pushes will still be merged."""
    return _split(state.unit_table.leased_to(member.name, member.generation))


def units_of_refused_push(state: DurableRun, push: Contribution) -> tuple[tuple[Span, ...], tuple[Span, ...]]:
    """Split the units that a refused push contains; see `_split`."""
    leased = state.unit_table.leased_to(push.contributor, push.generation)
    return _split([unit for unit in leased if _contains((*push.ended, *push.begun), unit.id)])


def _split(units: list[UnitRecord]) -> tuple[tuple[Span, ...], tuple[Span, ...]]:
    """Return (units to lease again, partial units). A unit is partial if an accepted push contains a part of it."""
    return to_spans(u.id for u in units if not u.begun_seq), to_spans(u.id for u in units if u.begun_seq)


def units_after_roll_back(state: DurableRun) -> tuple[tuple[Span, ...], tuple[Span, ...], tuple[Span, ...]]:
    """Return (units to lease again, units that stay leased to their learner, partial units) for a roll-back.

    A live learner keeps the units of its unmerged deltas, and pushes the deltas again. It cannot push gradients again,
    because their version is lost. A unit is partial if a committed push contains a part of it.
    """
    back = [unit.id for unit in state.unit_table.in_state(TaskState.MERGED)]
    kept: list[UnitId] = []
    deltas = state.strategy_after_roll_back.kind == "local"
    for unit in state.unit_table.in_state(TaskState.HELD):
        member = state.members[unit.owner]
        alive = member.live and member.generation == unit.generation
        (kept if alive and deltas and not unit.incomplete else back).append(unit.id)
    lost = uncommitted_pushes(state)
    units = [state.unit_table.units[unit_id] for unit_id in back]
    partial = {u.id for u in units if u.begun_seq and (u.owner, u.generation, u.begun_seq) not in lost}
    return to_spans(set(back) - partial), to_spans(kept), to_spans(partial)


def lacks_leases(state: DurableRun, push: Contribution) -> bool:
    """Return whether the push names units that are not leased to its sender, or ends a unit twice."""
    leased = {unit.id for unit in state.unit_table.leased_to(push.contributor, push.generation)}
    named = (*push.ended, *push.begun)
    if sum(max(0, span.stop - span.start) for span in named) > 2 * len(leased):
        return True  # decided without `ids_in`, because a faulty span can contain billions of units
    ended = list(ids_in(push.ended))
    return len(set(ended)) < len(ended) or not set(ids_in(named)) <= leased


def lacks_parts(state: DurableRun, push: Contribution) -> bool:
    """Return whether the push continues a unit whose earlier part was refused.

    This happens if the unit is leased to the same learner again before the learner hears of the refusal.
    """
    leased = state.unit_table.leased_to(push.contributor, push.generation)
    return any(not unit.begun_seq and _contains(push.continued, unit.id) for unit in leased)


def _contains(spans: tuple[Span, ...], unit: UnitId) -> bool:
    return any(span.epoch == unit[0] and span.start <= unit[1] < span.stop for span in spans)


def malformed(push: Contribution) -> str:
    """Return what is wrong with a push's header, or '' if it is valid."""
    spans = (*push.ended, *push.begun)
    if len(push.bases) != 1 or push.base.number < 0:
        return "it has no valid base version"
    if push.seq < 1:
        return "its number is not positive"
    if not all(0 <= count < MAX_COUNT for count in (push.tokens, push.steps, push.weight, push.seen)):
        return "its count of tokens or steps is out of range"
    if not (math.isfinite(push.step_s) and push.step_s >= 0.0):
        return "its time per step must be a finite number of seconds, at least 0"
    if not 0.0 <= push.momentum <= 1.0:
        return "its momentum must be between 0 and 1"
    if max(len(spans), len(push.continued)) > MAX_SPANS or any(x.epoch < 0 or not 0 <= x.start < x.stop for x in spans):
        return "its spans of units are not valid"
    if len(push.run) + len(push.codec) + len(push.digest) > MAX_TEXT or push.size_bytes < 0:
        return "its header is too long, or states a negative size"
    return ""
