"""One connection to RabbitMQ: submit each message as a task, publish the outcome, and only then ack the message."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pika

from plesio.errors import CannotSend, PlesioError, QueueFull, TaskFailed, UserError
from plesio.ingress.refusals import ALONE, BARE, REJECTED, BrokerRefusals
from plesio.ingress.route import INVALID, AmqpMessage, IngressRoute, short_reason
from plesio.pool import traces
from plesio.pool.client import Client, Future
from plesio.pool.core import failures

TICK_S = 0.1
RETRY_S = 1.0  # seconds until a message that the broker has refused is published again
SETUP_FAILURES = (failures.NOT_FOUND, "refused")  # every other message would fail in the same way
DIRECT_REPLY = "amq.rabbitmq.reply-to."  # the broker returns each mandatory message to such a name, even a delivered one


@dataclass
class AmqpDelivery:
    """A message that is not acked yet. `outgoing`: the messages that the broker must confirm first.

    `alone`: whether no other publication may be unconfirmed together with these; see BrokerRefusals.
    """

    tag: int
    message: AmqpMessage
    alone: bool = False
    future: Future | None = None
    outgoing: list[AmqpMessage] = field(default_factory=list)


class AmqpConsumer:
    """Owns one connection and its unacked messages. Only `_submit` and `_in_loop` run outside of the connection's thread.

    `kept`: gets the futures that this consumer no longer needs. The pool remembers a task's key while its future exists.
    `note`: tells the user something; its arguments are a topic and the text.
    """

    def __init__(
        self,
        route: IngressRoute,
        client: Client,
        parameters: Any,
        kept: deque[Future],
        refusals: BrokerRefusals,
        note: Callable[[str, str], None],
    ) -> None:
        self.route = route
        self.client = client
        self.parameters = parameters
        self.kept = kept
        self.refusals = refusals
        self.note = note
        self._loop: Any = None
        self._connection: Any = None
        self._channel: Any = None
        self._unacked: dict[int, AmqpDelivery] = {}  # by delivery tag
        self._submitting = futures.ThreadPoolExecutor(1)  # a large body takes seconds, and the broker would not wait
        self._unpublished: deque[AmqpDelivery] = deque()
        self._unconfirmed: dict[int, AmqpDelivery] = {}  # by the number of the published message
        self._published = 0
        self._error: BaseException | None = None

    def run(self, stopping: Callable[[], bool]) -> BaseException | None:
        """Consume until `stopping()` is true or the connection ends. Return the reason for the end."""
        self._connection = pika.SelectConnection(self.parameters, self._on_open, self._on_closed, self._on_closed)
        self._loop = self._connection.ioloop
        blocked = "waiting for the broker, which accepts no replies because it is short of memory or disk"
        self._connection.add_on_connection_blocked_callback(lambda *_: self.note("blocked", blocked))
        self._loop.call_later(TICK_S, partial(self._tick, stopping))
        try:
            self._loop.start()
        finally:
            self._error = self._error or PlesioError("the connection's thread has failed")
            self._submitting.shutdown(cancel_futures=True)
            self.kept.extend(delivery.future for delivery in self._unacked.values() if delivery.future is not None)
            self._loop.close()
        return self._error

    def _tick(self, stopping: Callable[[], bool]) -> None:
        if stopping():
            self._close(PlesioError("the ingress was stopped"))
        self._loop.call_later(TICK_S, partial(self._tick, stopping))

    def _close(self, error: BaseException) -> None:
        """End the connection. The broker then requeues all unacked messages."""
        self._error = self._error or error
        with contextlib.suppress(pika.exceptions.ConnectionWrongStateError):
            self._connection.close()

    def _on_closed(self, _: Any, error: BaseException) -> None:
        self._error = self._error or error
        self._loop.stop()

    def _on_open(self, connection: Any) -> None:
        connection.channel(on_open_callback=self._on_channel)

    def _on_channel(self, channel: Any) -> None:
        self._channel, route = channel, self.route
        channel.add_on_close_callback(self._on_channel_closed)
        channel.add_on_cancel_callback(lambda _: self._close(PlesioError(f"queue {route.source!r} is gone")))
        # The broker also confirms a message that has reached no queue, but it returns that message first.
        channel.add_on_return_callback(lambda _, to, *__: self._on_returned(to.routing_key))
        channel.confirm_delivery(self._on_confirm)
        channel.basic_qos(prefetch_count=route.window)
        ready = f"consuming {route.source!r}; replies go to {route.replies!r}, and failed messages to {route.failed!r}"
        channel.basic_consume(route.source, self._on_message, callback=lambda _: self.note("", ready))

    def _on_channel_closed(self, _: Any, error: Any) -> None:
        if isinstance(error, pika.exceptions.ChannelClosedByBroker | pika.exceptions.ConnectionClosedByBroker):
            self.refusals.add((x.message for x in self._unconfirmed.values()), error.reply_code, error.reply_text)
        self._close(error)

    def _on_returned(self, queue: str) -> None:
        if self._is_required(queue):
            self._close(PlesioError(f"queue {queue!r} is gone"))
        else:
            self.note("gone", f"a reply to queue {queue!r} is dropped, because that queue does not exist")

    def _on_message(self, _: Any, method: Any, properties: Any, body: bytes) -> None:
        message = AmqpMessage(self.route.source, body, vars(properties))
        closures, reason = self.refusals.of(message)
        if closures >= REJECTED:
            self.note("", f"message {properties.message_id!r} is rejected, because the broker refuses its copy: {reason!r}")
            self._channel.basic_reject(method.delivery_tag, requeue=False)
            self.refusals.forget(message)
            return
        delivery = self._unacked[method.delivery_tag] = AmqpDelivery(method.delivery_tag, message, closures >= ALONE)
        if closures >= BARE:
            self._fail(delivery, failures.UNSENDABLE, f"the broker has refused the reply or the copy: {reason}", bare=True)
        else:
            work = self._submitting.submit(self._submit, delivery)
            work.add_done_callback(partial(self._in_loop, self._on_submitted, delivery))

    def _submit(self, delivery: AmqpDelivery) -> str:
        """Submit a message, and wait for room if need be. Return why it cannot become a task, or ''."""
        message, route = delivery.message, self.route
        try:
            argument = route.argument(message)
        except UserError as error:
            return str(error)
        key, trace = route.key(message, self.parameters.virtual_host), traces.from_headers(message.headers)
        while delivery.future is None and self._error is None:
            try:
                delivery.future = self.client.submit(route.fn, argument, key=key, kwargs=trace, block=False, **route.options)
            except QueueFull:
                self._in_loop(self.note, "full", "waiting for room in the pool's queue; see `plesio queue ls`")
                time.sleep(TICK_S)
            except CannotSend as error:
                return str(error)
        return ""

    def _on_submitted(self, delivery: AmqpDelivery, work: futures.Future[str]) -> None:
        if isinstance(error := work.exception(), PlesioError):
            self._close(error)
        elif problem := work.result():
            self._fail(delivery, INVALID, problem)
        elif delivery.future is not None:
            delivery.future.add_done_callback(partial(self._in_loop, self._answer, delivery))

    def _in_loop(self, function: Callable[..., None], *args: Any) -> None:
        """Let the connection's thread call a function, unless the connection ends."""
        if self._error is None:
            self._loop.add_callback_threadsafe(partial(function, *args))

    def _answer(self, delivery: AmqpDelivery, future: Future) -> None:
        error = future.exception(0)
        if isinstance(error, TaskFailed):
            # The function's own exception can have the attributes `kind` and `message`, too.
            raised = type(error) is not TaskFailed and not future.cancelled()
            if raised:
                self._fail(delivery, failures.RAISED, f"{type(error).__name__}: {error}")
            elif error.kind in SETUP_FAILURES:
                self._close(UserError(f"{error.message}; the messages stay in queue {self.route.source!r}"))
            else:
                self._fail(delivery, error.kind, error.message)
        elif isinstance(error, UserError):  # the pool refuses this client
            self._close(error)
        else:
            try:
                delivery.outgoing = self.route.on_result(delivery.message, future.result(0))
            except PlesioError as problem:
                self._fail(delivery, failures.UNSENDABLE, str(problem))
            else:
                self._advance(delivery)

    def _fail(self, delivery: AmqpDelivery, kind: str, text: str, bare: bool = False) -> None:
        reason, task = short_reason(text), "" if delivery.future is None else f", task {delivery.future.name}"
        self.note(kind, f"a message goes to queue {self.route.failed!r} ({kind}{task}): {reason!r}")
        delivery.outgoing = self.route.on_failure(delivery.message.bare() if bare else delivery.message, kind, reason)
        self._advance(delivery)

    def _advance(self, delivery: AmqpDelivery) -> None:
        """Publish the next outgoing message of a delivery. If none is left, ack the delivery."""
        if self._error is not None or not self._channel.is_open:
            return
        if delivery.outgoing:
            # A message that is published alone goes first, so that it is acked before another one closes the channel.
            self._unpublished.insert(0 if delivery.alone else len(self._unpublished), delivery)
            self._publish()
            return
        self._channel.basic_ack(delivery.tag)
        self.refusals.forget(delivery.message)
        del self._unacked[delivery.tag]
        if delivery.future is not None and delivery.message.properties.get("message_id"):
            delivery.future.drop_result()
            self.kept.append(delivery.future)

    def _publish(self) -> None:
        """Publish the waiting messages in order, until one of them must wait for confirmations."""
        while self._unpublished and self._error is None and self._channel.is_open:
            if self._unconfirmed and (self._unpublished[0].alone or next(iter(self._unconfirmed.values())).alone):
                return
            self._published += 1
            delivery = self._unconfirmed[self._published] = self._unpublished.popleft()
            message = delivery.outgoing[0]
            properties, mandatory = pika.BasicProperties(**message.properties), not message.queue.startswith(DIRECT_REPLY)
            self._channel.basic_publish("", message.queue, message.body, properties, mandatory)

    def _is_required(self, queue: str) -> bool:
        """Return whether this is the route's queue for replies or failures. Other queues may be gone or full."""
        return queue in (self.route.replies, self.route.failed)

    def _on_confirm(self, frame: Any) -> None:
        last = frame.method.delivery_tag
        for number in [n for n in self._unconfirmed if n <= last] if frame.method.multiple else [last]:
            delivery = self._unconfirmed.pop(number)
            queue, full = delivery.outgoing[0].queue, isinstance(frame.method, pika.spec.Basic.Nack)
            if full and self._is_required(queue):
                self.note("nack", f"waiting for room in queue {queue!r}; consume its messages")
                self._loop.call_later(RETRY_S, partial(self._advance, delivery))
                continue
            if full:
                self.note("dropped", f"a reply to queue {queue!r} is dropped, because that queue is full")
            del delivery.outgoing[0]
            self._advance(delivery)
        self._publish()
