"""Chooses how a slot reads and writes large values, and ends a slot that cannot transfer them."""

from __future__ import annotations

import time
from typing import Protocol

from plesio.pool.segments import shares_in
from plesio.pool.transfers.remote import RemoteShares
from plesio.pool.transfers.repeated import RepeatedValues
from plesio.pool.worker.settings import SlotSettings
from plesio.pool.worker.status import SlotStatus
from plesio.values import SegmentStore
from plesio.wire.blocking import BlockingChannel
from plesio.wire.tls import Tls

UNREACHABLE_S = 60.0  # a transfer tries to connect for at least this long


class TransferringSlot(Protocol):
    """What `shares_of` needs of a WorkerSlot."""

    settings: SlotSettings
    status: SlotStatus
    tls: Tls | None
    channel: BlockingChannel | None
    leaving: bool


def shares_of(slot: TransferringSlot) -> SegmentStore:
    """Return the slot's store for large values.

    Large values need new connections. If a firewall blocks only these, the pool would wait for the task for ever.
    So the slot retries for as long as the task has run, and for at least UNREACHABLE_S.
    Then it leaves the pool: the result is lost, and its tasks run elsewhere.
    """

    def on_unreachable(since_s: float) -> None:
        worked_s = since_s - (slot.status.taken_s() or since_s)
        if time.monotonic() - since_s > max(UNREACHABLE_S, worked_s) and slot.channel and slot.channel.is_connected():
            slot.leaving = True

    if slot.settings.pool:
        return shares_in(slot.settings.pool)
    return RepeatedValues(RemoteShares(slot.settings, "slot", slot.tls, lambda: slot.leaving, on_unreachable))
