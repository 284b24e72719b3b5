"""Channels over TLS work like others. Clients without a valid certificate are refused in bounded time, with the reason."""

from __future__ import annotations

import array
import asyncio
import contextlib
import fcntl
import gc
import random
import select
import socket
import ssl
import termios
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from chaos.waiting import wait_for
from plesio.cli import cert
from plesio.errors import TlsRefused, TokenRefused, WireError
from plesio.web.listener import HttpListener
from plesio.wire import blocking
from plesio.wire import channel as wire
from plesio.wire.blocking import BlockingChannel
from plesio.wire.channel import Channel, connect
from plesio.wire.frames import HEADER, Limits
from plesio.wire.reconnect import keep_connected
from plesio.wire.server import Server, serve
from plesio.wire.tls import Tls, load

TOKEN = "a secret"
WAIT_S = 150.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("tls")
    cert.make(made / "ours", ["run"], ["node"], 1)
    cert.make(made / "theirs", ["run"], ["node"], 1)
    return made


def side(folder: Path, whose: str, stem: str, ca: bool = True, serves: bool = False) -> Tls:
    names = (f"{stem}.pem", f"{stem}-key.pem", *(["ca.pem"] if ca else []))
    return load(",".join(str(folder / whose / name) for name in names), serves=serves)


def run(main: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(main, 2 * WAIT_S))


class ServerAndClients:
    """A server that records its messages, and its clients."""

    def __init__(self) -> None:
        self.server: Server
        self.channels: list[Channel] = []
        self.got: list[tuple[bytes, bytes]] = []
        self.closed: list[Exception | None] = []
        self.refused: list[tuple[str, str]] = []
        self._news = asyncio.Event()

    def on_channel(self, channel: Channel) -> None:
        self.channels.append(channel)
        self._news.set()

    def on_message(self, channel: Channel, body: bytes, payload: memoryview | None) -> None:
        self.got.append((body, bytes(payload or b"")))
        if body == b"echo":
            channel.send(body)
        self._news.set()

    def on_close(self, channel: Channel, error: Exception | None) -> None:
        self.closed.append(error)
        self._news.set()

    def on_refused(self, peer: str, reason: str) -> None:
        self.refused.append((peer, reason))
        self._news.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_S):
            while not condition():
                self._news.clear()
                await self._news.wait()

    async def client(self, tls: Tls | None, token: str = TOKEN, kind: str = "control") -> Channel:
        host, port = self.server.address
        async with asyncio.timeout(WAIT_S):
            return await connect(host, port, token, "learner", kind, self.on_message, lambda c, e: None, tls)


@contextlib.asynccontextmanager
async def serving(tls: Tls | None, **options: Any) -> AsyncIterator[ServerAndClients]:
    it = ServerAndClients()
    it.server = await serve(
        ("127.0.0.1", 0), token=TOKEN, on_channel=it.on_channel, on_message=it.on_message, on_close=it.on_close,
        on_refused=it.on_refused, tls=tls, **options,
    )  # fmt: skip
    try:
        yield it
    finally:
        async with asyncio.timeout(WAIT_S):
            await it.server.close()


@pytest.mark.parametrize("ca", [True, False])
def test_bulk_and_control_frames_pass_in_order_and_the_payload_may_change_afterwards(folder: Path, ca: bool) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", ca, serves=True)) as it:
            tls = side(folder, "ours", "node") if ca else load(str(folder / "ours" / "run.pem"))
            client = await it.client(tls, kind="bulk")
            sizes = [48 << 20, 0, 17, 3_000_001, 16384]
            payloads = [random.Random(i).randbytes(size) for i, size in enumerate(sizes)]
            memory = bytearray(max(sizes))
            small = 0

            async def send_all() -> None:
                for i, payload in enumerate(payloads):
                    memory[: len(payload)] = payload
                    await client.send_bulk(b"bulk%d" % i, memoryview(memory)[: len(payload)])
                    memory[:] = bytes(len(memory))  # `send_bulk` has copied it

            sending = asyncio.create_task(send_all())
            while not sending.done():
                client.send(b"small%d" % small)
                small += 1
                await asyncio.sleep(0.001)
            await sending
            await it.until(lambda: len(it.got) == len(payloads) + small)
            bulk = [(body, payload) for body, payload in it.got if body.startswith(b"bulk")]
            assert bulk == [(b"bulk%d" % i, payload) for i, payload in enumerate(payloads)]
            assert [body for body, _ in it.got if body.startswith(b"small")] == [b"small%d" % i for i in range(small)]
            assert client.bytes_sent == it.channels[0].bytes_received
            client.close()
            client.close()  # a second call does nothing
            async with asyncio.timeout(WAIT_S):
                await client.wait_closed()
            await it.until(lambda: it.closed == [None])
            assert it.refused == []

    run(main())


