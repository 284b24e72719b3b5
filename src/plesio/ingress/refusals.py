"""Finds the messages whose reply or copy the broker refuses. Pure.

The broker refuses a publication by closing the channel, and does not say which publication it means. It then delivers all
unacked messages again. So the ingress counts, for each message, the closures at which its publication was unconfirmed.
"""

from __future__ import annotations

from collections.abc import Iterable

from plesio.ingress.route import AmqpMessage

# After this many closures, a message is published alone, fails with a bare copy, or is rejected without a copy.
ALONE, BARE, REJECTED = 1, 2, 3
UNRELATED = (320, 403, 404)  # AMQP's codes for a shutdown, a missing permission and a missing queue
PRECONDITION_FAILED = 406
KEPT = 70_000  # more than any window; another ingress may get a counted message, so old counts must be deleted


class BrokerRefusals:
    """Outlasts the connections to the broker. Owned by the thread that consumes."""

    def __init__(self) -> None:
        self._counts: dict[bytes, tuple[int, str]] = {}  # fingerprint -> (closures, the last one's reason); oldest first

    def add(self, unconfirmed: Iterable[AmqpMessage], code: int, text: str) -> None:
        """Count a closure by the broker. Only PRECONDITION_FAILED leads to a rejection; brokers have faults, too."""
        if code in UNRELATED:
            return
        for fingerprint in {message.fingerprint() for message in unconfirmed}:
            count = self._counts.pop(fingerprint, (0, ""))[0] + 1
            self._counts[fingerprint] = count if code == PRECONDITION_FAILED else min(count, BARE), f"{code} {text}"
            if len(self._counts) > KEPT:
                del self._counts[next(iter(self._counts))]

    def of(self, message: AmqpMessage) -> tuple[int, str]:
        """Return how many closures count against a message, and the broker's reason for the last one."""
        return self._counts.get(message.fingerprint(), (0, "")) if self._counts else (0, "")

    def forget(self, message: AmqpMessage) -> None:
        if self._counts:
            self._counts.pop(message.fingerprint(), None)
