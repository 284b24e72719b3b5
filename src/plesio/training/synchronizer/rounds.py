"""Carries out the order CloseRound: collects the regions' sums, merges the pushes, and sends the new version."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from plesio.errors import CodecError
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.names import OWN
from plesio.training.core.versions import HeldPush, VersionMade, Versions
from plesio.training.regions import sums
from plesio.training.regions.messages import StoredVersion
from plesio.training.regions.root import Regions, Stored
from plesio.training.synchronizer.outer_state import OuterState, largest_in, mean_step
from plesio.training.synchronizer.outer_step import Terms
from plesio.training.synchronizer.snapshots import digest
from plesio.training.synchronizer.subscribers import Subscribers
from plesio.training.tensors.flat import Range
from plesio.training.tensors.updates import Update
from plesio.wire import calls

InThread = Callable[..., Awaitable[Any]]  # calls a function on the synchronizer's tensor thread


async def regional_sums(
    order: e.CloseRound, held: Sequence[HeldPush], regions: Regions, outer: OuterState
) -> dict[Range, Terms]:
    """Return the sums of the pushes that regional synchronizers have. Raises WireError or CodecError if one fails."""
    versions, by_range = regions.versions, dict[Range, list[Stored]]()
    for (push, data), factor in zip(held, order.factors, strict=True):
        for span in set(data.stored.ranges) if data.stored is not None else ():
            by_range.setdefault(span, []).append((data.stored, push.digest, factor))
    assert versions.spec is not None
    kind, codec = versions.strategy_of(order.version.number).kind, sums.codec_like(order.codec or versions.spec.downlink)

    async def one(span: Range) -> tuple[Range, Terms]:
        share, stream = sum(factor for *_, factor in by_range[span]), f"{order.version.lineage}.{kind}"
        limit = min(outer.guests.of_update(kind), outer.limit(kind)) * max(1.0, share)  # a push's header can be false
        packet = sums.encode(await regions.sum(order.version, span, by_range[span], codec, stream, limit), "none")
        if reason := outer.excess(largest_in(Update({span: packet})) / max(1.0, share), kind):
            raise CodecError(reason)
        return span, Terms([packet], [1.0], [""], share)

    return dict(await calls.in_window(one, by_range))


async def merge(
    order: e.CloseRound, held: Sequence[HeldPush], regional: dict[Range, Terms], versions: Versions, outer: OuterState,
    in_thread: InThread,
) -> tuple[VersionMade, bytes, s.Merged]:  # fmt: skip
    """Make the next version. Returns its header, its payload, and the report. Raises CodecError if it is not finite."""
    began_s, strategy = time.monotonic(), versions.strategy_of(order.version.number)
    updates, rules = [push.data.update for push in held], [push.data.rule for push in held]
    kind, payload = await in_thread(outer.merge, order, updates, rules, strategy, regional)
    buffers = outer.merge_buffers(order.factors, [push.data.buffers for push in held])
    step = mean_step(order, rules) if strategy.kind == "replicated" else b""
    made, merged = versions.finish_round(order, kind, payload, buffers, time.monotonic() - began_s, step)
    return made, payload, merged


def blame(order: e.CloseRound, error: Exception) -> list[s.PushTooLarge]:
    """Return a report about each guest in a round that could not be merged. A guest's push must not end the run.

    If the round has only pushes of the run's own learners, raise the CodecError that ends the run.
    """
    if guests := dict.fromkeys(push[:2] for push in order.pushes if not push[0].startswith(OWN)):
        return [s.PushTooLarge(*guest, f"its round could not be merged: {error}") for guest in guests]
    names = ", ".join(dict.fromkeys(name for name, *_ in order.pushes))
    advice = "the snapshots are intact; lower the learning rate, then continue with `plesio resume`"
    raise CodecError(f"the pushes of {names} were refused: {error}; {advice}") from error


async def publish(
    made: VersionMade, payload: bytes, subscribers: Subscribers, regions: Regions, in_thread: InThread
) -> dict[str, StoredVersion]:
    """Let the regional synchronizers pass a version on. Return what their learners get instead of its payload."""
    strategy = regions.versions.strategy_of(made.version.number)
    if not regions.sites or strategy.kind == "served" or made.final:  # a region's command ends with the run
        return {}
    code, fragment = await in_thread(digest, payload), (made.version.number - 1) % strategy.fragments
    reached = {name: [x for x in own.reached if x in regions.sites] for name, own in subscribers.connected.items()}
    owners = {learner: names[fragment % len(names)] for learner, names in reached.items() if names}
    stored = regions.publish(code, payload, set(owners.values()))
    return {learner: stored[name] for learner, name in owners.items()}