def test_memory_stays_bounded_and_a_peer_that_does_not_read_is_disconnected(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:  # fmt: skip
    monkeypatch.setattr(wire, "QUEUE_BYTES", 4 << 20)

    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True)) as it:
            client = await it.client(side(folder, "ours", "node"), kind="bulk")
            assert it.channels[0]._transport is not None
            it.channels[0]._transport.pause_reading()
            sending = asyncio.create_task(client.send_bulk(b"x", bytes(64 << 20)))
            async with asyncio.timeout(WAIT_S):
                while not client.unsent_bytes:
                    await asyncio.sleep(0.01)
            await asyncio.sleep(0.2)
            assert not sending.done() and client.unsent_bytes <= wire.SLICE_BYTES + 4096
            with pytest.raises(WireError, match="does not read"):
                for _ in range(16):
                    client.send(bytes(1 << 20))
            await asyncio.wait([sending], timeout=WAIT_S)
            assert isinstance(sending.exception(), WireError)

    run(main())


def test_a_frame_after_the_close_is_ignored(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True)) as it:
            client = await it.client(side(folder, "ours", "node"))
            it.channels[0].close()
            with contextlib.suppress(WireError):
                client.send(b"late")
            await it.until(lambda: len(it.closed) == 1)
            assert it.got == []

    run(main())


def test_each_side_learns_that_the_other_does_not_trust_it(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True)) as it:
            with pytest.raises(TlsRefused, match="this side does not trust"):
                await it.client(side(folder, "theirs", "node"))
            await it.until(lambda: len(it.refused) == 1)
            assert (
                it.refused[0][0] == "127.0.0.1"
                and "perhaps it does not trust the server's certificate" in it.refused[0][1]
            )

            stranger = side(folder, "theirs", "node")  # it trusts the server, but the server does not trust it
            stranger.client.load_verify_locations(folder / "ours" / "ca.pem")
            with pytest.raises(TlsRefused, match="does not accept this certificate"):
                await it.client(stranger)
            await it.until(lambda: len(it.refused) == 2)
            assert "does not trust" in it.refused[1][1], it.refused

            bare = side(folder, "ours", "node")
            bare.client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            bare.client.check_hostname = False
            bare.client.load_verify_locations(folder / "ours" / "ca.pem")
            with pytest.raises(TlsRefused, match="certificate required"):
                await it.client(bare)
            await it.until(lambda: len(it.refused) == 3)
            assert it.channels == [] and it.server.unauthenticated == {}
            (await it.client(side(folder, "ours", "node"))).close()

    run(main())


def test_a_client_certificate_cannot_be_used_for_a_server(folder: Path) -> None:
    async def main() -> None:
        impostor = side(folder, "ours", "node")
        async with serving(impostor) as it:
            with pytest.raises(TlsRefused, match="this side does not trust"):
                await it.client(side(folder, "ours", "node"))

    run(main())


def test_without_a_ca_another_certificate_is_refused(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", ca=False, serves=True)) as it:
            with pytest.raises(TlsRefused):
                await it.client(load(str(folder / "theirs" / "run.pem")))
            with pytest.raises(TlsRefused):
                await it.client(load(str(folder / "ours" / "ca.pem")))  # the CA that signed the server's certificate

    run(main())


def test_clients_learn_whether_the_server_uses_tls(folder: Path) -> None:
    async def main() -> None:
        node = side(folder, "ours", "node")
        async with serving(side(folder, "ours", "run", serves=True)) as it:
            with pytest.raises(TlsRefused, match="pass --tls"):
                await it.client(None)
            assert [reason for _, reason in it.refused] == [
                "this server uses TLS; pass --tls CERT,KEY,CA too, or tls='CERT,KEY,CA' in Python"
            ]
        async with serving(None) as it:
            with pytest.raises(TlsRefused, match="does not use TLS"):
                await it.client(node)
            assert len(it.refused) == 1 and "uses TLS" in it.refused[0][1]
            assert it.server.unauthenticated == {}

    run(main())


def test_a_refused_certificate_ends_the_retries(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True)) as it:
            host, port = it.server.address
            theirs = side(folder, "theirs", "node")
            with pytest.raises(TlsRefused):
                async with asyncio.timeout(WAIT_S):
                    await keep_connected(
                        host, port, TOKEN, "learner", lambda c: None, lambda *a: None, tls=theirs
                    )  # fmt: skip
            with pytest.raises(TokenRefused):
                await it.client(side(folder, "ours", "node"), token="a wrong secret")

    run(main())


