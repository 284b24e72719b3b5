"""How a client that closes waits for the pool's last confirmations."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Protocol

from plesio.errors import PlesioError
from plesio.pool.client import forks
from plesio.pool.client.consumer import MessageConsumer
from plesio.pool.client.error_texts import CLOSES_LATER
from plesio.pool.client.lock_calls import LockRequests
from plesio.pool.client.map_results import cancel_abandoned
from plesio.pool.client.notices import note_full_queue, note_lost, say
from plesio.pool.client.requests import COMMANDS, OpenRequests
from plesio.pool.client.submitter import TaskSubmitter

CLOSE_S = 5.0  # how long `close` waits for the pool to confirm submitted tasks, acks and released locks


class ClosingLink(Protocol):
    """PoolConnection describes these attributes and methods."""

    submitter: TaskSubmitter
    consumer: MessageConsumer
    locks: LockRequests
    requests: OpenRequests
    error: PlesioError | None
    closer: threading.Thread | None
    block_has_failed: bool

    def close(self, keep_results: bool) -> None: ...
    def wait_until(self, condition: Callable[[], bool], timeout: float | None) -> bool: ...


def close_after_handler(link: ClosingLink, keep_results: bool) -> None:
    """Close the client in a new thread, because a signal handler or `__del__` has interrupted one of the client's calls.

    The thread waits until that call releases its locks. Python waits for the thread before it exits.
    """
    if link.closer is None:
        link.closer = threading.Thread(target=link.close, args=(keep_results,), name="plesio-close", daemon=False)
        link.closer.start()
        if link.submitter.submissions.unconfirmed:
            say(CLOSES_LATER)


def wait_settled(link: ClosingLink) -> None:
    """Wait until the pool has confirmed all commands, acks and released locks. Give up after CLOSE_S."""
    with contextlib.suppress(PlesioError):
        link.wait_until(lambda: _is_settled(link), CLOSE_S)


def _is_settled(link: ClosingLink) -> bool:
    return not (link.consumer.messages.settling() or link.locks.unsettled() or link.requests.unconfirmed())


def _is_in_a_hurry(link: ClosingLink) -> bool:
    """Return whether the program has failed, or a signal handler has closed the client."""
    return link.block_has_failed or link.closer is not None or forks.program_has_failed()


def wait_confirmed(link: ClosingLink) -> None:
    """Wait until the pool has confirmed all submitted tasks, commands, acks and released locks.

    Give up after CLOSE_S, unless the pool keeps answering that a queue is full, and the program is not in a hurry.
    """
    cancel_abandoned(link.submitter)
    submissions, said = link.submitter.submissions, False

    def confirmed() -> bool:
        return not submissions.unconfirmed and _is_settled(link)

    try:
        with contextlib.suppress(PlesioError):
            seen = submissions.postponements
            while not link.wait_until(confirmed, CLOSE_S) and not _is_in_a_hurry(link):
                if seen == (seen := submissions.postponements) and not submissions.has_postponed:
                    break
                if not said:
                    said = True
                    note_full_queue(submissions.unconfirmed)
    finally:
        note_lost(COMMANDS if link.requests.unconfirmed() else "", submissions.unconfirmed, link.error)
