"""Tracks one client's requests for messages of queues, and the messages that the client has not settled. Pure.

To settle a message means to acknowledge it, or to let the pool requeue it. The caller sends the requests and
settlements that the methods return. After a reconnection the client repeats the unanswered requests and settlements.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from plesio.pool.core.effects import ConfirmSettled, DeliverMessages
from plesio.pool.core.options import check_type
from plesio.pool.core.stimuli import SettleMessages, TakeMessages


class ClientMessages:
    """One client's requests for messages, and the messages that it has received and not settled."""

    def __init__(self, session: str) -> None:
        self.session = session
        self._newest = 0  # number of the newest request or settlement
        self._requests: dict[int, TakeMessages] = {}  # by request number
        self._deliveries: dict[int, DeliverMessages] = {}  # by request number: messages that no caller has taken yet
        self._unsettled: set[int] = set()  # ids of received messages whose settlement the pool has not confirmed
        self._settling: dict[int, SettleMessages] = {}  # by number: settlements that the pool has not confirmed
        self.requeued: dict[int, tuple[int, ...]] = {}  # by number of a settlement: see ConfirmSettled

    @property
    def is_requesting(self) -> bool:
        """Whether a request for messages is open."""
        return bool(self._requests)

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
        self._unsettled.update(delivery.ids)
        self._deliveries[delivery.number] = delivery
        return None

    def settle(
        self, ids: Sequence[int], ok: bool, delay_s: float = 0.0, is_unread: bool = False, of_others: bool = False
    ) -> SettleMessages:
        """Create a settlement. `ok` True: acknowledge the messages. False: requeue them after `delay_s` seconds."""
        self._newest += 1
        settlement = SettleMessages(self.session, self._newest, tuple(ids), ok, delay_s, is_unread, of_others)
        self._settling[self._newest] = settlement
        return settlement

    def confirm(self, message: ConfirmSettled) -> None:
        """Forget a settlement and its messages, because the pool has confirmed that the settlement is durable."""
        if message.requeued:  # this is first, because another thread reads it as soon as `settling` is false
            self.requeued[message.number] = message.requeued
        settlement = self._settling.pop(message.number, None)
        self._unsettled.difference_update(settlement.ids if settlement is not None else ())

    def settling(self, number: int | None = None) -> bool:
        """Is this settlement still unconfirmed? If `number` is None: is any settlement still unconfirmed?"""
        return bool(self._settling) if number is None else number in self._settling

    def unsettled(self) -> tuple[int, ...]:
        """Return the ids of received messages without a confirmed settlement. The client reports them when it reconnects."""
        return tuple(self._unsettled)

    def held(self) -> list[int]:
        """Return the ids of received messages without any settlement."""
        return sorted(self._unsettled.difference(*(settlement.ids for settlement in self._settling.values())))

    def resend(self) -> list[SettleMessages | TakeMessages]:
        """Return what the client sends again after a reconnection: unconfirmed acks and nacks, and open requests."""
        return [*self._settling.values(), *(x for x in self._requests.values() if not self.arrived(x.number))]