def test_incomplete_handshakes_are_closed_at_the_deadline(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True), auth_deadline_s=0.5) as it:
            streams = [await asyncio.open_connection(*it.server.address) for _ in range(3)]
            streams[1][1].write(b"\x16\x03\x01")  # the beginning of a handshake
            streams[2][1].write(b"\x05")  # the beginning of a frame
            await it.until(lambda: len(it.refused) == 3)
            for reader, writer in streams:
                with contextlib.suppress(ConnectionError):
                    async with asyncio.timeout(WAIT_S):
                        await reader.read()
                writer.close()
            assert it.server.unauthenticated == {} and it.channels == []

    run(main())


def test_the_oldest_of_too_many_silent_handshakes_is_closed(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True), auth_deadline_s=WAIT_S, max_connections=2) as it:
            streams = [await asyncio.open_connection(*it.server.address) for _ in range(3)]
            await it.until(lambda: len(it.refused) == 1)
            with contextlib.suppress(ConnectionError):
                async with asyncio.timeout(WAIT_S):
                    await streams[0][0].read()
            (await it.client(side(folder, "ours", "node"))).close()
            assert len(it.refused) == 2 and all("oldest" in reason for _, reason in it.refused)
            for _, writer in streams:
                writer.close()

    run(main())


def counting_listener(accepted: list[socket.socket], open_counts: list[int]) -> socket.socket:
    """Return a bound socket that records each connection that it accepts, and how many are open at that moment."""

    class Listener(socket.socket):
        def accept(self) -> tuple[socket.socket, Any]:
            connection, address = super().accept()
            accepted.append(connection)
            open_counts.append(sum(x.fileno() >= 0 for x in accepted))
            return connection, address

    listener = Listener()
    listener.bind(("127.0.0.1", 0))
    return listener


def test_refused_clients_that_do_not_answer_the_close_count_for_the_limit(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("plesio.wire.server.CLOSE_S", WAIT_S)
    accepted: list[socket.socket] = []
    open_counts: list[int] = []

    async def main() -> None:
        it, context = ServerAndClients(), side(folder, "ours", "node").client
        server = await serve(
            counting_listener(accepted, open_counts), token=TOKEN, on_channel=it.on_channel, on_message=it.on_message,
            on_close=it.on_close, on_refused=it.on_refused, tls=side(folder, "ours", "run", serves=True),
            auth_deadline_s=WAIT_S, max_connections=2,
        )  # fmt: skip

        def refused_client() -> ssl.SSLSocket:
            client = context.wrap_socket(socket.create_connection(server.address, WAIT_S), server_hostname="run")
            client.sendall(b"no greeting" * 10)
            assert client.recv(1)
            return client

        with contextlib.ExitStack() as stack:
            for _ in range(20):
                stack.enter_context(await asyncio.to_thread(refused_client))
            await server.close()
        assert len(it.refused) == 20

    run(main())
    assert max(open_counts) <= 2 + 3


def test_waiting_connections_are_not_accepted_faster_than_the_oldest_are_closed(folder: Path) -> None:
    accepted: list[socket.socket] = []
    open_counts: list[int] = []

    async def main() -> None:
        it, listener = ServerAndClients(), counting_listener(accepted, open_counts)
        server = await serve(
            listener, token=TOKEN, on_channel=it.on_channel, on_message=it.on_message, on_close=it.on_close,
            on_refused=it.on_refused, tls=side(folder, "ours", "run", serves=True), auth_deadline_s=WAIT_S,
            max_connections=2,
        )  # fmt: skip
        with contextlib.ExitStack() as stack:
            for _ in range(40):  # the event loop does not run here, so all connections wait together
                stack.enter_context(socket.create_connection(server.address, WAIT_S))
            await it.until(lambda: len(it.refused) == 38)
            await server.close()

    run(main())
    assert len(accepted) == 40 and max(open_counts) <= 2 + 3  # it takes some turns of the loop to close a connection


@pytest.mark.parametrize("first", [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x00\x05hello", b"\xff" * 4096, b"\x16"])
def test_invalid_first_bytes_are_refused(folder: Path, first: bytes) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True), auth_deadline_s=0.5) as it:
            reader, writer = await asyncio.open_connection(*it.server.address)
            writer.write(first)
            await it.until(lambda: len(it.refused) == 1)
            with contextlib.suppress(ConnectionError):
                async with asyncio.timeout(WAIT_S):
                    await reader.read()
            writer.close()
            assert it.server.unauthenticated == {} and it.channels == []

    run(main())


def test_a_connection_that_sends_nothing_is_not_reported(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True)) as it:
            _, writer = await asyncio.open_connection(*it.server.address)
            writer.close()
            (await it.client(side(folder, "ours", "node"))).close()
            await it.until(lambda: len(it.closed) == 1)
            assert it.refused == [] and it.server.unauthenticated == {}

    run(main())


