"""`plesio doctor` and `plesio top` with a real run, with fake servers, and with the files of a run."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import plesio
from chaos.waiting import free_port, wait_for
from plesio.cli import checks as c
from plesio.cli import doctor
from plesio.errors import ProtocolRefused, WireError
from plesio.pool.address import running_pool
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.probe import Exchange, Prober
from plesio.training.reports.events import read_events
from plesio.training.viewer import Target, Viewer
from plesio.version import VERSION
from plesio.wire import channel as wire
from plesio.wire import handshake as greeting
from plesio.wire.frames import header
from plesio.wire.reconnect import keep_connected
from plesio.wire.server import serve

PLESIO = [sys.executable, "-m", "plesio"]
SCRIPT = Path(__file__).parents[1] / "scripts" / "tiny.py"
TOKEN = "0123456789abcdef"


class Run:
    """A run with one learner, which is slow as long as the file `hold` exists. Its folder is `folder`/runs/r."""

    def __init__(self, folder: Path, epochs: int) -> None:
        self.folder = folder
        self.hold = folder / "hold"
        self.hold.touch()  # so that the run leaves the CPU to the test
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.token = folder / "secret"
        words = ["run", "--json", "--name", "r", "--learners", "1", "--epochs", str(epochs), "--listen", self.address]
        words += ["--token-file", str(self.token), "--start-rounds", "5", "--every", "8"]
        self.said = (folder / "said").open("w+")
        self.process = subprocess.Popen(
            [*PLESIO, *words, str(SCRIPT)], cwd=folder, stdout=subprocess.DEVNULL, stderr=self.said
        )

    @property
    def target(self) -> Target:
        return Target("127.0.0.1", self.port, self.token.read_text().strip())

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in read_events(self.folder / "runs" / "r") if event["type"] == kind]

    def began(self, rounds: int) -> bool:
        assert self.process.poll() is None, (self.folder / "said").read_text()
        return len(self.events("RoundClosed")) >= rounds

    def plesio(self, *words: str, code: int) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [*PLESIO, *words], cwd=self.folder, capture_output=True, text=True, timeout=90, check=False
        )
        said = done.stdout + done.stderr
        assert done.returncode == code and "Traceback" not in said, said
        assert self.token.read_text().strip() not in said
        return done

    def stop(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            try:
                self.process.wait(60)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait(10)
        self.said.close()


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    run = Run(tmp_path_factory.mktemp("looked-at"), 100_000)
    try:
        wait_for(lambda: run.began(6), "the run starts")
        yield run
    finally:
        run.stop()


def states(checks: list[dict[str, str]]) -> dict[str, str]:
    return {check["name"]: check["state"] for check in checks}


# -- doctor


def test_doctor_checks_a_connection_to_a_run(run: Run) -> None:
    done = run.plesio("doctor", run.address, "--token-file", str(run.token), "--json", code=0)
    told = json.loads(done.stdout)
    found = states(told["checks"])
    assert told["ok"] and "failed" not in found.values()
    assert {name: found[name] for name in found if name not in ("cores", "disk", "memory", "open files")} == {
        "python": "ok", "torch": "ok", "clock": "ok", "name": "ok", "token file": "ok", "direction": "ok",
        "coordinator port": "ok", "coordinator protocol": "ok", "coordinator token": "ok", "plesio version": "ok",
        "advertised address": "ok", "synchronizer port": "ok", "synchronizer protocol": "ok",
        "synchronizer token": "ok", "clock skew": "ok", "latency": found["latency"],
        "bandwidth to the run": found["bandwidth to the run"],
        "bandwidth from the run": found["bandwidth from the run"],
        "settings": found["settings"],
    }  # fmt: skip
    [settings] = [check for check in told["checks"] if check["name"] == "settings"]
    assert "a step takes" in settings["found"] and "parameters" in settings["found"]
    measured = told["measured"]
    assert abs(measured["clock_ahead_s"]) <= measured["clock_error_s"] + 1.0
    assert min(measured["up_bytes_per_s"], measured["down_bytes_per_s"], measured["round_trip_s"]) > 0


def test_doctor_without_a_token_checks_the_ports(run: Run) -> None:
    done = run.plesio("doctor", run.address, code=0)
    assert f"coordinator port: {run.address} accepts connections" in done.stdout
    assert f"synchronizer port: 127.0.0.1:{run.port + 1} accepts" in done.stdout
    assert "warning  token file: none given" in done.stdout


def test_doctor_and_top_report_a_wrong_token(run: Run) -> None:
    wrong = run.folder / "wrong"
    wrong.write_text("0" * 32)
    wrong.chmod(0o600)
    done = run.plesio("doctor", run.address, "--token-file", str(wrong), code=1)
    assert "FAILED   coordinator token: refused\n         copy the token file" in done.stdout
    assert "0" * 32 not in done.stdout + done.stderr
    done = run.plesio("top", run.address, "--token-file", str(wrong), code=2)
    assert "token" in done.stderr
    wrong.chmod(0o644)
    assert "chmod 600" in run.plesio("doctor", run.address, "--token-file", str(wrong), code=1).stdout
    assert "chmod 600" in run.plesio("top", run.address, "--token-file", str(wrong), code=2).stderr


@pytest.fixture
def closed() -> Iterator[int]:
    """A port on which no process listens or can listen."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


