"""Connects a client to its pool, with retries."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from plesio.errors import TokenRefused, WireError
from plesio.pool import protocol as m
from plesio.pool.client.notices import say
from plesio.pool.core.effects import WelcomeClient
from plesio.pool.core.stimuli import ClientUp
from plesio.wire.addresses import describe
from plesio.wire.blocking import BlockingChannel, connect
from plesio.wire.reconnect import connect_and_serve
from plesio.wire.tls import Tls
from plesio.wire.token_file import read_again

WARN_S = 20.0  # a client tells the user when it has tried to reconnect for this long
IN_TASK_S = 300.0  # how long a task tries to connect; its pool exists, but may be waiting for its database
WELCOME_S = 5.0  # how long the pool may take to answer the first message of a new connection


@dataclass
class Address:
    """The address of a pool.

    `restart`: a function that starts an embedded pool again if that pool has ended.
    Only `token` ever changes: after a refusal, `dial` reads it from `token_file` again.
    """

    host: str
    port: int
    token: str
    tls: Tls | None = None
    restart: Callable[[], None] | None = None
    embedded: bool = False  # whether the pool ends with its last client
    in_task: bool = False  # whether this process runs tasks of the same pool
    token_file: str = ""

    def __str__(self) -> str:
        return describe(self.host, self.port)


Welcome = tuple[BlockingChannel, WelcomeClient, list[Any]]  # (channel, the pool's answer, its other messages)


def dial(
    to: Address, hello: Callable[[], ClientUp], closed: Callable[[], bool], timeout_s: float | None
) -> Welcome | None:
    """Connect to the pool and send the message that `hello` returns. Retry until the pool answers.

    Returns None if `closed()` becomes true. Raises AccessRefused if the pool refuses a new client, and WireError after
    `timeout_s` seconds, or in a task after IN_TASK_S. A client that connects again passes None, which sets no limit.
    """
    began_s, warned = time.monotonic(), set[str]()
    if to.in_task and timeout_s is not None:
        timeout_s = IN_TASK_S

    def attempt() -> Welcome | None:
        if closed():
            return None
        channel = connect(to.host, to.port, to.token, "client", to.tls)
        return channel, *_introduce(channel, hello())

    def on_failed(error: Exception) -> None:
        advice = "see its output for the reason"
        if isinstance(error, TokenRefused):
            refused = to.token
            to.token, advice = read_again(to.token_file, refused)
            if to.token != refused:
                return
        if timeout_s is not None and time.monotonic() - began_s > timeout_s:
            advice = "check that the pool runs at this address, and that its database answers, if it has one"
            raise WireError(f"no pool answers at {to}: {error}; {advice}") from error
        if advice not in warned and time.monotonic() - began_s > WARN_S:
            warned.add(advice)
            say(f"waiting for the pool at {to} ({error}); {advice}")
        if to.restart is not None:
            to.restart()

    is_own = to.embedded or to.host.startswith("/")  # such a pool refuses a client if its folder has got a new token
    was_accepted = timeout_s is None or to.in_task  # the pool has accepted a task's slot, with the same token
    return connect_and_serve(attempt, lambda welcome: welcome, on_failed, accepted=was_accepted and not is_own)


def _introduce(channel: BlockingChannel, hello: ClientUp) -> tuple[WelcomeClient, list[Any]]:
    channel.send(m.encode(hello))
    until_s = time.monotonic() + WELCOME_S
    others: list[Any] = []
    welcome = None
    while welcome is None and time.monotonic() < until_s:
        for body in channel.wait(0.2):
            message = m.decode("from", body)
            if isinstance(message, WelcomeClient):
                welcome = message
            else:
                others.append(message)
    if welcome is None:
        channel.close()
        raise WireError(f"the pool accepted the connection, but did not answer within {WELCOME_S:g} s")
    return welcome, others
