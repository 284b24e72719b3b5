"""Takes messages from queues for a client. To ack a message: confirm that it was handled. To nack it: requeue it."""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any

import msgspec

from plesio.core.late_answers import LateAnswers
from plesio.errors import LeaseLost, PlesioError, UserError
from plesio.pool.client import notices
from plesio.pool.client.error_texts import ACK_BLOCKS_LOOP
from plesio.pool.client.future import in_loop, wait_for_event
from plesio.pool.client.link import Link
from plesio.pool.core import effects as e
from plesio.pool.core.client_messages import ClientMessages
from plesio.pool.core.options import check_timeout, name_of
from plesio.pool.core.stimuli import TakeMessages
from plesio.pool.worker import context
from plesio.signal_safe import guarded

ALIVE_S = 5.0  # while acks are deferred, the client tells the pool this often that it does not hang
MAX_SOURCES = 10_000  # how many names of queues a client remembers
NOBODY = -1  # the sender of a message to a queue that this client reads; a wait for it could deadlock
_last_sender = ContextVar("last_sender", default=0)  # tells a thread of `asyncio.to_thread` for which coroutine it works


def _sender() -> int:
    """Return a number for the calling coroutine, or else for the calling thread."""
    task = asyncio.current_task() if asyncio._get_running_loop() is not None else None
    return threading.get_ident() if task is None else id(task)