def test_doctor_and_top_report_a_closed_port(run: Run, closed: int) -> None:
    there = f"127.0.0.1:{closed}"
    done = run.plesio("doctor", there, "--token-file", str(run.token), code=1)
    assert f"FAILED   coordinator port: {there} refuses connections" in done.stdout and "--listen" in done.stdout
    done = run.plesio("top", there, "--token-file", str(run.token), code=2)
    assert f"no run answers at {there}" in done.stderr and "plesio doctor" in done.stderr


def test_a_viewer_can_neither_change_nor_slow_down_the_run(run: Run) -> None:
    drain, probe = m.encode(s.Drain()), m.encode(m.Probe(1, m.PROBE_BYTES))

    def refused_probes() -> int:
        return sum("before the last one was answered" in event["reason"] for event in run.events("PeerRefused"))

    async def refused(frames: list[tuple[bytes, bytes]], times: int = 0) -> None:
        """Send frames and wait for the end of the connection. Reads nothing before `times` probes were refused."""
        gone = asyncio.Event()
        target = run.target
        channel = await wire.connect(
            target.host, target.port, target.token, "viewer", "control", lambda *got: None, lambda *end: gone.set()
        )
        assert channel._transport is not None
        channel._transport.pause_reading()
        # One write, because the run may close the connection after any frame.
        channel._write(b"".join(header(len(body), len(payload)) + body + payload for body, payload in frames))
        async with asyncio.timeout(30):
            while refused_probes() < times:
                await asyncio.sleep(0.05)
        channel._transport.resume_reading()
        async with asyncio.timeout(30):
            await gone.wait()

    async def main() -> None:
        await refused([(drain, b"")])
        await refused([(m.encode(m.Probe(1, m.PROBE_BYTES + 1)), b"")])
        await refused([(m.encode(m.Probe(1, -1)), b"")])
        await refused([(m.encode(m.Probe(1)), bytes(m.PROBE_BYTES + 1))])
        await refused([(probe, b"")] * 64, times=1)
        prober = Prober()
        await prober.open(run.target)
        exchange = await prober.ask(up_bytes=m.PROBE_BYTES, down_bytes=m.PROBE_BYTES)
        assert exchange.down_bytes == m.PROBE_BYTES and exchange.answer.plesio == VERSION
        assert exchange.answer.run == "r" and exchange.answer.synchronizer is not None
        prober.close()

    asyncio.run(main())
    said = [event["reason"] for event in run.events("PeerRefused")]
    assert any("viewer may not send Drain" in reason for reason in said)
    assert refused_probes() == 1 and any("asked for a probe of more than" in reason for reason in said), said
    before = len(run.events("RoundClosed"))
    wait_for(lambda: len(run.events("RoundClosed")) > before + 2, "the run goes on")


# -- doctor against fakes


def examine(port: int, token_file: Path) -> Callable[[], Any]:
    checks: list[c.Check] = []

    async def main() -> dict[str, c.Check]:
        await asyncio.wait_for(
            doctor.check_connection("127.0.0.1", port, token_file, checks.append, lambda link: None), 60
        )
        return {check.name: check for check in checks}

    return main


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text(TOKEN)
    path.chmod(0o600)
    return path


def answer_of_another_protocol() -> bytes:
    body = msgspec.msgpack.encode(
        greeting.GreetingReply(False, "protocol version 1 is not 2; install it", wrong_version=True)
    )
    return header(len(body), 0) + body


