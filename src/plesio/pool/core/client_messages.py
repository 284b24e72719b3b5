"""Tracks one client's requests for messages of queues, and the messages that the client has not settled. Pure.

To settle a message means to acknowledge it, or to let the pool requeue it. The caller sends the requests and
settlements that the methods return. After a reconnection the client repeats the unanswered requests and settlements.

An ack is deferred until the pool has answered all that the client has submitted since the message arrived. Otherwise a
program that dies while a queue is full would lose the work that it has passed on.
"""

from __future__ import annotations

import bisect
from collections.abc import Container, Iterable, Sequence

from msgspec.structs import replace

from plesio.pool.core.effects import ConfirmSettled, DeliverMessages
from plesio.pool.core.options import check_type
from plesio.pool.core.stimuli import SettleMessages, TakeMessages


class ClientMessages:
    """One client's requests for messages, and the messages that it has received and not settled."""

    def __init__(self, session: str) -> None:
        self.session = session
        self.first_term = 0  # of the journal from which messages come now; see WelcomeClient
        self._newest = 0  # number of the newest request or settlement
        self._requests: dict[int, TakeMessages] = {}  # by request number
        self._deliveries: dict[int, DeliverMessages] = {}  # by request number: messages that no caller has taken yet
        self._unsettled: dict[int, int] = {}  # id of a message without a confirmed settlement -> `_submitted` at its arrival
        self._settling: dict[int, SettleMessages] = {}  # by number: settlements that the pool has not confirmed
        self.requeued: dict[int, tuple[int, ...]] = {}  # by number of a settlement: see ConfirmSettled
        self._submitted = 0  # the position of the newest submission that `add_submission` has recorded
        self.submissions: dict[int, tuple[int, int]] = {}  # id of an unanswered submission -> its sender and position
        self._positions: list[int] = []  # the positions of these submissions, in order
        self.deferred: dict[int, range] = {}  # number of an unsent ack -> the positions of the submissions that it needs
        self._waiting_for: dict[int, list[int]] = {}  # these numbers, by the newest unanswered position that they need
        self._hold_s: dict[str, float] = {}  # by queue, for each queue from which the client may still have messages

    @property
    def has_unsettled(self) -> bool:
        """Whether the client has a message. If it has none, the caller need not record submissions."""
        return bool(self._unsettled)

    @property
    def is_requesting(self) -> bool:
        """Whether a request for messages is open."""
        return bool(self._requests)

    def begin(self, first_term: int) -> None:
        """Call this at each connection. If the pool has a new journal, forget the messages of the former one."""
        if first_term != self.first_term:
            self.first_term, self._unsettled = first_term, {}

    def request(self, queue: str, count: int, hold_s: float = 0.0) -> TakeMessages:
        """Create a request for up to `count` messages of a queue. The pool answers as soon as the queue has a message."""
        check_type(int, count=count)
        self._newest += 1
        request = self._requests[self._newest] = TakeMessages(self.session, self._newest, queue, count, hold_s)
        return request

    def arrived(self, number: int) -> bool:
        """Have the messages of this request arrived?"""
        return number in self._deliveries

    def end_request(self, number: int) -> tuple[DeliverMessages | None, TakeMessages | None]:
        """End a request. If its messages arrived, return (messages, None). If not, return (None, a withdrawal to send)."""
        request, delivery = self._requests.pop(number), self._deliveries.pop(number, None)
        return delivery, None if delivery is not None else replace(request, count=0)

    def receive(self, delivery: DeliverMessages) -> TakeMessages | None:
        """Handle messages that arrived. If their request has ended, return a withdrawal, which requeues them."""
        if delivery.number not in self._requests:
            return TakeMessages(self.session, delivery.number, "", 0)
        if not self._unsettled:
            self._hold_s.clear()
        self._hold_s[self._requests[delivery.number].queue] = self._requests[delivery.number].hold_s
        self._unsettled.update({id: self._unsettled.get(id, self._submitted) for id in delivery.ids})
        self._deliveries[delivery.number] = delivery
        return None

    def settle(
        self, ids: Sequence[int], ok: bool, delay_s: float = 0.0, is_unread: bool = False, others_queue: str = ""
    ) -> SettleMessages:
        """Create a settlement. `ok` True: acknowledge the messages. False: requeue them after `delay_s` seconds.

        `others_queue`: if other clients hold the messages, the queue from which they have taken them.
        """
        self._newest += 1
        of_others = bool(others_queue)
        settlement = SettleMessages(self.session, self._newest, tuple(ids), ok, delay_s, is_unread, of_others, others_queue)
        self._settling[self._newest] = settlement
        return settlement

    def add_submission(self, id: int, sender: int) -> None:
        """Record a submitted task or message. `sender`: a number for the thread or coroutine that has submitted it."""
        self._submitted += 1
        self.submissions[id] = sender, self._submitted
        self._positions += [self._submitted]  # not `append`, because Ctrl-C can interrupt at a call

    def defer(self, settlement: SettleMessages) -> bool:
        """Hold back a new acknowledgement if it must wait. Return True if it is held back. A requeue never waits.

        The ack waits for the pool's answers to all that this client submitted since it received the messages.
        """
        if settlement.ok and self._positions:
            since = min((self._unsettled.get(id, self._submitted) for id in settlement.ids), default=self._submitted)
            if (newest := self._positions[-1]) > since:
                self._waiting_for.setdefault(newest, []).append(settlement.number)
                self.deferred[settlement.number] = range(since + 1, newest + 1)
        return settlement.number in self.deferred

    def needed_by(self, number: int, senders: Container[int]) -> list[int]:
        """Return the ids of these senders' submissions for which an ack waits, newest first."""
        needs = self.deferred.get(number, ())
        return [id for id, (sender, at) in reversed(self.submissions.items()) if sender in senders and at in needs]

    def release(self, number: int) -> list[SettleMessages]:
        """Stop deferring an ack. Return it, unless it was released before."""
        return [self._settling[number]] if self.deferred.pop(number, None) else []

    def answer_submissions(self, ids: Iterable[int]) -> list[SettleMessages]:
        """Record that the pool has stored or refused these submissions. Return the deferred acks that are due now.

        If Ctrl-C interrupts this method, the caller may repeat it.
        """
        due, positions = [], self._positions
        for id in [id for id in ids if id in self.submissions]:
            index = bisect.bisect_left(positions, position := self.submissions[id][1])
            for number in self._waiting_for.get(position, ()):
                if index and positions[index - 1] in self.deferred.get(number, ()):
                    self._waiting_for.setdefault(positions[index - 1], []).append(number)
                else:
                    due += self.release(number)
            self._waiting_for.pop(position, None)
            del positions[index], self.submissions[id]
        return due

    def heartbeats(self) -> list[TakeMessages]:
        """Return empty requests. They tell the pool that this client does not hang while its acks are deferred."""
        self._newest += 1
        return [TakeMessages(self.session, self._newest, queue, 0, hold_s) for queue, hold_s in self._hold_s.items()]

    def lose_submissions(self) -> None:
        """Record that the pool will not store the unanswered submissions. Their acks become nacks, for `resend`."""
        for ack in self.answer_submissions(list(self.submissions)):
            self.requeued[ack.number], self._settling[ack.number] = ack.ids, replace(ack, ok=False)

    def confirm(self, message: ConfirmSettled) -> None:
        """Forget a settlement and its messages, because the pool has confirmed that the settlement is durable."""
        if message.requeued:  # this is first, because another thread reads it as soon as `settling` is false
            self.requeued[message.number] = message.requeued
        settlement = self._settling.pop(message.number, None)
        for id in settlement.ids if settlement is not None else ():
            self._unsettled.pop(id, None)

    def settling(self, number: int | None = None) -> bool:
        """Is this settlement still unconfirmed? If `number` is None: is any sent settlement still unconfirmed?"""
        return len(self._settling) > len(self.deferred) if number is None else number in self._settling

    def unsettled(self) -> tuple[int, ...]:
        """Return the ids of received messages without a confirmed settlement. The client reports them when it reconnects."""
        return tuple(self._unsettled)

    def held(self) -> list[int]:
        """Return the ids of received messages that the program has neither acked nor nacked."""
        return sorted(set(self._unsettled).difference(*(settlement.ids for settlement in self._settling.values())))

    def resend(self) -> list[SettleMessages | TakeMessages]:
        """Return what the client sends again after a reconnection: unconfirmed acks and nacks, and open requests."""
        settlements = (x for x in self._settling.values() if x.number not in self.deferred)
        return [*settlements, *(x for x in self._requests.values() if not self.arrived(x.number))]
