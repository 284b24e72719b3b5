"""Large values that a task downloads only if its worker does not have them yet.

`Client.put` differs: it waits for a free slot, and a worker on another machine downloads the value for every task.
"""

from __future__ import annotations

import contextlib
from typing import Any

from plesio.pool.client.client import Client
from plesio.pool.client.future import Future
from plesio.pool.core.options import Recipe
from plesio.pool.core.retention import RETENTION_S
from plesio.pool.segments import shares_in
from plesio.pool.transfers.remote import RemoteShares
from plesio.pool.worker import context
from plesio.values import decode_call, encode_call


def store(client: Client, value: Any) -> tuple[bytes, Future]:
    """Copy a value to the pool. Return a handle for `fetch`, and a delayed task that has the value as its argument.

    The pool deletes the value when that task is cancelled, or after a day. The handle of a small value contains the value.
    """
    submitter = client._submitter
    handle, _ = encode_call((value,), {}, submitter.shares)
    return handle, submitter.submit(Recipe("plesio.pool.noop:noop"), handle, delay_s=RETENTION_S)


def fetch(handle: bytes) -> Any:
    """In a task, return a stored value. Raises SegmentGone if the pool has deleted it."""
    slot = context.slot()
    with contextlib.closing(RemoteShares(slot, "slot", context.tls(), lambda: False)) as remote:
        (value,), _ = decode_call(handle, shares_in(slot.pool) if slot.pool else remote)
    return value
