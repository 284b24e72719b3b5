"""Decides which learner reads which part of a stream. Pure.

A stream has one part for each of `RunSpec.learners`. A process keeps its part, because it cannot read backwards. When the
process has ended, a new learner can take the part, and continues at the part's position.
"""

from __future__ import annotations

import re

from plesio.records import NO_PART, DataPosition
from plesio.training.core import recovery
from plesio.training.core.names import OWN
from plesio.training.core.positions import StreamPart
from plesio.training.core.state import DurableRun
from plesio.training.core.transaction import RunState, RunTransaction

SKIPPED = 0.01  # a script itself may skip this share of its steps, for example after an overflow


def has_stream(durable: DurableRun) -> bool:
    """Return whether the run's script trains only on data that the coordinator does not deal."""
    return any(part.steps for part in durable.parts.values())


def _uses_parts(durable: DurableRun) -> bool:
    """Return whether the parts divide the run's data. A script without a loader can divide it by `run.index`."""
    assert durable.spec is not None
    return has_stream(durable) or bool(durable.spec.expected_guests and durable.parts and durable.dataset is None)


def live_holder(durable: DurableRun, number: int) -> str:
    """Return the live learner that has this part, or ''."""
    member = durable.members.get(durable.parts.get(number, StreamPart()).holder)
    return member.name if member is not None and member.live else ""


def has_finished_part(durable: DurableRun) -> bool:
    """Return whether a learner's script has ended, so that the other learners only take their remaining steps."""
    return any(part.done and not live_holder(durable, number) for number, part in durable.parts.items())


def choose(tx: RunTransaction, name: str, is_new_process: bool) -> int | None:
    """Return the part for a learner that joins; None if there is none. Take it from a lost learner if necessary."""
    durable = tx.durable
    assert durable.spec is not None
    if (former := durable.part_of(name)) != NO_PART:
        return former
    if (own := _own_part(durable, name)) is not None and own not in durable.parts:
        return own
    if not is_new_process:
        return None
    # The run's own learners always come back, unless a standby replaces their machine.
    numbers = list(range(durable.spec.started_learners, durable.spec.learners))
    numbers += durable.parts if tx.volatile.standbys and (durable.spec.expected_guests or name.startswith(OWN)) else ()
    free = {number: durable.parts.get(number, StreamPart()) for number in numbers if not live_holder(durable, number)}
    best = min(free, key=lambda number: (free[number].done, free[number].steps), default=None)
    if (best is not None and not free[best].done) or not _uses_parts(durable):
        return best
    lost = _take_from_lost(tx, [number for number in numbers if number not in free])
    return best if lost is None else lost


def _take_from_lost(tx: RunTransaction, numbers: list[int]) -> int | None:
    """End the holder of these parts that has been unreachable for longest, and return its part; None if all answer."""
    holders = [tx.durable.parts[number].holder for number in numbers]
    for name in sorted(holders, key=lambda name: tx.heartbeats(name).last_s):
        beats = tx.heartbeats(name)  # a hung learner is suspected, too
        may_save = name == tx.durable.first and name in tx.volatile.hung
        if not may_save and (not beats.connected or beats.suspected(tx.now_s)):
            recovery.end_member(tx, tx.durable.members[name], "silent")
            return tx.durable.part_of(name)
    return None


def for_welcome(durable: DurableRun, name: str) -> tuple[DataPosition, DataPosition, int]:
    """Return (where a learner continues in its data, where it continues after a roll-back, its part)."""
    assert durable.spec is not None
    number, members = durable.part_of(name), durable.members
    newest, committed = members[name].positions.for_welcome(member.positions for member in members.values())
    if number == NO_PART:
        return newest, committed, number
    if has_stream(durable):  # a part without a position begins at 0, because no other learner trains its records
        start = DataPosition(0, newest.batches, newest.idle)
        newest, committed = (start if durable.spec.expected_guests or x.steps is None else x for x in (newest, committed))
    part = durable.parts[number]
    return part.newest or newest, part.committed or committed, number


def unfinished(durable: DurableRun) -> tuple[tuple[str, bool, int], ...]:
    """Return (last holder or '', whether the holder is live, steps) for each part that is not done or has a live holder.

    Return () unless the run expects other machines and divides its data into parts.
    """
    if durable.spec is None or not durable.spec.expected_guests or not _uses_parts(durable):
        return ()
    parts = ((durable.parts.get(x, StreamPart()), bool(live_holder(durable, x))) for x in range(durable.spec.learners))
    return tuple((part.holder, live, part.steps) for part, live in parts if live or not part.done)


def any_behind(part_steps: dict[int, int], numbers: list[int]) -> bool:
    """Return whether one of these parts has fewer steps than another part. Complete parts can differ by one step."""
    return any(part_steps.get(number, 0) + 1 < max(part_steps.values(), default=0) for number in numbers)


def lost_steps(state: RunState) -> int:
    """Return how many steps on a stream are missing in a finished run. A running script cannot read lost records again."""
    durable, final = state.durable, state.volatile.final_steps
    read = sum(max(part.steps, final.get(number, 0)) for number, part in durable.parts.items())
    read -= sum(part.newest.padding for part in durable.parts.values() if part.newest and part.steps)
    return max(0, read - durable.steps_merged - sum(push.steps for push in durable.held)) if durable.finished else 0


def unequal_steps(state: RunState) -> tuple[int, ...]:
    """Return the steps of each part of a finished run, if a restart has probably made them differ. Otherwise return ().

    plesio must guess where some loops continue. This check finds a wrong guess that has added or dropped many steps.
    """
    durable, final = state.durable, state.volatile.final_steps
    ends = {n: x.newest for n, x in sorted(durable.parts.items()) if x.done and x.newest and x.newest.slack is not None}
    if not (durable.finished and ends and any(member.joined for member in durable.members.values())):
        return ()
    steps = tuple(max(end.steps or 0, final.get(number, 0)) for number, end in ends.items())
    slack = max(SKIPPED * max(steps), *(end.slack or 0 for end in ends.values()))
    return steps if max(steps) - min(steps) > slack else ()


def _own_part(durable: DurableRun, name: str) -> int | None:
    assert durable.spec is not None
    found = re.fullmatch(r"learner-(\d+)" if durable.spec.own_learners else r"(?:learner|pool)-(\d+)", name)
    return int(found[1]) if found and int(found[1]) < durable.spec.started_learners else None