def unread(sock: socket.socket) -> int:
    """Return how many bytes the socket has not delivered yet."""
    count = array.array("i", [0])
    fcntl.ioctl(sock.fileno(), termios.FIONREAD, count)
    return count[0]


def test_an_incomplete_record_does_not_block_senders(folder: Path) -> None:
    ours, theirs = socket.socketpair()
    for each in (ours, theirs):
        each.settimeout(WAIT_S)
    server = side(folder, "ours", "run", serves=True).server
    assert server is not None
    coming, going = ssl.MemoryBIO(), ssl.MemoryBIO()
    far = server.wrap_bio(coming, going, server_side=True)

    def shake() -> None:
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                far.do_handshake()
                break
            theirs.sendall(going.read())
            coming.write(theirs.recv(1 << 16))
        theirs.sendall(going.read())

    with ThreadPoolExecutor(3) as threads:
        shaking = threads.submit(shake)
        channel = BlockingChannel(side(folder, "ours", "node").client.wrap_socket(ours), Limits(1 << 20, 0))
        shaking.result(WAIT_S)
        far.write(HEADER.pack(5, 0) + b"yours")
        record = going.read()
        theirs.sendall(record[:10])
        received = threads.submit(lambda: next(filter(None, iter(channel.receive, None))))
        try:
            wait_for(lambda: unread(channel.sock) == 0, "who receives takes the half", WAIT_S)
            threads.submit(channel.send, b"mine").result(WAIT_S)
            coming.write(theirs.recv(1 << 16))
            assert far.read(1 << 16) == HEADER.pack(4, 0) + b"mine"
        finally:
            theirs.sendall(record[10:])
        assert received.result(WAIT_S) == [b"yours"]
    channel.close()
    theirs.close()


def end_as_a_stranger(address: tuple[str, int], how: str) -> None:
    with socket.create_connection(address, WAIT_S) as sock, contextlib.suppress(OSError):
        if how == "no certificate":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            with context.wrap_socket(sock) as wrapped:
                wrapped.recv(1)
            return
        sock.sendall(b"\x16\x03\x01\x00\x04junk" if how == "junk" else b"\x16\x03\x01\x02\x00\x01")
        if how != "stalls":
            sock.shutdown(socket.SHUT_WR)
        while sock.recv(4096):
            pass


@pytest.mark.parametrize("how", ["ends", "junk", "no certificate", "stalls"])
def test_a_failed_handshake_frees_its_buffers_without_the_garbage_collector(folder: Path, how: str) -> None:
    def kept() -> int:
        return sum(type(x) is asyncio.sslproto.SSLProtocol for x in gc.get_objects())

    async def main() -> None:
        deadline_s = 0.2 if how == "stalls" else WAIT_S
        async with serving(side(folder, "ours", "run", serves=True), auth_deadline_s=deadline_s) as it:
            for _ in range(5):
                await asyncio.to_thread(end_as_a_stranger, it.server.address, how)
            await asyncio.to_thread(wait_for, lambda: kept() <= before, "the connections are freed", WAIT_S)

    gc.collect()
    gc.disable()  # a coordinator collects so rarely that a stranger could fill its memory
    try:
        before = kept()
        run(main())
    finally:
        gc.enable()


