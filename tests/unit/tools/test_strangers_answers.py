"""A stranger who listens on a server's former port can neither end nor hold a peer that was accepted."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import io
import itertools
import os
import select
import socket
import ssl
import struct
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psycopg
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import plesio
from chaos.waiting import wait_for
from plesio.cli import cert
from plesio.errors import AccessRefused, TokenRefused, UserError, WireError
from plesio.ingress import rabbitmq
from plesio.journal import handshakes
from plesio.journal.postgres_session import PostgresSession
from plesio.metrics import exporter
from plesio.pool.client import dial
from plesio.pool.client.unread_failures import UnreadFailures
from plesio.pool.host import PoolHost
from plesio.pool.worker.concurrent import ConcurrentTasks
from plesio.processes import logs
from plesio.training import protocol as m
from plesio.training.learner.connection import LearnerConnection, LearnerIdentity
from plesio.training.learner.meter import Meter
from plesio.training.viewer import Target
from plesio.web.listener import HttpListener
from plesio.wire import blocking, token_file
from plesio.wire.frames import HEADER
from plesio.wire.handshake import Ticket
from plesio.wire.reconnect import ReconnectPauses, keep_connected
from plesio.wire.server import Server, serve
from plesio.wire.tls import load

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


@pytest.mark.parametrize("in_task", [False, True])
def test_a_task_outlasts_a_refusal_at_its_first_connection(in_task: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial, "connect", refuse)
    closed = iter([False, False, True])
    with contextlib.nullcontext() if in_task else pytest.raises(TokenRefused):
        assert dial.dial(dial.Address("far", 1, TOKEN, in_task=in_task), mock.Mock(), lambda: next(closed), 60.0) is None


def test_a_new_learner_with_a_ticket_outlasts_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_failed(error: Exception) -> None:
        raise LookupError("it would try again")

    monkeypatch.setattr("plesio.wire.channel.connect", refuse)
    with pytest.raises(LookupError):
        ticket = Ticket.issue("secret", TOKEN)
        asyncio.run(keep_connected("a", 1, TOKEN, "learner", ignore, ignore, on_failed=on_failed, ticket=lambda: ticket))


def test_an_exporter_outlasts_a_refusal_after_its_run_has_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    async def watch(*args: Any, **options: Any) -> None:
        if next(runs):  # the first run finishes at once
            await keep_connected(*args, **options)

    def say(text: str) -> None:
        if "trying again" in text:
            raise LookupError(text)

    runs = itertools.count()
    monkeypatch.setattr("plesio.training.viewer.keep_connected", watch)
    monkeypatch.setattr("plesio.wire.channel.connect", refuse)
    monkeypatch.setattr(exporter, "POLL_S", 0.0)
    with pytest.raises(LookupError):
        exporter.Exporter(say).watch_run("run", Target("a", 1, TOKEN))


def test_a_client_outlasts_a_refusal_unless_it_comes_from_its_own_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial, "connect", refuse)
    assert dial.dial(dial.Address("a", 1, TOKEN), Any, iter([False, False, True]).__next__, None) is None
    for own in (dial.Address("/pool/socket", 1, TOKEN), dial.Address("a", 1, TOKEN, embedded=True)):
        with pytest.raises(TokenRefused):
            dial.dial(own, Any, iter([False, True]).__next__, None)


def test_a_refusal_does_not_end_the_concurrent_tasks_of_a_slot() -> None:
    async def scenario() -> None:
        tasks = SimpleNamespace(loop=asyncio.get_running_loop(), slot=SimpleNamespace(connect=refuse))
        tasks._pauses, tasks._connector = ReconnectPauses(), None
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


@contextlib.contextmanager
def flooding(greeting: bytes) -> Iterator[int]:
    """Yield a port that answers with TLS HelloRequests, which OpenSSL skips. Fail unless the peer gets away."""

    def flood() -> None:
        with listener.accept()[0] as link:
            links.append(link)
            link.recv(8)
            link.sendall(greeting)
            link.recv(4096)
            until_s = time.monotonic() + WAIT_S
            with contextlib.suppress(ConnectionError):
                while time.monotonic() < until_s:
                    link.sendall(b"\x16\x03\x03\x00\x01\x00" * 80_000)
                held.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_S)
        held, links, stranger = threading.Event(), list[socket.socket](), threading.Thread(target=flood)
        stranger.start()
        yield listener.getsockname()[1]
        for link in links:  # the stranger may not notice that its peer has left
            with contextlib.suppress(OSError):
                link.shutdown(socket.SHUT_RDWR)
        stranger.join(WAIT_S)
    assert not held.is_set()


def test_a_flood_of_tls_records_does_not_hold_a_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking, "CONNECT_S", 1.0)
    tls: Any = SimpleNamespace(client=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), current=lambda: tls)
    tls.client.check_hostname = False
    with flooding(b"") as port, pytest.raises((WireError, OSError)):
        blocking.connect("127.0.0.1", port, TOKEN, "node", tls)


def ticket_records(key_log: Path) -> Iterator[bytes]:
    """Yield encrypted TLS 1.3 records that are full of session tickets; see RFC 8446, sections 4.6.1 and 7.3."""
    secret = bytes.fromhex(key_log.read_text().partition("SERVER_TRAFFIC_SECRET_0")[2].split()[1])

    def derived(label: bytes, size: int) -> bytes:
        return hmac.digest(secret, struct.pack(">HB", size, 6 + len(label)) + b"tls13 " + label + b"\0\1", "sha384")[:size]

    cipher, nonce = AESGCM(derived(b"key", 32)), int.from_bytes(derived(b"iv", 12))
    plain = (b"\4\0\0\x0e" + struct.pack(">IIBHBH", 100, 0, 0, 1, 1, 0)) * 900 + b"\x16"
    head = b"\x17\3\3" + (len(plain) + 16).to_bytes(2)
    return (head + cipher.encrypt((nonce ^ number).to_bytes(12), plain, head) for number in itertools.count())


def test_a_flood_of_session_tickets_does_not_hold_a_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking, "CONNECT_S", 2.0)
    cert.make(tmp_path / "c", ["run"], ["node"], 1)
    tls = load(",".join(str(tmp_path / "c" / name) for name in ("node.pem", "node-key.pem", "ca.pem")))
    context, held, left = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), threading.Event(), threading.Event()
    context.load_cert_chain(tmp_path / "c/run.pem", tmp_path / "c/run-key.pem")
    context.num_tickets, context.keylog_filename = 0, str(tmp_path / "keys")

    def flood(listener: socket.socket) -> None:
        with contextlib.suppress(OSError), listener.accept()[0] as link:
            with context.wrap_socket(link.dup(), server_side=True) as wrapped:
                wrapped.recv(4096)
            records, until_s = ticket_records(tmp_path / "keys"), time.monotonic() + WAIT_S
            while time.monotonic() < until_s:
                if left.is_set():
                    return
                link.sendall(next(records))
            held.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_S)
        threading.Thread(target=flood, args=(listener,), daemon=True).start()
        with pytest.raises((WireError, OSError)):
            blocking.connect(*listener.getsockname(), TOKEN, "node", tls, answer_s=0.5)
        left.set()
    assert not held.is_set()


def test_a_flood_of_tls_records_does_not_hold_the_connection_to_a_database() -> None:
    with flooding(b"S") as port, pytest.raises(psycopg.OperationalError):
        asyncio.run(PostgresSession(f"postgresql://127.0.0.1:{port}/x?sslmode=require&gssencmode=disable")._connect())


def test_a_process_says_that_its_login_to_a_database_blocks_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hash_for_long(**_: object) -> None:
        wait_for(lambda: "sslmode=verify-full" in printed.getvalue(), "the message", WAIT_S)
        raise psycopg.OperationalError

    monkeypatch.setattr(handshakes, "LOOK_S", 0.001)
    monkeypatch.setattr(psycopg.AsyncConnection, "connect", hash_for_long)
    with contextlib.redirect_stderr(printed := io.StringIO()), pytest.raises(psycopg.OperationalError):
        asyncio.run(PostgresSession("postgresql://127.0.0.1:1/x")._connect())


@pytest.mark.parametrize("name", ["http.log", "page.log", "placer.log"])
def test_a_pool_cuts_the_logs_that_strangers_can_fill(tmp_path: Path, name: str) -> None:
    log = tmp_path / "logs" / name
    log.parent.mkdir()
    log.write_bytes(bytes(logs.LIMIT_BYTES + 1))
    journal, settings = SimpleNamespace(is_lost=bool), SimpleNamespace(folder=str(tmp_path))
    PoolHost._check(SimpleNamespace(_journal=journal, settings=settings, _kill_stopped=ignore), 0.0)
    assert log.stat().st_size == 0 < Path(f"{log}.1").stat().st_size


@pytest.mark.parametrize(
    ("refusal", "reason"),
    [(ssl.SSLError("CERTIFICATE_VERIFY_FAILED"), "certificate is not trusted"), (OSError("ACCESS_REFUSED"), "permissions")],
)
def test_a_stranger_ends_an_ingress_only_before_its_first_connection(
    refusal: Exception, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = list[str]()
    ingress = rabbitmq.RabbitIngress(mock.Mock(window=1), mock.Mock(), said.append)
    monkeypatch.setattr(ingress, "_declare_queues", mock.Mock(side_effect=[refusal, None, refusal, UserError("enough")]))
    monkeypatch.setattr(rabbitmq, "AmqpConsumer", lambda *_: mock.Mock(run=lambda _: OSError()))
    monkeypatch.setattr(rabbitmq, "RECONNECT_S", 0.0)
    monkeypatch.setattr(rabbitmq, "NOTE_S", 0.0)
    for message in (reason, "enough"):
        with pytest.raises((AccessRefused, UserError), match=message):
            ingress.run(mock.Mock())
    assert reason in said[-1]


def test_a_failed_task_sends_no_control_characters_to_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    failures = UnreadFailures()
    failures.add(1, failures, "jobs:work", "raised", "ValueError: \x1b[2J")
    failures.report()
    assert "ValueError: ?[2J" in capsys.readouterr().err


@pytest.mark.parametrize("end", ["", "\n"])
def test_a_token_that_is_given_as_a_files_name_is_not_printed(end: str) -> None:
    with pytest.raises(UserError, match="looks like a token") as caught:
        plesio.connect("127.0.0.1:1", token_file=(token := "5ec2e7" * 7) + end)
    assert token not in "".join(traceback.format_exception(caught.value))


def test_a_full_disk_leaves_no_empty_token_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, pytest.raises(UserError, match="token: No space left"):
        patch.setattr(os, "fdopen", lambda descriptor, mode: os.close(descriptor) or open("/dev/full", mode))  # noqa: SIM115
        token_file.read_or_create(tmp_path / "token")
    assert token_file.read_or_create(tmp_path / "token")


def test_a_full_http_listener_makes_room_for_several_connections_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Strangers can make each pass of the event loop slow. With one place in each pass, a long backlog would hardly move."""
    monkeypatch.setattr("plesio.web.listener.MAX_STRANGERS", 16)
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(HttpListener(socket.create_server(("127.0.0.1", 0), backlog=64).detach()))
        for number in range(20):
            stack.enter_context(socket.create_connection(listener.getsockname(), 60))
            assert select.select([listener], [], [], 60)[0]
            if number == 17:
                with pytest.raises(BlockingIOError):
                    listener.accept()
            stack.enter_context(listener.accept()[0])
