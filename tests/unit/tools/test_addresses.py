"""Peers with a list of addresses find the leader, and leave it for its successor."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from chaos.processes import children
from chaos.waiting import free_port
from plesio.cli.options import read_address
from plesio.clock import SystemClock
from plesio.errors import PortInUse, TokenRefused, UserError, WireError
from plesio.pool.coordinator import PoolCoordinator
from plesio.wire import addresses, blocking, channel
from plesio.wire.reconnect import connect_and_serve, keep_connected
from plesio.wire.server import Server, serve

TOKEN = "a token of the test"


def ignore(*_: object) -> None:
    pass


async def lead(listener: socket.socket, epoch: int, token: str = TOKEN, journal_id: str = "own") -> Server:
    return await serve(
        listener, token=token, on_channel=ignore, on_message=ignore, on_close=ignore, epoch=epoch, journal_id=journal_id
    )


def test_a_list_is_split_into_addresses() -> None:
    assert addresses.split("::1]:1, b:2,[::2", 3) == [("::1", 1), ("b", 2), ("::2", 3)]
    with pytest.raises(UserError, match="write HOST:PORT,HOST:PORT"):
        addresses.split("a,b", 7710)


@pytest.mark.parametrize(("epoch", "journal_id"), [(1, "own"), (9, "another"), (9, "")])
def test_peers_leave_a_leader_with_an_open_connection_only_for_a_higher_epoch(epoch: int, journal_id: str) -> None:
    async def scenario() -> None:
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
        host, _, port = ",".join(f"127.0.0.1:{s.getsockname()[1]}" for s in listeners).rpartition(":")
        for listener in listeners:
            addresses.stop_listening(listener)
        with pytest.raises(WireError, match="no leading coordinator"):
            blocking.connect(host, int(port), TOKEN, "client")
        servers = [await lead(listeners[1], 2)]
        with pytest.raises(TokenRefused):
            await channel.connect(host, int(port), "wrong", "client", "control", ignore, ignore)
        first = await channel.connect(host, int(port), TOKEN, "client", "control", ignore, ignore)
        second = await asyncio.to_thread(blocking.connect, host, int(port), TOKEN, "client")
        servers.append(await lead(listeners[0], epoch, journal_id=journal_id))
        probes: asyncio.Queue[object] = asyncio.Queue()
        accept = servers[-1]._on_proof
        servers[-1]._on_proof = lambda *proof: probes.put_nowait(accept(*proof))  # type: ignore[method-assign]
        for _ in range(4):
            await probes.get()
        first.send(b"still open")
        second.send(b"still open")
        servers.append(await lead(listeners[2], 3))
        await first.wait_closed()
        assert await asyncio.to_thread(second.ready, 60)
        with pytest.raises(WireError):
            second.receive()
        second.close()
        for server in servers:
            await server.close()

    asyncio.run(asyncio.wait_for(scenario(), 120))


@pytest.mark.parametrize("blocks", [False, True])
def test_a_stranger_at_one_address_ends_only_the_first_connection(blocks: bool) -> None:
    async def scenario() -> None:
        first, second = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
        host, port = f"127.0.0.1:{first.getsockname()[1]},127.0.0.1", second.getsockname()[1]
        addresses.stop_listening(second)
        servers, seen = [await lead(first.dup(), 1)], list[object]()

        def use(link: blocking.BlockingChannel | channel.Channel) -> None:
            seen.append(link.epoch)
            if link.epoch == 2:
                link.close()
                raise LookupError("the successor")
            if isinstance(link, blocking.BlockingChannel):
                link.ready(60)  # until the leader closes the connection
                link.close()
                raise WireError("lost")

        def failed(error: Exception) -> None:
            seen.append(type(error))
            assert len(seen) < 1000

        async def peer(token: str) -> None:
            if blocks:
                await asyncio.to_thread(connect_and_serve, lambda: blocking.connect(host, port, token, "slot"), use, failed)
            else:
                await keep_connected(host, port, token, "slot", use, ignore, on_failed=failed)

        async def until(event: object) -> None:
            while event not in seen and not task.done():
                await asyncio.sleep(0.01)

        with pytest.raises(TokenRefused):
            await peer("wrong")
        task = asyncio.create_task(peer(TOKEN))
        await until(1)
        await servers.pop().close()
        servers.append(await lead(first, 1, "the token of a stranger"))
        await until(TokenRefused)
        servers.append(await lead(second, 2))
        with pytest.raises(LookupError, match="the successor"):
            await task
        for server in servers:
            await server.close()

    asyncio.run(asyncio.wait_for(scenario(), 120))


def stranger_can_listen(port: int, option: int) -> bool:
    with socket.socket() as stranger, contextlib.suppress(OSError):
        stranger.setsockopt(socket.SOL_SOCKET, option, 1)
        stranger.bind(("127.0.0.1", port))
        stranger.listen()
        return True
    return False


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
@pytest.mark.parametrize("chosen", [False, True])
def test_no_other_program_can_listen_on_a_standbys_port(host: str, chosen: bool) -> None:
    async def scenario() -> None:
        with socket.create_server((host, free_port() if chosen else 0)) as listener:
            port = listener.getsockname()[1]
            for epoch in (1, 2):  # the second time, the closed connection of the first leader still has the port
                addresses.stop_listening(listener)
                assert not any(stranger_can_listen(port, option) for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT))
                with pytest.raises(ConnectionRefusedError):
                    await channel.connect("127.0.0.1", port, TOKEN, "client", "control", ignore, ignore)
                server = await lead(listener.dup(), epoch)
                peer = await channel.connect("127.0.0.1", port, TOKEN, "client", "control", ignore, ignore)
                await server.close()
                await peer.wait_closed()
        assert stranger_can_listen(port, socket.SO_REUSEADDR)  # so the command can start again at once

    asyncio.run(asyncio.wait_for(scenario(), 120))


def test_a_standby_whose_coordinator_was_restarted_keeps_its_connections_when_it_leads() -> None:
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        for _ in range(2):  # each coordinator of a standby does this
            addresses.stop_listening(listener)
        addresses.start_listening(listener)
        with socket.create_connection(listener.getsockname(), 60), listener.accept()[0] as accepted:
            accepted.setblocking(False)
            with pytest.raises(BlockingIOError):  # no data yet, and not the end of the stream
                accepted.recv(1)


def test_a_standby_that_has_lost_its_port_says_so() -> None:
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        listener.shutdown(socket.SHUT_RD)
        with socket.create_server(listener.getsockname()), pytest.raises(PortInUse, match="another program has taken"):
            asyncio.run(lead(listener, 1))


def test_a_strangers_refusal_does_not_end_a_worker_that_was_accepted(tmp_path: Path) -> None:
    async def scenario(listener: socket.socket) -> None:
        async def until(condition: Callable[[], object]) -> None:
            while not condition():
                assert worker.poll() is None, output.read_text()
                await asyncio.sleep(0.02)

        def joined(server: Server) -> bool:
            return {link.role for link in server.channels - set(server.silent)} == {"node", "slot"}

        pool = await lead(listener.dup(), 1)
        await until(lambda: joined(pool))
        slots, refusals = children(worker.pid), list[str]()
        await pool.close()
        stranger = await lead(listener.dup(), 1, "the token of a stranger")
        stranger.on_refused = lambda peer, reason: refusals.append(reason)
        await until(lambda: len(refusals) >= 6 and "the token does not match" in output.read_text())
        await stranger.close()
        pool = await lead(listener.dup(), 1)
        await until(lambda: joined(pool))
        assert children(worker.pid) == slots
        await pool.close()

    output, token = tmp_path / "output", tmp_path / "token"
    token.write_text(TOKEN)
    token.chmod(0o600)
    with socket.create_server(("127.0.0.1", 0)) as listener, output.open("w") as out:
        options = ["--join", f"127.0.0.1:{listener.getsockname()[1]}", "--slots", "1", "--token-file", str(token)]
        command = [sys.executable, "-m", "plesio", "worker", *options]
        with subprocess.Popen(command, cwd=tmp_path, stderr=out, stdout=out) as worker:
            try:
                asyncio.run(asyncio.wait_for(scenario(listener), 150))
            finally:
                worker.kill()


def test_a_leaders_second_name_is_tried_rarely_but_still_leads_to_a_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "PROBE_S", 0.0)
    left, pauses, probed_after = threading.Event(), list[None](), list[int]()

    def probe(_: addresses.HostPort) -> int:
        probed_after.append(len(pauses))
        return 2 if len(probed_after) == 1 else 3

    search = addresses.LeaderSearch([("10.0.0.1", 1), ("trainer", 1)], probe)
    search.watch(("10.0.0.1", 1), 2, lambda: bool(pauses.append(None)), left.set)
    assert left.wait(60) and probed_after[1] - probed_after[0] >= 100


def test_a_name_that_means_loopback_on_its_own_machine_is_refused_for_listening(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostbyname", lambda name: "10.0.0.2" if name == "spare" else "127.0.1.1")
    with pytest.raises(UserError, match=r"'trainer' means 127\.0\.1\.1.*--listen 0\.0\.0\.0:7710"):
        read_address("trainer:7710", "--listen")
    for host, option in (("spare", "--listen"), ("localhost", "--listen"), ("127.0.1.1", "--listen"), ("trainer", "--join")):
        assert read_address(f"{host}:1", option) == (host, 1)


@pytest.mark.parametrize("blocks", [False, True])
def test_a_peer_does_not_return_to_the_leader_that_it_has_left_although_that_one_answers_first(blocks: bool) -> None:
    async def scenario() -> None:
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
        host, _, port = ",".join(f"127.0.0.1:{s.getsockname()[1]}" for s in listeners).rpartition(":")
        addresses.stop_listening(listeners[1])

        async def connect() -> channel.Channel | blocking.BlockingChannel:
            if blocks:
                return await asyncio.to_thread(blocking.connect, host, int(port), TOKEN, "client")
            return await channel.connect(host, int(port), TOKEN, "client", "control", ignore, ignore)

        old = await lead(listeners[0], 1)  # it is cut off from its database, so it does not learn of its successor
        first = await connect()
        new = await lead(listeners[1], 2)
        await (first.wait_closed() if isinstance(first, channel.Channel) else asyncio.to_thread(first.ready, 60))
        first.close()
        probes: asyncio.Queue[object] = asyncio.Queue()
        held = list[Callable[[], None]]()
        old_proof, new_proof = old._on_proof, new._on_proof
        old._on_proof = lambda *proof: probes.put_nowait(old_proof(*proof))  # type: ignore[method-assign]
        new._on_proof = lambda *proof: held.append(lambda: new_proof(*proof))  # type: ignore[method-assign]
        connecting = asyncio.create_task(connect())
        for _ in range(2):  # the successor is busy until the old leader has answered twice
            await probes.get()
        new._on_proof = new_proof  # type: ignore[method-assign]
        for answer in held:
            answer()
        with contextlib.closing(await connecting) as second:
            assert second.epoch == 2
        await old.close()
        await new.close()

    asyncio.run(asyncio.wait_for(scenario(), 120))


@pytest.mark.parametrize("later", [1, OSError("refused")])
def test_a_peer_accepts_a_lower_epoch_when_the_higher_one_is_gone(later: int | OSError) -> None:
    first, second = ("restored", 1), ("lost", 1)
    answers: dict[addresses.HostPort, int | OSError] = {first: OSError("refused"), second: 7}

    def probe(address: addresses.HostPort) -> int:
        if isinstance(answer := answers[address], OSError):
            raise answer
        return answer

    assert addresses.LeaderSearch([second], probe).find() == second
    answers.update({first: 3, second: later})  # as after the database was restored from a backup
    assert addresses.LeaderSearch([first, second], probe).find() == first


def test_a_pool_without_a_database_gets_no_client_of_a_list_although_it_has_the_token(tmp_path: Path) -> None:
    async def scenario(own: socket.socket, other: socket.socket) -> None:
        host, port = f"127.0.0.1:{own.getsockname()[1]},127.0.0.1", other.getsockname()[1]
        stray, said = PoolCoordinator(tmp_path, TOKEN, SystemClock(), None, "normal", embedded=False), list[str]()
        stray.say = said.append
        serving = asyncio.create_task(stray.run(own))
        try:
            (await asyncio.to_thread(blocking.connect, *own.getsockname(), TOKEN, "client", None, 60.0)).close()
            addresses.stop_listening(other)  # the real pool's coordinator restarts
            with pytest.raises(WireError, match=r"this pool has no database.*PLESIO_STORE"):
                await channel.connect(host, port, TOKEN, "client", "control", ignore, ignore)
            real = await lead(other, 9)
            with contextlib.closing(await channel.connect(host, port, TOKEN, "client", "control", ignore, ignore)) as made:
                assert made.epoch == 9
            await real.close()
            assert len([line for line in said if "this pool has no database" in line]) == 1
        finally:
            stray.stopping.set()
            await serving

    own, other = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    with own, other, mock.patch("plesio.pool.coordinator.gc"):
        asyncio.run(asyncio.wait_for(scenario(own, other), 120))


def test_the_threads_that_watch_standbys_end_before_the_interpreter_does() -> None:
    code = (
        "import atexit, threading\n"
        "atexit.register(lambda: [x.join() for x in threading.enumerate() if x.daemon])\n"
        "from plesio.wire.addresses import LeaderSearch\n"
        "LeaderSearch([('b', 1)], lambda _: 0).watch(('a', 1), 1, lambda: False, print)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def test_a_hosts_own_worker_leaves_an_old_address_that_leads_to_the_new_leader(tmp_path: Path) -> None:
    (file := addresses.LeaderFile(tmp_path / "leader")).write(2, "new:1")
    file.watch(("old", 1), 2, (left := threading.Event()).is_set, left.set)
    assert left.wait(60)


def test_a_message_names_the_leader_and_not_its_file(tmp_path: Path) -> None:
    assert addresses.describe(f"@{tmp_path}/leader", 0) == f"the address in {tmp_path}/leader"
    addresses.LeaderFile(tmp_path / "leader").write(3, "far:7700")
    assert addresses.describe(f"@{tmp_path}/leader", 0) == "far:7700 (the leader)"


def test_a_short_attempt_does_not_wait_longer_for_a_machine_that_is_cut_off() -> None:
    with mock.patch("socket.create_connection", side_effect=TimeoutError) as dial, pytest.raises(TimeoutError):
        blocking.connect("127.0.0.1", 1, "token", "node", answer_s=1.0)
    assert dial.call_args.kwargs["timeout"] == 1.0
