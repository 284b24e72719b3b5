"""An attacker between a client and a server never sees the token, and cannot use what it sees."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import socket
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from plesio.cli import cert
from plesio.errors import PlesioError, TlsRefused, TokenRefused, WireError
from plesio.wire import addresses, blocking, channel, handshake
from plesio.wire.frames import HEADER, header
from plesio.wire.handshake import Ticket, machine_id
from plesio.wire.server import serve
from plesio.wire.tls import Tls, load

TOKEN = "a secret of the test"
WAIT_S = 150.0
Answer = Callable[[bytes], Awaitable[bytes]]


def ignore(*_: Any) -> None:
    pass


@pytest.fixture(params=["asyncio", "blocking"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


async def read(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(HEADER.unpack(await reader.readexactly(HEADER.size))[0])


@contextlib.asynccontextmanager
async def real_server(tls: Tls | None = None, context: Any = None) -> AsyncIterator[Answer]:
    """Yield a function that sends a frame to a real server, and returns its answer."""
    server = await serve(("127.0.0.1", 0), token=TOKEN, on_channel=ignore, on_message=ignore, on_close=ignore, tls=tls)
    reader, writer = await asyncio.open_connection(*server.address, ssl=context)

    async def answer(body: bytes) -> bytes:
        writer.write(header(len(body), 0) + body)
        return await read(reader)

    try:
        yield answer
    finally:
        writer.close()
        await server.close()


async def connect_to(
    answer: Answer, kind: str, seen: list[bytes], tls: Tls | None = None, token: str | Ticket = TOKEN
) -> None:
    """Connect a client to the attacker, which records the client's frames and answers them."""

    async def attack(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            while True:
                seen.append(await read(reader))
                body = await answer(seen[-1])
                writer.write(header(len(body), 0) + body)

    with contextlib.closing(await asyncio.start_server(attack, "127.0.0.1", 0, ssl=tls and tls.server)) as attacker:
        address = attacker.sockets[0].getsockname()
        if kind == "blocking":
            (await asyncio.to_thread(blocking.connect, *address, token, "client", tls)).close()
        else:
            (await channel.connect(*address, token, "client", "control", ignore, ignore, tls)).close()


def test_a_recorded_handshake_has_no_token_and_cannot_be_replayed(kind: str) -> None:
    async def main() -> None:
        seen: list[bytes] = []
        async with real_server() as answer:
            await connect_to(answer, kind, seen)
        assert TOKEN.encode() not in b"".join(seen)
        async with real_server() as answer:
            replies = [msgspec.msgpack.decode(await answer(body)) for body in seen]
        assert replies[-1]["wrong_token"] and not any(reply["proof"] for reply in replies)

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_a_client_that_forgets_tls_gives_away_neither_the_token_nor_access(kind: str, tmp_path: Path) -> None:
    cert.make(tmp_path / "certs", ["a"], [], 1)
    tls = load(f"{tmp_path}/certs/a.pem,{tmp_path}/certs/a-key.pem", serves=True)

    async def main() -> None:
        for context, error in ((None, TlsRefused), (tls.client, TokenRefused)):  # the second attacker adds TLS itself
            seen: list[bytes] = []
            async with real_server(tls, context) as answer:
                with pytest.raises(error):
                    await connect_to(answer, kind, seen)
            assert seen and TOKEN.encode() not in b"".join(seen)

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_with_tls_a_holder_of_a_servers_certificate_cannot_pass_a_handshake_on(kind: str, tmp_path: Path) -> None:
    cert.make(tmp_path, ["a"], [], 1)
    tls = load(f"{tmp_path}/a.pem,{tmp_path}/a-key.pem,{tmp_path}/ca.pem", serves=True)

    async def main() -> None:
        async with real_server(tls, tls.client) as answer:
            with pytest.raises(TokenRefused):
                await connect_to(answer, kind, [], tls)

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_a_ticket_grants_no_other_role_and_only_its_issuer_can_answer_it(kind: str) -> None:
    ticket = Ticket.issue("the servers' secret", TOKEN)

    async def pretend(body: bytes) -> bytes:
        seen = frames[0], b"challenge", b"", handshake.PROTOCOL_VERSION, 0
        return msgspec.msgpack.encode({"ok": True, "challenge": seen[1], "proof": handshake.proof(TOKEN, "server", *seen)})

    async def main() -> None:
        await connect_to(pretend, kind, frames)
        frames.clear()
        with pytest.raises(WireError, match="does not belong to the run"):
            await connect_to(pretend, kind, frames, token=ticket)
        server = await serve(
            ("127.0.0.1", 0), token=TOKEN, on_channel=ignore, on_message=ignore, on_close=ignore,
            role_tokens={"launcher": "another token"}, ticket_secret="the servers' secret",
        )  # fmt: skip
        (await channel.connect(*server.address, ticket, "learner", "control", ignore, ignore)).close()
        with pytest.raises(WireError, match="ticket is from another run"):
            await channel.connect(*server.address, ticket, "launcher", "control", ignore, ignore)
        await server.close()

    frames: list[bytes] = []
    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_the_role_cannot_be_changed_on_the_way(kind: str) -> None:
    async def main() -> None:
        async with real_server() as answer:
            with pytest.raises(TokenRefused):
                await connect_to(lambda body: answer(body.replace(b"client", b"viewer")), kind, [])

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_a_server_without_the_token_is_refused(kind: str) -> None:
    async def mirror(body: bytes) -> bytes:
        return msgspec.msgpack.encode({"ok": True, "proof": body})

    with pytest.raises(TokenRefused, match="does not have the token"):
        asyncio.run(asyncio.wait_for(connect_to(mirror, kind, []), WAIT_S))


@pytest.mark.parametrize("forged", [{"epoch": 10**6}, {"v": 3}])
def test_the_epoch_and_the_version_cannot_be_changed_on_the_way(kind: str, forged: dict[str, int]) -> None:
    async def main() -> None:
        async with real_server() as answer:

            async def forge(body: bytes) -> bytes:
                return msgspec.msgpack.encode(msgspec.msgpack.decode(await answer(body)) | forged)

            with pytest.raises(TokenRefused, match="does not have the token"):
                await connect_to(forge, kind, [])

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


@pytest.mark.parametrize("flag", ["ok", "wrong_token", "wants_tls", "wrong_version"])
def test_a_strangers_refusal_has_no_control_characters(flag: str) -> None:
    async def refuse(body: bytes) -> bytes:
        return msgspec.msgpack.encode({"ok": False, "error": "go\x1b[2J\x9b\naway", flag: flag != "ok"})

    with pytest.raises(PlesioError, match="go.*away") as refusal:
        asyncio.run(asyncio.wait_for(connect_to(refuse, "asyncio", []), WAIT_S))
    assert str(refusal.value).isprintable()


def test_a_relayed_search_for_the_leader_opens_no_connection() -> None:
    async def main() -> None:
        accepted: list[object] = []
        server = await serve(
            ("127.0.0.1", 0), token=TOKEN, on_channel=accepted.append, on_message=lambda *got: accepted.append(got),
            on_close=ignore,
        )  # fmt: skip
        from_leader, to_leader = await asyncio.open_connection(*server.address)

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer):
                for source, target in 2 * [(reader, to_leader), (from_leader, writer)]:
                    body = await read(source)
                    target.write(header(len(body), 0) + body)

        with contextlib.closing(await asyncio.start_server(relay, "127.0.0.1", 0)) as stranger:
            address = stranger.sockets[0].getsockname()
            assert await asyncio.to_thread(blocking.leader_search(*address, TOKEN, "client", None).find) == address
        assert not accepted
        to_leader.write(header(6, 0) + b"a task")
        with contextlib.suppress(ConnectionError):
            await from_leader.read()
        assert not accepted
        to_leader.close()
        await server.close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_with_tls_a_peer_leaves_a_relay_for_the_leader_itself(kind: str, tmp_path: Path) -> None:
    cert.make(tmp_path, ["a"], [], 1)
    tls = load(f"{tmp_path}/a.pem,{tmp_path}/a-key.pem,{tmp_path}/ca.pem", serves=True)
    hidden, direct = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    addresses.stop_listening(direct)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(*hidden.getsockname())
        await asyncio.gather(forward(reader, far_writer), forward(far_reader, writer))

    async def scenario() -> None:
        lead = functools.partial(serve, token=TOKEN, on_channel=ignore, on_message=ignore, on_close=ignore, tls=tls, epoch=2)
        servers, stranger = [await lead(hidden)], await asyncio.start_server(relay, "127.0.0.1", 0)
        arguments = f"127.0.0.1:{stranger.sockets[0].getsockname()[1]},127.0.0.1", direct.getsockname()[1], TOKEN, "client"
        if kind == "blocking":
            with contextlib.closing(await asyncio.to_thread(blocking.connect, *arguments, tls)) as link:
                servers.append(await lead(direct))
                assert await asyncio.to_thread(link.ready, 60)
                with pytest.raises(WireError):
                    link.receive()
        else:
            relayed = await channel.connect(*arguments, "control", ignore, ignore, tls)
            servers.append(await lead(direct))
            await asyncio.wait_for(relayed.wait_closed(), 60)
        with contextlib.closing(await asyncio.to_thread(blocking.connect, *arguments, tls)) as link:
            assert link.sock.getpeername() == direct.getsockname()
        stranger.close()
        for server in servers:
            await server.close()

    asyncio.run(asyncio.wait_for(scenario(), WAIT_S))