@pytest.mark.parametrize(
    ("answer", "words"),
    [(answer_of_another_protocol(), "protocol version 1 is not 2"), (b"HTTP/1.1 400 Bad Request\r\n\r\n", "")],
)
def test_doctor_reports_another_protocol(answer: bytes, words: str, token_file: Path) -> None:
    async def main() -> None:
        async def on_stranger(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if await reader.read(1):
                writer.write(answer)
                await writer.drain()
            writer.close()

        server = await asyncio.start_server(on_stranger, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        found = await examine(port, token_file)()
        assert found["coordinator port"].state == "ok"
        check = found["coordinator protocol"]
        assert check.state == "failed" and words in check.found and check.mend
        assert "coordinator token" not in found and "synchronizer port" not in found
        server.close()

    asyncio.run(main())


@pytest.mark.parametrize("knows_probes", [True, False])
def test_doctor_reports_another_version_and_an_unreachable_synchronizer(
    knows_probes: bool, token_file: Path, closed: int
) -> None:
    nowhere = m.SynchronizerAt("0.0.0.0", closed)

    def on_message(channel: wire.Channel, body: bytes, payload: memoryview | None) -> None:
        if not knows_probes:
            raise WireError("not a message")
        probe = m.decode("to", body)
        answer = m.Probed(probe.number, time.time(), "9.9", "r", nowhere, journal_wait_s=20)
        channel.send(m.encode(answer), bytes(probe.size_bytes))

    async def main() -> None:
        server = await serve(
            ("127.0.0.1", 0),
            token=TOKEN,
            on_channel=lambda channel: None,
            on_message=on_message,
            on_close=lambda channel, error: None,
        )
        found = await examine(server.address[1], token_file)()
        assert found["coordinator protocol"].state == found["coordinator token"].state == "ok"
        version = found["plesio version" if knows_probes else "first answer"]
        assert version.state == "failed" and "install the same version" in version.mend
        if knows_probes:
            assert found["plesio version"].found == f"{VERSION} here, 9.9 there"
            assert found["advertised address"].state == "ok" and "database" in found["journal"].mend
            assert found["synchronizer port"].state == "failed"
            assert f"127.0.0.1:{nowhere.port}" in found["synchronizer port"].found
            assert found["clock skew"].state == "ok" and "bandwidth from the run" in found
        await server.close()

    asyncio.run(main())


@pytest.mark.parametrize("way", ["to", "from"])
def test_doctor_names_the_mtu_if_only_large_messages_get_lost(
    way: str, token_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_message(channel: wire.Channel, body: bytes, payload: memoryview | None) -> None:
        asked = m.decode("to", body)
        if not (len(payload or b"") if way == "to" else asked.size_bytes):
            channel.send(m.encode(m.Probed(asked.number, time.time(), VERSION, "r", None)))

    ask = Prober.ask

    async def ask_briefly(prober: Prober, up_bytes: int = 0, down_bytes: int = 0) -> Exchange:
        monkeypatch.setattr("plesio.training.probe.ANSWER_S", 0.05 if (up_bytes if way == "to" else down_bytes) else 30.0)
        return await ask(prober, up_bytes, down_bytes)

    async def main() -> None:
        server = await serve(
            ("127.0.0.1", 0), token=TOKEN, on_channel=lambda _: None, on_message=on_message, on_close=lambda *_: None
        )
        found = await examine(server.address[1], token_file)()
        [failed] = [check for check in found.values() if check.state == "failed"]
        assert failed.name == f"bandwidth {way} the run" and "MTU" in failed.mend
        await server.close()

    monkeypatch.setattr(Prober, "ask", ask_briefly)
    asyncio.run(main())


# -- top


@pytest.mark.parametrize("here", [VERSION, "9.9"])
def test_doctor_compares_the_version_of_a_pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, here: str) -> None:
    monkeypatch.setattr(doctor, "VERSION", here)
    with plesio.connect(folder=tmp_path, workers=1):
        pool = running_pool(tmp_path)
        assert pool is not None
        checks: list[c.Check] = []
        asyncio.run(doctor.check_connection(pool.host, pool.port, Path(pool.token_file), checks.append, print))
    assert checks[-1].name == "pool"
    assert [x.found for x in checks if x.state != "ok"] == [f"9.9 here, {VERSION} there"] * (here != VERSION)


def test_doctor_checks_the_leader_of_several_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(doctor, "check_machine", lambda *_: None)
    with plesio.connect(folder=tmp_path, workers=1):
        pool = running_pool(tmp_path)
        assert pool is not None
        assert doctor.examine((f"127.0.0.1:1,{pool.host}", pool.port), Path(pool.token_file), tmp_path, False)
        assert f"{pool.host}:{pool.port}" in (said := capsys.readouterr().out) and "standby port" not in said
        assert doctor.examine((f"224.0.0.1:1,{pool.host}", pool.port), Path(pool.token_file), tmp_path, False)
        assert "standby port: 224.0.0.1:1 does not answer" in capsys.readouterr().out  # TCP cannot reach a multicast address
        assert not doctor.examine(("127.0.0.1:1,127.0.0.1", 2), Path(pool.token_file), tmp_path, False)
    said = capsys.readouterr().out
    assert "127.0.0.1:1" in said and "127.0.0.1:2" in said


def test_the_viewer_of_the_exporter_finds_a_new_run_at_the_address_of_a_lost_one() -> None:
    async def check() -> None:
        shown, port = asyncio.Queue[m.Status](), free_port()
        viewer = Viewer(Target("127.0.0.1", port, TOKEN), shown.put_nowait, print)
        viewer.seen, viewer.forget_s = True, 0.0
        watching = asyncio.create_task(viewer.run())
        for secret in ("first run", "second run"):

            def greet(channel: wire.Channel, secret: str = secret) -> None:
                channel.send(m.encode(m.Standbys((), ticket=greeting.Ticket.issue(secret, TOKEN))))
                channel.send(m.encode(m.Status(None, None, secret, 0, 0, None, (0, 0), 0, 0, (), (), "", 0)))

            ignore: Any = lambda *_: None  # noqa: E731
            server = await serve(
                ("127.0.0.1", port), token=TOKEN, on_channel=greet, on_message=ignore, on_close=ignore, ticket_secret=secret
            )
            async with asyncio.timeout(60):
                while (await shown.get()).strategy != secret:
                    pass
            await server.close()
        viewer.stop()
        await watching

    asyncio.run(check())


def test_a_peer_gives_up_if_it_cannot_read_the_messages_of_its_server() -> None:
    async def check() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            server = await serve(
                listener, token="t", on_channel=lambda channel: channel.send(msgspec.msgpack.encode(["OfAnotherBuild"])),
                on_message=print, on_close=lambda *_: None, on_refused=print,
            )  # fmt: skip
            port = listener.getsockname()[1]
            peer = keep_connected("127.0.0.1", port, "t", "learner", print, lambda _, body, __: m.decode("from", body))
            try:
                await asyncio.wait_for(peer, 60)
            finally:
                await server.close()

    with pytest.raises(ProtocolRefused, match=r"cannot read .*OfAnotherBuild"):
        asyncio.run(check())


def test_top_shows_the_same_over_the_network_and_from_the_files(run: Run) -> None:
    words = ["--json", "--once"]
    far = json.loads(run.plesio("top", run.address, "--token-file", str(run.token), *words, code=0).stdout)
    near = json.loads(run.plesio("top", "runs/r", *words, code=0).stdout)
    newest = json.loads(run.plesio("top", *words, code=0).stdout)
    assert far.keys() == near.keys() == newest.keys()
    assert far["learners"][0].keys() == near["learners"][0].keys()
    same = ("strategy", "target", "live", "effective", "finished", "faults")
    assert {key: far[key] for key in same} == {key: near[key] for key in same}
    assert 0 < far["tokens"] <= near["tokens"] <= newest["tokens"]
    assert far["units"][1] == near["units"][1] and far["units"][0] <= near["units"][0]
    ours = [(x["name"], x["generation"]) for x in near["learners"]]
    assert ours == [(x["name"], x["generation"]) for x in far["learners"]] == [("learner-0", 1)]
    said = run.plesio("top", "runs/r", "--once", code=0).stdout
    assert "learner-0: " in said and "with 1 of 1 learner" in said


def test_top_needs_a_token_and_a_run(run: Run) -> None:
    assert "--token-file" in run.plesio("top", run.address, code=2).stderr
    assert "neither a run's folder nor HOST:PORT" in run.plesio("top", "runs/none", code=2).stderr
    assert "not a run's folder" in run.plesio("top", "runs", code=2).stderr


def test_ctrl_c_ends_top_without_an_error(run: Run) -> None:
    for where in ([run.address, "--token-file", str(run.token)], ["runs/r"]):
        top = subprocess.Popen(
            [*PLESIO, "top", "--json", *where],
            cwd=run.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert top.stdout is not None
        assert json.loads(top.stdout.readline())["live"] == 1
        top.send_signal(signal.SIGINT)
        _, said = top.communicate(timeout=60)
        assert top.returncode == 0 and "Traceback" not in said, said


def test_top_outlives_the_coordinator_and_ends_with_the_run(tmp_path: Path) -> None:
    run = Run(tmp_path, 20)
    try:
        wait_for(lambda: run.began(1), "the run starts")
        top = subprocess.Popen(
            [*PLESIO, "top", "--json", run.address, "--token-file", str(run.token)],
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert top.stdout is not None
        assert json.loads(top.stdout.readline())["finished"] == ""
        os.kill(run.events("CoordinatorStarted")[-1]["pid"], signal.SIGKILL)
        run.hold.unlink()
        out, said = top.communicate(timeout=120)
        assert top.returncode == 0 and "Traceback" not in said, said
        assert "trying again" in said
        last = json.loads(out.splitlines()[-1])
        assert last["finished"] and last["faults"] == 1, last
        run.process.wait(60)
        assert run.process.returncode == 0
        near = json.loads(run.plesio("top", "runs/r", "--json", code=0).stdout)
        assert near["finished"] == last["finished"] and near["tokens"] == 20 * 256 and near["units"] == [640, 640]
        assert near["live"] == 0
        assert f"finished: {near['finished']}" in run.plesio("top", "runs/r", code=0).stdout
    finally:
        run.stop()
