"""A stranger who listens on a server's former port can neither end nor hold a peer that was accepted."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from plesio.errors import TokenRefused, WireError
from plesio.pool.client import dial
from plesio.pool.host import PoolHost
from plesio.pool.worker.concurrent import ConcurrentTasks
from plesio.processes import logs
from plesio.training import protocol as m
from plesio.training.learner.connection import LearnerConnection, LearnerIdentity
from plesio.training.learner.meter import Meter
from plesio.wire import blocking
from plesio.wire.frames import HEADER
from plesio.wire.handshake import Ticket
from plesio.wire.reconnect import ReconnectPauses, keep_connected
from plesio.wire.server import Server, serve

TOKEN, WAIT_S = "a token of the test", 60.0


def ignore(*_: object) -> None:
    pass


async def listen(listener: socket.socket, token: str, **options: Any) -> Server:
    return await serve(listener.dup(), token=token, on_channel=ignore, on_message=ignore, on_close=ignore, **options)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_S):
        while not condition():
            await asyncio.sleep(0.01)


def test_a_learner_waits_for_its_synchronizer_and_says_why(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(former: socket.socket, present: socket.socket) -> None:
        events, refusals = list[object](), list[object]()
        me = LearnerIdentity("learner-0", "incarnation", "signature", 1, generation=1)
        learner = LearnerConnection(("127.0.0.1", 1), TOKEN, me, lambda *x: events.append(x), Any, None, Meter())
        stranger = await listen(former, "another token", on_refused=lambda *x: refusals.append(x))
        learner._on_control(Any, m.encode(m.SynchronizerAt(*former.getsockname())), None)
        await until(lambda: events or len(refusals) >= 3)
        assert not events
        synchronizer = await listen(present, TOKEN)
        learner._on_control(Any, m.encode(m.SynchronizerAt(*present.getsockname())), None)
        await until(lambda: learner._bulk.channel)
        learner._close_bulk()
        await stranger.close()
        await synchronizer.close()

    with socket.create_server(("127.0.0.1", 0)) as former, socket.create_server(("127.0.0.1", 0)) as present:
        asyncio.run(scenario(former, present))
    assert capsys.readouterr().err.count("refuses the connection (the token does not match") == 1


def test_a_peer_with_one_address_outlasts_a_refusal() -> None:
    async def scenario(listener: socket.socket) -> None:
        links, errors = list[object](), list[Exception]()
        server = await listen(listener, TOKEN)
        peer = asyncio.create_task(
            keep_connected(*listener.getsockname(), TOKEN, "learner", links.append, ignore, on_failed=errors.append)
        )
        await until(lambda: links)
        await server.close()
        server = await listen(listener, "another token")
        await until(lambda: peer.done() or any(isinstance(error, TokenRefused) for error in errors))
        await server.close()
        links.clear()
        server = await listen(listener, TOKEN)
        await until(lambda: peer.done() or links)
        assert peer.cancel()
        await server.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(scenario(listener))


def refuse(*_: object) -> None:
    raise TokenRefused


def test_a_new_learner_with_a_ticket_outlasts_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_failed(error: Exception) -> None:
        raise LookupError("it would try again")

    monkeypatch.setattr("plesio.wire.channel.connect", refuse)
    with pytest.raises(LookupError):
        ticket = Ticket.issue("secret", TOKEN)
        asyncio.run(keep_connected("a", 1, TOKEN, "learner", ignore, ignore, on_failed=on_failed, ticket=lambda: ticket))


def test_a_client_outlasts_a_refusal_unless_it_comes_from_its_own_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial, "connect", refuse)
    assert dial.dial(dial.Address("a", 1, TOKEN), Any, iter([False, False, True]).__next__, None) is None
    for own in (dial.Address("/pool/socket", 1, TOKEN), dial.Address("a", 1, TOKEN, embedded=True)):
        with pytest.raises(TokenRefused):
            dial.dial(own, Any, iter([False, True]).__next__, None)


def test_a_refusal_does_not_end_the_concurrent_tasks_of_a_slot() -> None:
    async def scenario() -> None:
        tasks = SimpleNamespace(loop=asyncio.get_running_loop(), slot=SimpleNamespace(connect=refuse))
        tasks._pauses = ReconnectPauses()
        await ConcurrentTasks._reconnect(tasks)

    asyncio.run(scenario())


def test_a_handshake_that_drips_ends_at_its_deadline() -> None:
    def drip() -> None:
        with listener.accept()[0] as link, contextlib.suppress(OSError):
            link.sendall(HEADER.pack(200, 0))
            for _ in range(200):  # the complete frame would cause another error
                link.sendall(b"x")
                done.wait(0.05)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_S)
        done, stranger = threading.Event(), threading.Thread(target=drip)
        stranger.start()
        try:
            with pytest.raises(WireError, match="did not answer within 0.3 s"):
                blocking.connect(*listener.getsockname(), TOKEN, "node", answer_s=0.3)
        finally:
            done.set()
            stranger.join(WAIT_S)


@pytest.mark.parametrize("name", ["http.log", "page.log"])
def test_a_pool_cuts_the_logs_that_strangers_can_fill(tmp_path: Path, name: str) -> None:
    log = tmp_path / "logs" / name
    log.parent.mkdir()
    log.write_bytes(bytes(logs.LIMIT_BYTES + 1))
    journal, settings = SimpleNamespace(is_lost=bool), SimpleNamespace(folder=str(tmp_path))
    PoolHost._check(SimpleNamespace(_journal=journal, settings=settings, _kill_stopped=ignore), 0.0)
    assert log.stat().st_size == 0 < Path(f"{log}.1").stat().st_size
