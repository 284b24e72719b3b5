"""Keeps a client's queries and commands until the pool has answered them, so that a new connection can repeat them.

The pool does not answer commands, so the client sends a query after each one. The pool answers that query only after it has
stored all earlier messages, so the answer confirms the command.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import secrets
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

from plesio.errors import UserError
from plesio.pool import protocol as m
from plesio.pool.client.future import in_loop, wait_for_event
from plesio.pool.client.link import Link
from plesio.pool.core import stimuli as s

ANSWER_S = 10.0  # how long `ask` waits for the pool's answer
COMMANDS = "some cancellations, retries or settings of queues"


class OpenRequest(NamedTuple):
    query: m.Query
    command: msgspec.Struct | None
    next_task: int  # the number of the first task that the client submits after this request


class OpenRequests:
    """The unanswered queries and commands of one client. Any thread may use them.

    `next_task`: returns the number of the client's next task.
    """

    def __init__(self, link: Link, next_task: Callable[[], int]) -> None:
        self._link, self._next_task = link, next_task
        self._numbers = itertools.count(1)
        self._open: dict[int, OpenRequest] = {}  # by query number
        self._replies: dict[int, list[m.QueryReply]] = {}  # by number of a query for which a thread waits
        self._wake: dict[int, Callable[[], object]] = {}  # by number of a query for which a coroutine waits

    def ask(
        self, what: str, argument: str, timeout: float | None, command: msgspec.Struct | None = None,
        outlasts_delivery: bool = True,
    ) -> Any:  # fmt: skip
        """Send `command`, if any, and return the pool's answer to a query. After this call, neither is repeated."""
        if command is not None:
            self._link.refuse_in_callback()
        number = next(self._numbers)
        replies = self._replies.setdefault(number, [])
        try:
            self._send(m.Query(number, what, argument), command)
            while not self._link.wait_until(lambda: bool(replies), timeout):
                if not (timeout and outlasts_delivery and self._link.is_receiving()):  # a delivery delays the answer
                    raise TimeoutError(f"the pool at {self._link.address} did not answer within {timeout:g} s; try again")
        finally:
            self._open.pop(number, None)
            del self._replies[number]
        if replies[0].error:
            raise UserError(replies[0].error)
        return msgspec.json.decode(replies[0].body)

    def round_trip(self, timeout: float, outlasts_delivery: bool) -> None:
        """Wait for the answer to a query, or for the timeout. `outlasts_delivery`: wait on while a delivery is arriving."""
        with contextlib.suppress(TimeoutError):
            self.ask("embedded", "", timeout, None, outlasts_delivery)

    async def round_trip_async(self, timeout: float, outlasts_delivery: bool) -> None:
        """Like `round_trip`, but without a thread: all threads of the event loop may be waiting for the caller's lock."""
        number, loop, woken = next(self._numbers), asyncio.get_running_loop(), asyncio.Event()
        self._wake[number] = lambda: in_loop(loop, woken.set)
        try:
            self._send(m.Query(number, "embedded"), None)
            await wait_for_event(woken, timeout)
            while number in self._open and outlasts_delivery and self._link.is_receiving():
                self._link.check()
                woken.clear()
                await wait_for_event(woken, timeout)
            self._link.check()
        finally:
            self._open.pop(number, None)
            del self._wake[number]

    def command(self, command: msgspec.Struct) -> None:
        """Send a command without waiting."""
        self._send(m.Query(next(self._numbers), "embedded"), command)

    def remove(self, command: s.Command, timeout: float | None) -> None:
        """Send a command that deletes messages, and wait for the pool unless this is a callback.

        Without the wait, a delayed command could delete messages that other clients send afterwards.
        """
        try:
            self._link.refuse_in_callback()
        except UserError:
            self.command(command)
        else:
            self.ask("embedded", "", timeout, command)

    def _send(self, query: m.Query, command: msgspec.Struct | None) -> None:
        self._link.ensure_open()
        self._link.flush()
        if isinstance(command, s.Command):
            self._link.check()
            command = msgspec.structs.replace(command, request_id=secrets.randbits(63))
        if command is not None:
            m.decode("to", m.encode(command))  # an invalid command would end each new connection
        try:
            self._open[query.number] = OpenRequest(query, command, self._next_task())
            if command is not None:
                self._link.send(command)
            self._link.send(query)
        except BaseException:  # for example Ctrl-C; no answer would come
            self._open.pop(query.number, None)
            raise

    def unconfirmed(self) -> set[int]:
        """Return the numbers of the commands that the pool has not confirmed."""
        return {number for number, request in self._open.copy().items() if request.command is not None}

    def confirm(self, timeout: float) -> None:
        """Wait until the pool has stored all commands that were sent so far. Raises TimeoutError."""
        numbers = self.unconfirmed()
        if not self._link.wait_until(lambda: numbers.isdisjoint(self._open.copy()), timeout):
            raise TimeoutError(f"the pool at {self._link.address} has not stored {COMMANDS} within {timeout:g} s")

    def receive(self, reply: m.QueryReply) -> None:
        self._replies.get(reply.number, []).append(reply)
        self._open.pop(reply.number, None)
        if wake := self._wake.get(reply.number):
            wake()

    def resend(self, messages: Iterable[msgspec.Struct]) -> list[msgspec.Struct]:
        """Return `messages` with each open command at its original place among the submissions, and then the queries."""
        requests = self._open.copy().values()
        commands = [(x.next_task, x.command) for x in requests if x.command is not None]
        others = [(x.first if isinstance(x, s.Submit | s.Publish) else math.inf, x) for x in messages]
        ordered = sorted([*commands, *others], key=lambda pair: pair[0])
        return [*(message for _, message in ordered), *(request.query for request in requests)]

    def forget_tasks(self) -> None:
        """Drop the commands that name tasks, because a new pool gives these names to other tasks."""
        for number, request in self._open.copy().items():
            if isinstance(request.command, s.Cancel | s.Revive):
                self._open.pop(number, None)
