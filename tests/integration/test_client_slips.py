"""A client explains small slips, and does not ignore them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.waiting import wait_for
from plesio.errors import UserError
from plesio.pool.client import Client, requirements

WAIT_S = 150.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pool")


@pytest.fixture(scope="module")
def client(folder: Path) -> Iterator[Client]:
    with plesio.connect(folder=folder, workers=1) as client:
        yield client


def test_another_number_of_workers_is_reported(client: Client, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for workers in (0, 1, 2):
        plesio.connect(folder=folder, workers=workers).close()
        assert ("has no effect, because a pool with workers=1" in capsys.readouterr().err) == (workers == 2)


def test_a_message_is_not_compared_with_a_value(client: Client) -> None:
    client.queue("stop").put("STOP")
    message = client.queue("stop").get(WAIT_S)
    assert message is not None and message in {message} and message in [None, message]
    message.ack()
    with pytest.raises(UserError, match=r"compare message\.value"):
        _ = message == "STOP"


def test_a_client_is_not_made_from_an_address() -> None:
    with pytest.raises(UserError, match=r"plesio\.connect"):
        Client("127.0.0.1:7710")  # type: ignore[arg-type]


def test_the_timeout_of_a_message_does_not_speak_of_a_task(client: Client) -> None:
    queue = client.queue("full", capacity=1)
    queue.put(1).result(WAIT_S)
    future = queue.put(2)
    try:
        with pytest.raises(TimeoutError, match=r"the pool has not stored message \d+-\d+ within 0\.1 s"):
            future.result(0.1)
    finally:
        queue.drain()
    future.result(WAIT_S)


WAITS: dict[str, Callable[[Client, Any], object]] = {
    "get": lambda client, timeout: client.queue("empty").get(timeout),
    "get_async": lambda client, timeout: asyncio.run(client.queue("empty").get_async(timeout)),
    "result": lambda client, timeout: client.put(1).result(timeout),
    "exception": lambda client, timeout: client.put(1).exception(timeout),
    "map": lambda client, timeout: client.map(abs, [1], timeout=timeout),
    "flush": lambda client, timeout: client.flush(timeout),
    "ask": lambda client, timeout: client.ask("counts", timeout=timeout),
    "acquire": lambda client, timeout: client.lock("slip").acquire(timeout),
    "wait_async": lambda client, timeout: asyncio.run(client.event("slip").wait_async(timeout)),
    "average": lambda client, timeout: client.average("slip", 1.0, rank=0, parties=2, timeout=timeout),
}


@pytest.mark.parametrize("wait", WAITS)
def test_a_timeout_must_be_a_number(client: Client, wait: str) -> None:
    with pytest.raises(UserError, match="timeout is '1'; give a number of seconds"):
        WAITS[wait](client, "1")


def test_a_nack_with_a_wrong_delay_leaves_the_message_unsettled(client: Client) -> None:
    client.queue("later").put(1)
    message = client.queue("later").get(WAIT_S)
    assert message is not None
    with pytest.raises(UserError, match="delay_s is 'soon'; give a number of seconds"):
        message.nack("soon")  # type: ignore[arg-type]
    message.ack()
    message.wait_settled(WAIT_S)


@pytest.mark.parametrize("wait", ["submit", "follow", "other", "get", "put"])
def test_a_client_says_that_it_waits_for_a_paused_queue(
    client: Client, folder: Path, wait: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(requirements, "ASK_S", 0.0)
    said, kind = list[str](), "messages" if wait in ("get", "put") else "tasks"
    expected = f"{kind} wait, because queue 'held' is paused; continue it with `plesio queue resume"
    if wait in ("follow", "other"):  # the pool does not know whether this client needs the task of another client
        expected = "queue 'held' is paused; only if this program needs a task in it, continue it with `plesio queue resume"

    def has_said(call: Callable[[float], object]) -> bool:
        with contextlib.suppress(TimeoutError):
            call(0.05)
        said.extend(capsys.readouterr().err.splitlines())
        return any(expected in x for x in said)

    with contextlib.ExitStack() as stack:
        for name in ("held", "unrelated"):
            stack.callback(client.remove_queue, name)
            client.set_queue(name, paused=True)
            with contextlib.closing(plesio.connect(folder=folder)) as other:
                other.queue(name).put(1).result(WAIT_S)
        capsys.readouterr()  # the clients above may have named both queues
        waiter = stack.enter_context(contextlib.closing(plesio.connect(folder=folder)))
        call: Callable[[float], object] = waiter.queue("held").get
        if wait == "submit":
            call = waiter.submit(abs, -1, queue="held").result
        elif wait == "put":
            waiter.queue("held").put(2)
            call = waiter.queue("empty").get
        elif wait in ("follow", "other"):
            with contextlib.closing(plesio.connect(folder=folder)) as other:
                name = other.submit(abs, -1, queue="held").name
                other.flush(WAIT_S)
            if wait == "other":  # a task that is submitted by its name may have any queue
                waiter.submit("math:gcd", 12, 18).result(WAIT_S)
            call = waiter.follow([name])[0].result if wait == "follow" else waiter.queue("empty").get
        wait_for(lambda: has_said(call), "the client names the paused queue", WAIT_S)
    assert not any("unrelated" in line for line in said)