@pytest.mark.parametrize(("machine", "preference"), [(machine_id(), 2.5), ("another machine", 2)], ids=["own", "other"])
def test_a_loopback_address_is_direct_only_on_this_machine(
    machine: str, preference: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cert.make(tmp_path, ["a"], [], 1)
    tls = load(f"{tmp_path}/a.pem,{tmp_path}/a-key.pem,{tmp_path}/ca.pem", serves=True)
    monkeypatch.setattr("plesio.wire.server.machine_id", lambda: machine)

    async def scenario() -> None:
        handlers = dict.fromkeys(("on_channel", "on_message", "on_close"), ignore)
        server = await serve(("127.0.0.1", 0), token=TOKEN, tls=tls, epoch=2, **handlers)
        with contextlib.closing(await asyncio.to_thread(blocking.connect, *server.address, TOKEN, "client", tls)) as link:
            assert link.preference == preference
        await server.close()

    asyncio.run(asyncio.wait_for(scenario(), WAIT_S))


def test_a_closed_tls_channel_is_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    cert.make(tmp_path, ["a"], [], 1)
    tls = load(f"{tmp_path}/a.pem,{tmp_path}/a-key.pem,{tmp_path}/ca.pem", serves=True)

    async def scenario() -> None:
        kept = weakref.WeakSet[channel.Channel]()
        server = await serve(("127.0.0.1", 0), token=TOKEN, tls=tls, on_channel=kept.add, on_message=ignore, on_close=ignore)
        for _ in range(5):
            (await asyncio.to_thread(blocking.connect, *server.address, TOKEN, "client", tls)).close()
        while len(kept) > 1:  # the listener may still refer to its newest channel
            await asyncio.sleep(0.01)
        await server.close()

    gc.disable()
    try:
        asyncio.run(asyncio.wait_for(scenario(), WAIT_S))
    finally:
        gc.enable()
