"""Certificates that expire: the warnings, `plesio cert --renew`, and processes that use the new files without a restart."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import shutil
import ssl
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from cryptography import x509

from chaos.waiting import free_port, wait_printed
from plesio.cli import cert, doctor
from plesio.errors import TlsRefused, UserError
from plesio.pool.standby import candidate_at
from plesio.training import protocol as m
from plesio.training.core.spec import RunSpec
from plesio.training.launch.joiner import Joiner, Joining
from plesio.training.launch.standby import FailoverSupervisor
from plesio.training.launch.supervisor import Plan
from plesio.training.strategies.text import parse
from plesio.web.main import configure
from plesio.wire import blocking, tls
from plesio.wire.channel import connect
from plesio.wire.expiry import DAY_S, HOUR_S, first_expiry
from plesio.wire.server import Server, serve

TOKEN = "a secret"
WAIT_S = 150.0


def made(folder: Path, days_ago: float = 0, ca_days: int = cert.CA_DAYS) -> Path:
    """Make certificates for 90 days, for the host `a` and the node `b`, as `plesio cert` did some days ago."""
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days_ago)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cert, "_now", lambda: then)
        patch.setattr(cert, "CA_DAYS", ca_days)
        cert.make(folder, ["a"], ["b"], 90)
    return folder


def files(folder: Path, stem: str) -> str:
    return f"{folder}/{stem}.pem,{folder}/{stem}-key.pem,{folder}/ca.pem"


def ignore(*_: Any) -> None:
    pass


@contextlib.asynccontextmanager
async def server_with(folder: Path) -> AsyncIterator[Server]:
    own = tls.load(files(folder, "a"), serves=True)
    server = await serve(("127.0.0.1", 0), token=TOKEN, on_channel=ignore, on_message=ignore, on_close=ignore, tls=own)
    try:
        yield server
    finally:
        await server.close()


async def greet(server: Server, own: tls.Tls) -> None:
    (await connect(*server.address, TOKEN, "learner", "control", ignore, ignore, own)).close()


@pytest.mark.parametrize("days", [90, 36500])  # DER has another format for the years from 2050
def test_the_dates_are_those_that_cryptography_reads(tmp_path: Path, days: int) -> None:
    cert.make(tmp_path, ["a"], [], days)
    read = x509.load_pem_x509_certificate((tmp_path / "a.pem").read_bytes())
    dates = read.not_valid_before_utc.timestamp(), read.not_valid_after_utc.timestamp()
    assert first_expiry(tmp_path / "a.pem", None) == (tmp_path / "a.pem", *dates)


def test_a_ca_that_expires_first_is_named_but_not_an_expired_ca_beside_it(tmp_path: Path) -> None:
    folder, old = made(tmp_path / "c", 10, ca_days=20), made(tmp_path / "old", 100, ca_days=90)
    (folder / "ca.pem").write_bytes((old / "ca.pem").read_bytes() + (folder / "ca.pem").read_bytes())
    assert "ca.pem expires in 9 days" in tls.load(files(folder, "b")).expiry.describe(time.time() + 1)


@pytest.mark.parametrize("command", ["run x.py", "join h:1 --token-file no x.py", "up --order no", "locks", "web no"])
def test_a_command_warns_at_its_start(tmp_path: Path, typed_in: Callable[..., Any], command: str) -> None:
    """Each command ends at once, because of another mistake."""
    for days_ago, warnings in ((59.5, 0), (85.5, 1)):
        words = command.split()
        words.insert(len(words) - ("x.py" in words), f"--tls={files(made(tmp_path / str(days_ago), days_ago), 'a')}")
        said = typed_in(tmp_path, *words, code=2)
        assert said.count("a.pem expires in 4 days") == said.count("--renew") == warnings


def test_a_running_process_warns_as_time_passes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    text = files(made(tmp_path), "b")
    ends_s = tls.load(text).expiry.ends_s
    times_s = [ends_s - left_s for left_s in (31 * DAY_S, 20.7 * DAY_S, 20.2 * DAY_S, 5.5 * HOUR_S, -3.5 * DAY_S)]

    def sleep(_: float) -> None:
        if len(times_s) == 1:
            tls.WATCHED.discard(text)
        else:
            times_s.pop(0)

    monkeypatch.setattr(tls, "time", SimpleNamespace(time=lambda: times_s[0], sleep=sleep))
    tls.watch(text)
    wait_printed("b.pem expired 3 days ago")
    said = [line for line in capsys.readouterr().err.splitlines() if f"{tmp_path}/b.pem" in line]
    assert len(said) == 3 and "expires in 20 days" in said[0] and "expires in 5 hours" in said[1]


@pytest.mark.parametrize(("days_ago", "state"), [(0, "ok"), (80, "warning"), (91, "failed")])
def test_the_doctor_reports_the_expiry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days_ago: int, state: str
) -> None:
    monkeypatch.setattr(doctor, "check_machine", ignore)
    checks: list[Any] = []
    monkeypatch.setattr(doctor, "print_json", lambda result: checks.extend(result["checks"]))
    assert doctor.examine(None, None, tmp_path, True, files(made(tmp_path, days_ago), "b")) is (state != "failed")
    assert [(x["name"], x["state"], "--renew" in x["mend"]) for x in checks] == [("certificate", state, state != "ok")]


def test_renewed_and_added_certificates_work_with_the_old_ones(tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    old = made(tmp_path / "old", 80, ca_days=90)
    new = shutil.copytree(old, tmp_path / "new")
    shutil.copy(made(tmp_path / "other") / "a.pem", new / "stranger.pem")
    said = typed_in(tmp_path, "cert", "new", "--renew")
    assert "scp new/b.pem new/ca.pem b:" in said and "stranger" not in said
    typed_in(tmp_path, "cert", "new", "--node", "c")
    assert all(key.read_bytes() == (new / key.name).read_bytes() for key in old.glob("*-key.pem"))
    assert all(tls.load(files(new, stem)).expiry.ends_s > time.time() + 89 * DAY_S for stem in "abc")
    with pytest.raises(UserError, match="for clients only"):
        tls.load(files(new, "b"), serves=True)

    async def main() -> None:
        for host, node in ((old, files(new, "b")), (old, files(new, "c")), (new, files(old, "b"))):
            async with server_with(host) as server:
                await greet(server, tls.load(node))

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_an_expired_set_can_be_renewed_but_only_with_the_key_of_its_ca(tmp_path: Path) -> None:
    folder = made(tmp_path / "c", 100, ca_days=90)
    cert.renew_all(folder, 90)
    tls.load(files(folder, "a"), serves=True)
    shutil.copy(made(tmp_path / "other") / "ca-key.pem", folder)
    with pytest.raises(UserError, match="must hold exactly one CA"):
        cert.renew_all(folder, 90)
    (folder / "ca-key.pem").unlink()
    with pytest.raises(UserError, match="cannot read the CA"):
        cert.make(folder, [], ["c"], 90)


def test_servers_and_clients_use_replaced_files_without_a_restart(tmp_path: Path) -> None:
    host, new = made(tmp_path / "host"), made(tmp_path / "new")
    node = shutil.copytree(host, tmp_path / "node")
    one, two = tls.load(files(node, "b")), tls.load(files(node, "b"))

    async def main() -> None:
        async with server_with(host) as server:
            shutil.copytree(new, host, dirs_exist_ok=True)
            with pytest.raises(TlsRefused):
                await greet(server, one)
            shutil.copytree(new, node, dirs_exist_ok=True)
            await greet(server, one)
            (await asyncio.to_thread(blocking.connect, *server.address, TOKEN, "learner", two, WAIT_S)).close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_a_process_keeps_its_certificates_while_the_files_are_unusable(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    own = tls.load(files(made(tmp_path / "c"), "a"), serves=True)
    shutil.copy(made(tmp_path / "new") / "a.pem", tmp_path / "c")
    assert own.current() is own.current() is own
    assert capsys.readouterr().err.count(f"{tmp_path}/c/a-key.pem does not belong") == 1
    shutil.copytree(tmp_path / "new", tmp_path / "c", dirs_exist_ok=True)
    assert own.current() is own.current() is not own


@pytest.mark.parametrize("then_expired", [False, True])
def test_https_uses_a_renewed_certificate_without_a_restart_but_not_an_expired_one(
    tmp_path: Path, then_expired: bool
) -> None:
    listener = SimpleNamespace(setsockopt=ignore, trust=ignore)
    context = configure(lambda scope: None, listener, files(made(tmp_path, 80), "a")).ssl
    if not then_expired:
        cert.renew_all(tmp_path, 90)
    valid = (tmp_path / "a.pem").read_text()
    if then_expired:
        shutil.copytree(made(tmp_path / "old", 100), tmp_path, dirs_exist_ok=True)

    async def main() -> None:
        with contextlib.closing(await asyncio.start_server(lambda _, to: to.close(), "127.0.0.1", 0, ssl=context)) as server:
            shown = await asyncio.to_thread(ssl.get_server_certificate, server.sockets[0].getsockname())
            assert shown == valid

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_join_says_why_it_cannot_connect_again(tmp_path: Path) -> None:
    """The run has two addresses, and one of them is down. So the refusal of the other does not end the command."""
    host, other = made(tmp_path / "host"), made(tmp_path / "other")
    own = tls.load(files(shutil.copytree(host, tmp_path / "node"), "b"))

    async def main() -> None:
        said: asyncio.Queue[str] = asyncio.Queue()
        async with server_with(host) as server:
            address = f"127.0.0.1:{free_port()},127.0.0.1", server.address[1]
            joining = Joining(coordinator=address, token=TOKEN, folder=tmp_path, names=("x",), script="x.py", tls=own)
            joiner = Joiner(joining, ignore, said.put_nowait)
            running = asyncio.create_task(joiner.run())
            while joiner.channel is None:
                await asyncio.sleep(0.01)
            shutil.copytree(other, host, dirs_exist_ok=True)
            joiner.channel.abort()
            while "a certificate that this side does not trust" not in await said.get():
                pass
            joiner.stop_requested.set()
            await running

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


def test_a_standby_does_not_ask_for_the_lease_until_its_expired_certificate_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    candidate = candidate_at(tmp_path, "a", 1, True, tls.load(files(made(tmp_path, 80), "a"), serves=True))
    assert not candidate.obstacle()
    monkeypatch.setattr(tls, "time", SimpleNamespace(time=lambda: time.time() + 20 * DAY_S))
    assert "a.pem expired" in candidate.obstacle()
    cert.renew_all(tmp_path, 90)
    assert not candidate.obstacle()


def test_a_standby_whose_clock_is_before_its_certificate_does_not_ask_for_the_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    candidate = candidate_at(tmp_path, "a", 1, True, tls.load(files(made(tmp_path, 0), "a"), serves=True))
    monkeypatch.setattr(tls, "time", SimpleNamespace(time=lambda: time.time() - 2 * DAY_S))
    assert "a.pem is not valid yet; check this machine's clock" in candidate.obstacle()


def test_the_leader_of_a_run_says_that_a_standby_with_an_expired_certificate_cannot_take_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, said = tls.load(files(made(tmp_path, 80), "a"), serves=True), list[str]()
    plan = Plan(spec=RunSpec(run="r", learners=1, schedule=parse("sync")), run_dir=tmp_path, token=TOKEN, tls=own)
    leader, standby = (FailoverSupervisor(plan, ignore, said.append, None) for _ in range(2))
    standby.lease_file.create()
    standby.sockets["coordinator"] = mock.Mock(getsockname=lambda: ("b", 1))
    monkeypatch.setattr(standby, "send", lambda offer: leader.on_standbys(mock.Mock(), m.Standbys.of([offer])))
    monkeypatch.setattr(tls, "time", SimpleNamespace(time=lambda: time.time() + 20 * DAY_S))

    async def main() -> None:
        waiting = asyncio.create_task(standby._wait_to_lead())
        while len(said) < 2:
            await asyncio.sleep(0.01)
        assert "a.pem expired" in said[0] and "b:1 (cannot take over" in said[1] and "certificate" in said[1]
        cert.renew_all(tmp_path, 90)
        while said[-1] != "standbys of this run: b:1":
            await asyncio.sleep(0.01)
        waiting.cancel()

    asyncio.run(asyncio.wait_for(main(), 30))
