"""Queues and topics carry durable messages between programs. Messages of equal priority stay in order."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from enum import Enum
from functools import partial
from numbers import Real
from typing import Any, NoReturn

from plesio.errors import PlesioError, SegmentGone, UserError
from plesio.pool.client import forks, notices
from plesio.pool.client.arguments import seconds_of
from plesio.pool.client.connection import PoolConnection
from plesio.pool.client.consumer import MessageConsumer
from plesio.pool.client.error_texts import damaged_message
from plesio.pool.client.future import Future
from plesio.pool.client.requests import ANSWER_S
from plesio.pool.core import stimuli as s
from plesio.pool.core.effects import DeliverMessages
from plesio.pool.core.options import (
    MAX_NAME,
    MESSAGE,
    TOPIC,
    QueueChange,
    Recipe,
    check_timeout,
    check_type,
    name_of,
    queue_of,
)
from plesio.pool.core.queues import MAX_SUBSCRIPTIONS, MAX_TOPIC_NAME
from plesio.pool.segments import segments_of
from plesio.signal_safe import CALL_ON_DROP, NOTHING
from plesio.values import SegmentStore, decode, encode

DRAINED = 1000  # how many messages `drain` takes or settles at once
IDLE_S = 30.0  # a loop that holds messages and gets no further one warns after this many seconds
ENDLESS = "a loop over queue {!r} waits for more messages, and never ends by itself; to take all messages, call `drain()`"


class ReceivedMessage:
    """A message that this program took from a queue. If the program ends without an ack or nack, the pool requeues it.

    `with message as value:` acks the message at the end of the block, or nacks it if the block raises an exception.
    From the second failure on, the message then waits: 0.1 s at first, twice as long each time, and 30 s at most.
    `async with` does the same.
    """

    __slots__ = ("_attempts", "_consumer", "_data", "_first_term", "_large", "_number", "_on_drop", "_unsettled", "id")
    __del__ = CALL_ON_DROP

    def __init__(self, consumer: MessageConsumer, unsettled: set[int], id: int, data: bytes, attempts: int) -> None:
        self.id = id
        self._attempts = attempts
        self._consumer, self._unsettled, self._first_term = consumer, unsettled, consumer.messages.first_term
        self._data = data
        self._large: Any = None  # the value if it is large, or the error that occurred while it was read
        self._on_drop = partial(consumer.note_dropped, id, unsettled)
        self._number = 0  # the number of the ack or nack, for `wait_settled`

    @property
    def value(self) -> Any:
        """The value that was sent."""
        if isinstance(self._large, PlesioError):
            raise self._large
        return decode(self._data) if self._large is None else self._large

    @property
    def attempts(self) -> int:
        """How often a receiver nacked this message, or was lost while it held it. Use this to set a bad message aside."""
        return self._attempts

    def __getitem__(self, key: object) -> NoReturn:
        raise UserError(f"a message cannot be indexed; write message.value[{key!r}], or `with message as value:`")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str | bytes | int | float | list | tuple | dict):
            raise UserError("a message is not its value; compare message.value, or write `with message as value:`")
        return self is other

    __hash__ = object.__hash__

    settled = property(lambda self: self._on_drop is NOTHING, doc="Whether this program has acked or nacked the message.")

    def _load(self, shares: SegmentStore) -> None:
        """Read a large value now, because an ack deletes its segment."""
        try:
            self._large = decode(self._data, shares) if segments_of([self._data]) else None
        except PlesioError as error:
            self._large = damaged_message(error, name_of(self.id))

    def ack(self, wait: bool = False) -> None:
        """Acknowledge the message, so that it is not delivered again. `wait`: wait until the pool has stored the ack.

        If this client has submitted tasks or messages since this message arrived, it delays the ack until the pool has
        stored or refused them. If the program crashes before that, the pool delivers this message again.

        With `wait`, only the submissions of the calling thread or coroutine delay the ack. Submissions to a queue that
        this client also reads do not delay it then. Two programs that fill each other's queues can still deadlock.

        With `wait`, raises LeaseLost if the pool has requeued the message, unless it was acked or cancelled since.
        """
        self._settle(True, 0.0, wait)

    def nack(self, delay_s: float = 0.0) -> None:
        """Requeue the message in its old position. The pool delivers it again after at least `delay_s` seconds."""
        self._settle(False, seconds_of(delay_s), False)

    def _refuse_if_inherited(self) -> None:
        if self._consumer.is_inherited:
            raise forks.inherited(f"message {name_of(self.id)}", "ack or nack it in the process that took it")

    def _settle(self, ok: bool, delay_s: float, wait: bool) -> None:
        self._refuse_if_inherited()
        if self.settled:
            raise UserError(f"message {name_of(self.id)} is already acked or nacked")
        self._number = self._consumer.settle(self._mark_settled(), ok, delay_s)
        if wait:
            self.wait_settled()

    def _mark_settled(self) -> tuple[int, ...]:
        """Return the ids to settle: none, if the pool has a new journal, in which another message can have this id."""
        self._on_drop = NOTHING
        if self._first_term != self._consumer.messages.first_term:
            return ()
        self._unsettled.discard(self.id)
        return (self.id,)

    def wait_settled(self, timeout: float | None = None) -> None:
        """Wait until the pool has stored the ack or nack. Raises TimeoutError after `timeout` seconds. Also see `ack`."""
        self._refuse_if_inherited()
        self._consumer.wait_settled(self._number, timeout)

    def __enter__(self) -> Any:
        if isinstance(self._large, PlesioError):  # the block does not begin, so Python will not call `__exit__`
            self.__exit__(None, self._large, None)
        return self.value

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self.settled and not (error is not None and self._consumer.is_inherited):
            pauses = error is not None and self.attempts > 0
            self._settle(error is None, min(30.0, 0.05 * 2 ** min(self.attempts, 10)) if pauses else 0.0, False)

    async def __aenter__(self) -> Any:
        return self.__enter__()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.__exit__(kind, error, trace)


def _as_text(name: str) -> str:
    """Return a name as the pool gets it: an Enum becomes its value. Raises UserError for other types."""
    check_type(str, name=name)
    return str(name.value) if isinstance(name, Enum) else name


class MessageQueue:
    """A queue of messages, made by `Client.queue`. Any number of programs may put messages into it and get them.
    `len(queue)` counts the waiting messages. `for message in queue` takes messages as they arrive, and never ends."""

    def __init__(self, connection: PoolConnection, unsettled: set[int], name: str) -> None:
        self.name = _as_text(name)
        self.hold_s = 0.0  # see Client.queue
        self._connection = connection
        self._unsettled = unsettled  # ids of the messages that the Client must still ack or nack

    def put(
        self,
        value: Any,
        priority: int = 0,
        delay_s: float = 0.0,
        block: bool = True,
        on_durable: Callable[[], object] | None = None,
    ) -> Future:
        """Send a value as a message. The Future is done once the pool has stored the message.

        Each level of `priority` counts as 10 s of waiting: priority 6 overtakes the last minute's messages of priority 0.
        The other options are those of Client.submit.
        In a coroutine, `await queue.put(value)` waits for room in a full queue while the event loop goes on. If that wait is
        cancelled, the message is still sent. Raises CannotSend if the value cannot be sent.
        """
        check_type(int, priority=priority)
        self._connection.requirements.watch_queue(self.name)
        submitter, delay_s = self._connection.submitter, seconds_of(delay_s) if delay_s else 0.0
        recipe = submitter.intern(Recipe(MESSAGE, self.name, priority))
        return submitter.submit(recipe, encode(value, submitter.shares), (), "", delay_s, block, on_durable)

    def put_many(self, values: Iterable[Any], priority: int = 0) -> None:
        """Send each value as a message, in this order. Wait until the pool has stored all of them.

        In a coroutine, a full queue causes a UserError. There, call `put` for each value, and await the futures.
        """
        if isinstance(values, Mapping | str | bytes):
            raise UserError(f"put_many needs a list of values, not a {type(values).__name__}; send one value with put")
        self._connection.submitter.wait_stored([self.put(value, priority) for value in values])

    def get(self, timeout: float | None = None) -> ReceivedMessage | None:
        """Wait for the next message and take it. Return None if none arrives within `timeout` seconds.

        With timeout 0, take only a message that is in the queue now, and raise TimeoutError if the pool does not answer.
        If a timeout between 0 and 0.5 s expires, the call waits up to 0.5 s more for a message that is on its way.
        On a slow link, the call also waits for messages that have begun to arrive.
        If the pool answers more slowly than `timeout`, a call can return None although the queue has messages. Later calls
        then wait for the pool's answer, for up to 30 s more.
        """
        if timeout is True:  # the first argument of `queue.Queue.get` is `block`
            raise UserError("get(True) would wait for only one second; write get() to wait without a limit")
        messages = self.get_many(1, timeout)
        return messages[0] if messages else None

    def get_many(self, count: int, timeout: float | None = None) -> list[ReceivedMessage]:
        """Take up to `count` messages as soon as the queue has at least one. See `get` for the timeout."""
        self._connection.requirements.watch_queue(self.name)
        delivered = self._connection.consumer.take(self.name, count, timeout, float(self.hold_s))
        messages = self._received(delivered)
        return self._load(messages) if delivered is not None and segments_of(delivered.values) else messages

    async def get_async(self, timeout: float | None = None) -> ReceivedMessage | None:
        """Do what `get` does, for coroutines. There is no `put_async`: await the Future that `put` returns."""
        messages = await self.get_many_async(1, timeout)
        return messages[0] if messages else None

    async def get_many_async(self, count: int, timeout: float | None = None) -> list[ReceivedMessage]:
        self._connection.requirements.watch_queue(self.name)
        delivered = await self._connection.consumer.take_async(self.name, count, timeout, float(self.hold_s))
        messages = self._received(delivered)
        if delivered is None or not segments_of(delivered.values):
            return messages
        try:
            return await asyncio.to_thread(self._load, messages)
        except asyncio.CancelledError:
            for message in messages:
                message._on_drop = NOTHING
            self._unsettled.difference_update(delivered.ids)
            self._connection.consumer.settle(delivered.ids, False, is_unread=True)
            raise

    def _received(self, delivered: DeliverMessages | None) -> list[ReceivedMessage]:
        if delivered is None:
            return []
        self._unsettled.update(delivered.ids)
        rows = zip(delivered.ids, delivered.values, delivered.attempts, strict=True)
        return [ReceivedMessage(self._connection.consumer, self._unsettled, *row) for row in rows]

    def _load(self, messages: list[ReceivedMessage]) -> list[ReceivedMessage]:
        for message in messages:
            message._load(self._connection.large.shares)
        return messages

    def ack_many(self, messages: Iterable[ReceivedMessage], wait: bool = False) -> None:
        """Acknowledge several messages at once. `wait`: wait until the pool has stored the acks. See `ack` for errors."""
        messages = list(messages)
        for message in messages:
            message._refuse_if_inherited()
        number = self._connection.consumer.settle([id for message in messages for id in message._mark_settled()], True)
        if wait:
            self._connection.consumer.wait_settled(number)

    def __iter__(self) -> Iterator[ReceivedMessage]:
        """Take messages as they arrive, and yield them. The loop never ends by itself."""
        last, told = None, False  # `last`: the id of the newest message
        while True:
            if messages := self.get_many(1, IDLE_S if last in self._unsettled and not told else None):
                last = messages[0].id
                yield messages.pop()
            elif told := last in self._unsettled:  # as in `list(queue)`
                notices.say(ENDLESS.format(self.name))

    async def __aiter__(self) -> AsyncIterator[ReceivedMessage]:
        """Do what `__iter__` does, for coroutines."""
        while True:
            if (message := await self.get_async()) is not None:
                yield message

    def peek(self, count: int = 1) -> list[Any]:
        """Return the values of the next `count` messages, at most 200. The messages stay in the queue."""
        values = []
        for row in self._connection.ask("peek", f"{count} {self.name}"):
            with contextlib.suppress(SegmentGone):  # another program has acked the message meanwhile
                values.append(decode(bytes.fromhex(row), self._connection.large.shares))
        return values

    def __bool__(self) -> bool:
        return True  # as for `queue.Queue`; otherwise `given or default` would replace an empty queue

    def __len__(self) -> int:
        """Return how many messages wait in the queue."""
        return int(self._connection.ask("waiting", self.name))

    def set(self, capacity: int | None = None, rate_per_s: float | None = None, paused: bool | None = None) -> None:
        """Change the queue's settings. An option that is None changes nothing. `paused`: see `pause`.

        `capacity`: how many messages may wait, at least 1. `rate_per_s`: most deliveries per second, or 0 for no limit.
        """
        check_type(int, capacity=0 if capacity is None else capacity)
        check_type(bool, paused=False if paused is None else paused)
        if not 0 < len(self.name) <= MAX_NAME:
            raise UserError(f"the name of a queue must have 1 to {MAX_NAME} characters, not {len(self.name)}")
        if capacity is not None and capacity < 1:
            raise UserError(f"queue {self.name!r} needs a capacity of 1 or more; 0 does not mean unlimited")
        if rate_per_s is not None and not (isinstance(rate_per_s, Real) and 0 <= rate_per_s < 1e9):
            raise UserError(f"queue {self.name!r} needs a rate_per_s from 0 to 1e9")
        change = QueueChange(capacity, None if rate_per_s is None else float(rate_per_s), paused)
        self._connection.command(s.SetQueue(self.name, change))

    def pause(self, paused: bool = True) -> None:
        """Stop the delivery of messages. With paused=False, continue it. A paused queue still accepts messages."""
        self.set(paused=paused)

    def drain(self, timeout: float | None = None) -> list[Any]:
        """Take and acknowledge all messages that the queue delivers now. Return their values.

        A paused queue delivers none, and a queue with `rate_per_s` only some. Delayed messages stay, too.
        `timeout`: wait this many seconds for another message before the call returns; None: do not wait.
        The acks come last. So if Ctrl-C or an error ends the wait, the messages return to the queue.
        If the connection is lost for some seconds during the call, another receiver can get the same messages.
        Raises TimeoutError if the pool does not answer.
        """
        taken: dict[tuple[int, int], ReceivedMessage] = {}  # by journal and id; a reconnection can repeat a message
        try:
            # The last request waits for the pool's answer. So it gets messages that came late, or after an outage.
            while messages := self.get_many(DRAINED, timeout or 0) or (timeout and self.get_many(DRAINED, 0)):
                for message in messages:
                    taken[message._first_term, message.id], message._on_drop = message, NOTHING  # this call settles it
            values = [message.value for message in taken.values()]
        except BaseException:
            with contextlib.suppress(PlesioError):  # the client may be closed
                self._settle_drained(taken.values(), ok=False)
            raise
        self._settle_drained(taken.values(), ok=True)
        return values

    def _settle_drained(self, messages: Iterable[ReceivedMessage], ok: bool) -> None:
        ids = [id for message in messages for id in message._mark_settled()]
        for start in range(0, len(ids), DRAINED):
            self._connection.consumer.settle(ids[start : start + DRAINED], ok, is_unread=True)

    def _settle_for_other(self, id: int, ok: bool, delay_s: float, timeout: float) -> None:
        self._connection.consumer.settle_for_other(self.name, id, ok, delay_s, timeout)

    def remove(self, timeout: float | None = ANSWER_S) -> None:
        """Remove the queue. This deletes its messages, and cancels all tasks that were submitted to it.

        A later put creates the queue again, without its settings. So does a topic's next message for a subscription.
        Waits until the pool has stored this, except in a callback. Raises TimeoutError after `timeout` seconds.
        """
        check_timeout(timeout)
        self._connection.requests.remove(s.RemoveQueue(self.name), timeout)


class Topic:
    """A topic, made by `Client.topic`. Each of its subscriptions gets a copy of each message."""

    def __init__(self, connection: PoolConnection, unsettled: set[int], name: str) -> None:
        self.name = _as_text(name)
        self._connection = connection
        self._unsettled = unsettled  # ids of the messages that the Client must still ack or nack

    def publish(self, value: Any, priority: int = 0, block: bool = True) -> Future:
        """Send a message to all subscriptions. The Future is done once the pool has stored it. See MessageQueue.put.

        If the topic has no subscription, the pool drops the message.
        """
        check_type(int, priority=priority)
        self._connection.requirements.watch_room()
        submitter = self._connection.submitter
        recipe = submitter.intern(Recipe(TOPIC, self.name, priority))
        return submitter.submit(recipe, encode(value, submitter.shares), block=block)

    def subscribe(self, name: str, capacity: int | None = None) -> MessageQueue:
        """Create a subscription to the topic's later messages. Return its queue, which remains when this program ends."""
        name = self._checked(name)
        queue = MessageQueue(self._connection, self._unsettled, queue_of(self.name, name))
        self._add(name)
        queue.set(capacity)
        self._connection.requests.confirm(ANSWER_S)
        return queue

    def unsubscribe(self, name: str) -> None:
        """Remove a subscription and its messages. Its queue stays if you changed its settings. Waits up to 10 s."""
        self._connection.requests.remove(s.SubscribeTopic(self.name, self._checked(name), False), ANSWER_S)

    def _checked(self, name: str) -> str:
        name = _as_text(name)
        if not (self.name and name and len(self.name + name) <= MAX_TOPIC_NAME):
            raise UserError(f"a topic and its subscription need names of at most {MAX_TOPIC_NAME} characters in total")
        return name

    def _add(self, name: str) -> None:
        try:
            names = self._connection.requests.ask("subscriptions", self.name, ANSWER_S, s.SubscribeTopic(self.name, name))
        except UserError as error:
            if "query 'subscriptions' is unknown" not in str(error):
                raise
            return  # an older pool has stored the subscription, too
        if name not in names and len(names) >= MAX_SUBSCRIPTIONS:
            raise UserError(f"topic {self.name!r} has {MAX_SUBSCRIPTIONS} subscriptions, which is the limit; remove one")
