"""Tracks one client's requests for locks, counters, events and barriers, and the locks that the client holds. Pure.

The caller sends the requests that the methods return. After a reconnection the client repeats all unanswered requests
in their original order. Every request has a number, by which the pool recognizes a repeated request.
"""

from __future__ import annotations

from numbers import Integral
from typing import Any

from plesio.pool.core.effects import LOST, WRONG, GrantLock, RejectRequest, SendReply
from plesio.pool.core.lock_table import LEASE_S
from plesio.pool.core.options import check_type
from plesio.pool.core.stimuli import AccessValue, AckReplies, Acquire, Release, RenewLeases

REPLIES_PER_ACK = 100  # after this many replies, the client acknowledges them all with one message
LockRequest = Acquire | Release | AccessValue
Outcome = GrantLock | SendReply | RejectRequest


class ClientLocks:
    """One client's requests for locks, counters, events and barriers, and the locks that it holds."""

    def __init__(self, session: str) -> None:
        self.session = session
        self._newest = 0  # number of the newest request
        self._unanswered: dict[int, LockRequest] = {}  # by request number
        self._outcomes: dict[int, Outcome] = {}  # by request number: outcomes that no caller has taken yet
        self._awaited: set[int] = set()  # numbers of the requests whose callers still wait for the outcome
        self._held: set[int] = set()  # numbers of the requests whose locks the client holds
        self._unacknowledged = 0  # how many replies arrived after the last acknowledgement
        self._renewed_s = 0.0  # when the client last renewed the lease of its locks

    def acquire(
        self, kind: str, name: str, owner: str, shared: bool, limit: int, wait: bool,
        task: tuple[int, bool, str] = (0, False, ""),
    ) -> Acquire:  # fmt: skip
        """Create a request to take a lock, or to wait for an event or a barrier. `task`: the last fields of `Acquire`."""
        check_type(str, name=name)
        check_type(int, n=limit)
        return self._await(Acquire(self.session, self._number(), kind, name, owner, shared, limit, wait, *task))

    def release(self, request: int) -> Release:
        """Create a request that releases a lock, or ends the wait for it. `request`: the number of the `Acquire` request."""
        return self._await(Release(self.session, self._number(), request))

    def access(
        self, kind: str, name: str, action: str, amount: int = 0, expected: int | None = None, fence: int = 0
    ) -> AccessValue:
        """Create a request that reads or changes a counter or an event. Parameters: see `AccessValue`."""
        check_type(str, name=name)
        amount, expected = _plain(amount), _plain(expected)
        check_type(int, amount=amount, expected=0 if expected is None else expected)
        return self._await(AccessValue(self.session, self._number(), kind, name, action, amount, expected, fence))

    def _number(self) -> int:
        self._newest += 1
        return self._newest

    def _await[R: (Acquire, Release, AccessValue)](self, request: R) -> R:
        self._awaited.add(request.number)
        self._unanswered[request.number] = request  # last, so that Ctrl-C leaves no request that its caller does not know
        return request

    def arrived(self, number: int) -> bool:
        """Has the outcome of this request arrived?"""
        return number in self._outcomes

    def take(self, number: int) -> Outcome:
        """Remove and return the outcome of a request. Call this only after the outcome has arrived."""
        self._awaited.discard(number)
        return self._outcomes.pop(number)

    def give_up(self, number: int) -> Release | None:
        """Ignore a request's outcome. If the request may have got a lock, or may still wait, return a `Release` for it."""
        self._awaited.discard(number)
        outcome = self._outcomes.pop(number, None)
        waits = isinstance(self._unanswered.get(number), Acquire)
        if waits:
            del self._unanswered[number]
        return self._release_unawaited(number) if waits or isinstance(outcome, GrantLock) else None

    def abandon(self, number: int) -> Release:
        """Give up the `Acquire` with this number, and always return a `Release` for it. The pool ignores a needless one."""
        self.give_up(number)
        begun = (x for x in self._unanswered.values() if isinstance(x, Release) and x.request == number)
        return next(begun, None) or self._release_unawaited(number)

    def withdraw(self, number: int, reason: str) -> Release | None:
        """End a wait that has no outcome yet. Its caller gets the error text `reason`. Return the request for the pool."""
        if number not in self._awaited or self.arrived(number):
            return None
        release = self.give_up(number)
        self._outcomes[number] = RejectRequest(self.session, number, WRONG, reason)
        return release

    def receive(self, outcome: Outcome) -> Release | None:
        """Store an outcome for its caller. If it grants a lock that no caller awaits, return a `Release` for the lock."""
        number, request = outcome.number, self._unanswered.pop(outcome.number, None)
        if isinstance(outcome, GrantLock):
            if number in self._held:
                return None
            if number not in self._awaited:
                return self._release_unawaited(number)
            self._held.add(number)
        elif isinstance(request, Release):
            self._held.discard(request.request)
            self._unanswered.pop(request.request, None)
        if number in self._awaited:
            self._outcomes[number] = outcome
        self._unacknowledged += request is not None
        return None

    def _release_unawaited(self, number: int) -> Release:
        release = Release(self.session, self._number(), number)
        self._unanswered[release.number] = release
        return release

    def expire(self) -> list[Acquire]:
        """Forget the held locks, because their lease has expired. Return the unanswered requests, to be sent again."""
        self._held.clear()
        return self._waits()

    def _waits(self) -> list[Acquire]:
        return [request for request in self._unanswered.values() if isinstance(request, Acquire)]

    def due(self, now_s: float) -> list[RenewLeases | AckReplies]:
        """Return the messages that are due now: an acknowledgement of replies, a renewal of the lease, both or neither."""
        due: list[RenewLeases | AckReplies] = []
        if self._unacknowledged >= REPLIES_PER_ACK:
            due.append(self._acknowledge())
        if (self._held or self._waits()) and now_s - self._renewed_s >= LEASE_S / 4:
            self._renewed_s = now_s
            due.append(RenewLeases(self.session))
        return due

    def _acknowledge(self) -> AckReplies:
        self._unacknowledged = 0
        return AckReplies(self.session, self._newest, tuple(self._unanswered))

    def release_all(self, among: set[int] | None = None) -> list[Release]:
        """Create a release request for each lock that the client holds, except locks that it is already releasing.

        `among`: release only the locks of the requests with these numbers.
        """
        held = self._held if among is None else self._held & among
        releasing = {release.request for release in self._unanswered.values() if isinstance(release, Release)}
        return [self._release_unawaited(number) for number in sorted(held - releasing)]

    def is_releasing(self) -> bool:
        """Does the client still wait for the reply to a release request?"""
        return any(isinstance(request, Release) for request in self._unanswered.values())

    def resend(self) -> list[AckReplies | LockRequest]:
        """Return the messages to send after a reconnection: an acknowledgement of replies, then all unanswered requests."""
        return [self._acknowledge(), *self._unanswered.values()] if self._newest else []

    def is_between_calls(self) -> bool:
        """Has the client made requests before, while no caller waits for the pool now?"""
        return self._newest > 0 and self._awaited.issubset(self._outcomes)

    def forget(self, reason: str) -> None:
        """Forget all requests and locks, because the pool will not answer. Waiting callers get the error text `reason`."""
        for number in self._awaited.difference(self._outcomes):
            self._outcomes[number] = RejectRequest(self.session, number, LOST, reason)
        self._unanswered.clear()
        self._held.clear()


def _plain(value: Any) -> Any:
    """Convert an integer of NumPy to an int. Return other values as they are."""
    return int(value) if isinstance(value, Integral) and not isinstance(value, int) else value