class MessageConsumer:
    """Takes messages from queues, for all threads of one client. To settle a message means to ack or nack it."""

    def __init__(self, link: Link, session: str) -> None:
        self.messages = ClientMessages(session)
        self.is_inherited = False  # whether this object belongs to the parent of this forked process
        self._link = link
        self._unsent: list[msgspec.Struct] = []  # released acks, for the next flush
        self._sources: set[str] = set()  # the queues and topics that this client reads
        self._late = LateAnswers()
        self._full_s = 0.0  # when `due` last found deferred acks while a queue was full
        self.lock = guarded(threading.RLock())  # guards `messages`, `_late`, `_unsent` and `_wake`
        self._wake: dict[int, Callable[[], object]] = {}  # by request number: wakes the coroutine that made the request

    @property
    def is_awaited(self) -> bool:
        """Whether a coroutine waits for a message."""
        return bool(self._wake)

    @property
    def waits(self) -> bool:
        """Whether a thread or a coroutine waits for a message."""
        return self.messages.is_requesting

    def take(self, queue: str, count: int, timeout: float | None, hold_s: float) -> e.DeliverMessages | None:
        """Take up to `count` messages as soon as the queue has one. See MessageQueue.get for the timeout."""
        check_timeout(timeout)
        self._link.ensure_open()
        self._link.refuse_in_callback()
        with self.lock:
            request = self._request(queue, count, hold_s)
        try:
            self._link.send(request)
            if timeout == 0:
                self._link.ask("waiting", queue)  # the pool answers after it has sent the messages that the queue has now
            else:
                self._link.wait_until(lambda: self.messages.arrived(request.number), timeout)
                if extra_s := self._extra_s(request, timeout):
                    self._link.requests.round_trip(extra_s, outlasts_delivery=True)
        except BaseException:
            self._end(request.number, keep=False)
            raise
        return self._end(request.number)

    async def take_async(self, queue: str, count: int, timeout: float | None, hold_s: float) -> e.DeliverMessages | None:
        check_timeout(timeout)
        loop, arrived, began_s = asyncio.get_running_loop(), asyncio.Event(), time.monotonic()
        self._link.ensure_open()
        with self.lock:
            self._link.check()
            request = self._request(queue, count, hold_s)
            self._wake[request.number] = lambda: in_loop(loop, arrived.set)
        try:
            self._link.send(request)
            if timeout == 0:
                await asyncio.to_thread(self._link.ask, "waiting", queue)
            else:
                await wait_for_event(arrived, timeout)
                if extra_s := self._extra_s(request, timeout):
                    await self._link.requests.round_trip_async(extra_s, outlasts_delivery=True)
            self._link.check()
        except BaseException:
            with self.lock:
                self._late.cancel(request.number, queue, began_s, time.monotonic())
            self._end(request.number, keep=False)
            raise
        return self._end(request.number)

    def _request(self, queue: str, count: int, hold_s: float) -> TakeMessages:
        if count < 1:
            raise UserError(f"the number of messages must be at least 1, not {count}")
        if len(self._sources) > MAX_SOURCES:
            self._sources.clear()
        self._sources.update((queue, queue.rpartition("/")[0]))
        return self.messages.request(queue, count, hold_s)

    def _extra_s(self, request: TakeMessages, timeout: float | None) -> float:
        is_receiving = self._link.is_receiving()
        with self.lock:
            if timeout is not None and not self.messages.arrived(request.number):
                return self._late.expire(request.number, request.queue, timeout, time.monotonic(), is_receiving)
            self._late.add_timely(request.queue)
        return 0.0

    def _end(self, number: int, keep: bool = True) -> e.DeliverMessages | None:
        """End a request. Return its messages, or None if none have arrived. With keep=False, also requeue them."""
        with self.lock:
            self._wake.pop(number, None)
            delivered, withdrawal = self.messages.end_request(number)
        if withdrawal is not None:
            self._link.send(withdrawal)
        elif delivered is not None and not keep:
            self.settle(delivered.ids, False, is_unread=True)
        return delivered

    def settle(self, ids: Sequence[int], ok: bool, delay_s: float = 0.0, is_unread: bool = False) -> int:
        """Ack messages, or with ok=False requeue them after `delay_s` seconds. Return the `number` for `wait_settled`.

        `is_unread`: the program has not seen the messages. Then an ack is not deferred, and a nack counts no attempt.
        """
        with self.lock:
            settlement = self.messages.settle(ids, ok, delay_s, is_unread)
            is_deferred = not is_unread and self.messages.defer(settlement)
        if is_deferred:
            self._link.flush()
        else:
            self._link.send(settlement)
        return settlement.number

    def add_submission(self, id: int, queue: str) -> None:
        """Record that the caller has submitted a task or message.

        The client may later ack a message that it received before this submission. It holds that ack back until the pool
        has stored or refused the submission. The module `pool.core.client_messages` says why.
        """
        if self.messages.has_unsettled:
            _last_sender.set(sender := _sender())
            with self.lock:
                self.messages.add_submission(id, NOBODY if queue in self._sources else sender)

    def answer_submissions(self, ids: Sequence[int]) -> bool:
        """Release the acks that have waited for these submissions. Return whether the caller must flush, to send them."""
        with self.lock:
            self._unsent += self.messages.answer_submissions(ids)
            return bool(self._unsent)

    def take_unsent(self) -> list[msgspec.Struct]:
        with self.lock:
            acks, self._unsent = self._unsent, []
        return acks

    def lose_submissions(self) -> None:
        with self.lock:
            self.messages.lose_submissions()

    def note_dropped(self, id: int, unsettled: set[int]) -> None:
        """Warn that the program has dropped a message without an ack or nack. The garbage collector calls this."""
        with contextlib.suppress(PlesioError, RuntimeError):  # the client is closed, or this thread is already printing
            self._link.check()
            if id in unsettled and not (self.is_inherited or self._link.address.in_task):  # a task's end requeues it
                notices.note_dropped(id)

    def settle_for_other(self, queue: str, id: int, ok: bool, delay_s: float, timeout: float) -> None:
        """Settle a message that another host's HTTP server has taken, and wait. Raises TimeoutError, LeaseLost."""
        with self.lock:
            settlement = self.messages.settle((id,), ok, delay_s, others_queue=queue)
        self._link.send(settlement)
        try:
            self.wait_settled(settlement.number, timeout)
        finally:
            self.messages.requeued.pop(settlement.number, None)

    def requeue_all(self) -> int:
        """Requeue the received messages that the program has neither acked nor nacked. Return their number."""
        with self.lock:
            ids = self.messages.held()
        if ids:
            self.settle(ids, False)
        return len(ids)

    def wait_settled(self, number: int, timeout: float | None = None) -> None:
        """Wait until the pool has stored the acks or nacks of one call of `settle`. Raises TimeoutError, LeaseLost."""
        check_timeout(timeout)
        began_s = time.monotonic()
        if number in self.messages.deferred:
            self._send_after_own(number, timeout)
        left_s = None if timeout is None else began_s + timeout - time.monotonic()
        if not self._link.wait_until(lambda: not self.messages.settling(number), left_s):
            raise TimeoutError(
                f"the pool did not confirm the ack or nack within {timeout:g} s; it may deliver the messages again"
            )
        if ids := self.messages.requeued.get(number):
            more = f" and {len(ids) - 1} more" if len(ids) > 1 else ""
            raise LeaseLost(
                f"the ack came too late: the pool has requeued message {name_of(ids[0])}{more} for another delivery, "
                "because this program was disconnected or slow; if it is slow, use client.queue(name, hold_s=...)"
            )

    def _send_after_own(self, number: int, timeout: float | None) -> None:
        """Send a deferred ack as soon as the pool has answered the caller's own submissions.

        Waiting for other senders could deadlock, because they may need room in a queue that the caller empties.
        """
        on_loop = context.in_coroutine()
        with self.lock:
            own = self.messages.needed_by(number, (_sender(), 0 if on_loop else _last_sender.get()))
        until_s = time.monotonic() + ALIVE_S if on_loop and timeout is None else math.inf
        unanswered = self.messages.submissions

        def is_answered() -> bool:
            return not any(id in unanswered for id in own)

        if not self._link.wait_until(lambda: is_answered() or self._full_s > until_s, timeout):
            raise TimeoutError(f"within {timeout:g} s, the pool did not store the tasks or messages for which the ack waits")
        if not is_answered():  # the full queue's receiver may need this event loop
            raise UserError(ACK_BLOCKS_LOOP)
        with self.lock:
            self._unsent += self.messages.release(number)
        self._link.flush()

    # -- called by the connection

    def begin(self, first_term: int) -> None:
        with self.lock:
            self.messages.begin(first_term)

    def due(self, now_s: float) -> Sequence[msgspec.Struct]:
        """Return the heartbeats that are due. The connection calls this only while a queue is full."""
        if not self.messages.deferred or now_s < self._full_s + ALIVE_S:
            return ()
        self._full_s = now_s
        with self.lock:
            return self.messages.heartbeats()

    def resend(self) -> list[msgspec.Struct]:
        """Return the messages that a new connection sends first: unconfirmed acks and nacks, and unanswered requests."""
        with self.lock:
            return [*self.messages.resend()]

    def receive(self, message: Any) -> bool:
        """Handle a message from the pool if it is about message queues. Return whether it was handled."""
        if isinstance(message, e.DeliverMessages):
            with self.lock:
                unwanted = self.messages.receive(message)
                wake = self._wake.get(message.number)
                starved = self._late.add_answer(message.number, time.monotonic())
            if starved:
                notices.note_starved(f"queue {starved!r}")
            if wake is not None:
                wake()
            if unwanted is not None:
                self._link.send(unwanted)
        elif isinstance(message, e.ConfirmSettled):
            with self.lock:
                self.messages.confirm(message)
        else:
            return False
        return True

    def end_all(self) -> None:
        """Wake all waiting coroutines, because the client has ended. They then raise the client's error."""
        with self.lock:
            for wake in self._wake.values():
                wake()