def test_a_burst_of_slow_handshakes_leaves_turns_of_the_event_loop_to_other_work(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, turn = side(folder, "ours", "run", serves=True), 0
    answered_in: list[int] = []
    ordinary, hello = ssl.SSLObject.do_handshake, ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        own.client.wrap_bio(ssl.MemoryBIO(), hello).do_handshake()

    def slow_step(self: Any) -> None:
        self.steps = getattr(self, "steps", 0) + 1
        if self.steps == 2:  # the first step comes before any data
            answered_in.append(turn)
            time.sleep(0.03)
        ordinary(self)

    async def main() -> None:
        nonlocal turn
        async with serving(own, auth_deadline_s=WAIT_S) as it:
            with contextlib.ExitStack() as stack:
                strangers = [stack.enter_context(socket.create_connection(it.server.address)) for _ in range(12)]
                while len(it.server.listener._tasks) <= len(strangers):  # until the server has accepted all of them
                    await asyncio.sleep(0)
                for stranger, data in zip(strangers, [hello.read()] * len(strangers), strict=True):
                    stranger.sendall(data)
                while len(answered_in) < len(strangers):
                    turn += 1
                    await asyncio.sleep(0)

    monkeypatch.setattr(ssl.SSLObject, "do_handshake", slow_step)
    run(main())
    assert len(set(answered_in)) == len(answered_in)


def test_slow_records_of_clients_without_a_token_leave_turns_to_other_work(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, turn = side(folder, "ours", "run", serves=True), 0
    read_in: list[int] = []
    ordinary = ssl.SSLObject.read

    def slow_read(self: Any, *args: Any) -> Any:  # Python cannot send KeyUpdates, so a large record stands for them
        result = ordinary(self, *args)
        if result and not hasattr(self, "was_slow"):
            self.was_slow = True
            read_in.append(turn)
            time.sleep(0.03)
        return result

    async def main() -> None:
        nonlocal turn
        async with serving(own, auth_deadline_s=WAIT_S) as it:
            with contextlib.ExitStack() as stack:
                links = [socket.create_connection(it.server.address, WAIT_S) for _ in range(12)]
                strangers = [stack.enter_context(await asyncio.to_thread(own.client.wrap_socket, x)) for x in links]
                while any(channel.opening for channel in it.server.unauthenticated):
                    await asyncio.sleep(0)
                for stranger in strangers:
                    stranger.sendall(b"x" * 4000)
                while len(read_in) < len(strangers):
                    turn += 1
                    await asyncio.sleep(0)

    monkeypatch.setattr(ssl.SSLObject, "read", slow_read)
    run(main())
    assert len(set(read_in)) == len(read_in)


@pytest.mark.parametrize("has_token", [False, True])
def test_an_http_server_paces_slow_records_until_it_has_the_token(folder: Path, has_token: bool) -> None:
    own, turn, opened, read_in = side(folder, "ours", "run", serves=True), 0, list[Any](), list[int]()

    class Slow(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            opened.append(transport)

        def data_received(self, data: bytes) -> None:
            read_in.append(turn)
            time.sleep(0.03)

    async def main() -> None:
        nonlocal turn
        listener = HttpListener(socket.create_server(("127.0.0.1", 0)).detach())
        server = await asyncio.get_running_loop().create_server(Slow, sock=listener, ssl=own.server)
        with contextlib.closing(server), contextlib.ExitStack() as stack:
            links = [socket.create_connection(listener.getsockname(), WAIT_S) for _ in range(6)]
            clients = [stack.enter_context(await asyncio.to_thread(own.client.wrap_socket, x)) for x in links]
            while len(opened) < len(clients):
                await asyncio.sleep(0)
            for client in clients:
                listener.trust(client.getsockname() if has_token else ("elsewhere", 0))
                client.sendall(b"x")
            for transport in opened:
                stack.callback(transport.abort)
                (arrival := select.poll()).register(transport.get_extra_info("socket"), select.POLLIN)
                assert arrival.poll(1000 * WAIT_S)
            while len(read_in) < len(clients):
                turn += 1
                await asyncio.sleep(0)

    run(main())
    assert len(set(read_in)) == (1 if has_token else 6)


def test_a_blocking_client_without_a_certificate_is_told_which_files_it_needs(folder: Path) -> None:
    async def main() -> None:
        async with serving(side(folder, "ours", "run", serves=True)) as it:
            pinned = load(str(folder / "ours" / "run.pem"))
            with pytest.raises(WireError, match="certificate required.*CERT,KEY,CA"):
                await asyncio.to_thread(blocking.connect, *it.server.address, TOKEN, "client", pinned)

    run(main())
