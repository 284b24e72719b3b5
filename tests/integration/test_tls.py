"""`plesio run --tls` and `plesio join --tls`: a complete run over TLS, and refused learners get one clear line."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.waiting import free_port, wait_for
from plesio.errors import TokenRefused
from plesio.pool.address import running_pool
from plesio.training.launch import run_lock
from plesio.training.reports.events import read_events
from plesio.wire import blocking
from plesio.wire.tls import load

PLESIO = [sys.executable, "-m", "plesio"]
SCRIPT = Path(__file__).parents[1] / "scripts" / "tiny.py"
EPOCHS = 100


def plesio(folder: Path, *words: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*PLESIO, *words], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )  # fmt: skip


def certificate(stem: str, folder: str = "certs") -> str:
    return f"{folder}/{stem}.pem,{folder}/{stem}-key.pem,{folder}/ca.pem"


class Run:
    """A run with one learner. It stays slow as long as the file `hold` exists."""

    def __init__(self, folder: Path, tls: str) -> None:
        self.folder = folder
        self.port = free_port()
        self.hold = folder / "hold"
        self.hold.touch()
        words = ["run", "--json", "--name", "r", "--learners", "1", "--epochs", str(EPOCHS), "--start-rounds", "5"]
        words += ["--every", "8", "--listen", f"127.0.0.1:{self.port}"]
        words += ["--token-file", "secret", *(["--tls", tls] if tls else []), str(SCRIPT)]
        self.process = plesio(folder, *words)
        wait_for(lambda: len(self.events("RoundClosed")) > 3 or self.process.poll() is not None, "the run starts")
        assert self.process.poll() is None, self.process.communicate()

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in read_events(self.folder / "runs" / "r") if event["type"] == kind]

    def takes_part(self, name: str) -> bool:
        return any(event["contribution"]["contributor"] == name for event in self.events("ContributionAccepted"))

    def refusals(self) -> list[str]:
        return [event["reason"] for event in self.events("PeerRefused")]

    def join(self, name: str, tls: str) -> subprocess.Popen[str]:
        words = ["join", f"127.0.0.1:{self.port}", "--token-file", "secret", "--name", name]
        return plesio(self.folder, *words, *(["--tls", tls] if tls else []), str(SCRIPT))

    def stop(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            self.process.communicate(timeout=120)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("made")
    for name in ("certs", "other"):
        done = plesio(folder, "cert", name, "--host", "trainer", "--node", "gpu1")
        out, err = done.communicate(timeout=120)
        assert done.returncode == 0 and "plesio join trainer:7700" in out, err
    return folder


@pytest.fixture
def folder(made: Path, tmp_path: Path) -> Path:
    shutil.copytree(made, tmp_path, dirs_exist_ok=True)
    return tmp_path


@pytest.fixture
def start(folder: Path) -> Iterator[Callable[[str], Run]]:
    runs: list[Run] = []

    def begin(tls: str) -> Run:
        runs.append(Run(folder, tls))
        return runs[-1]

    yield begin
    for run in runs:
        run.stop()


def refused(process: subprocess.Popen[str], *words: str) -> None:
    """Check that the process ended with code 2 and one clear line."""
    _, said = process.communicate(timeout=120)
    lines = [line for line in said.splitlines() if line.startswith("plesio: ") and "; logs in " not in line]
    assert process.returncode == 2 and len(lines) == 1 and "Traceback" not in said, said
    assert all(word in lines[0] for word in words), said


def no_process_names(secret: bytes) -> None:
    """Check the arguments and the first environment of all processes, which other users may be able to list."""
    for entry in Path("/proc").iterdir():
        try:
            assert not entry.name.isdigit() or secret not in (entry / "cmdline").read_bytes()
            assert not entry.name.isdigit() or secret not in (entry / "environ").read_bytes()
        except OSError:
            continue


@pytest.mark.timeout(480)
def test_a_complete_run_over_tls_accepts_one_joiner_and_refuses_others(
    start: Callable[[str], Run], folder: Path
) -> None:
    run = start(certificate("trainer"))
    stays = run.join("stays", certificate("gpu1"))
    refused(run.join("foreign", certificate("gpu1", "other")), "does not trust", "--tls")
    refused(run.join("bare", ""), "uses TLS", "--tls")
    mixed = "certs/gpu1.pem,certs/gpu1-key.pem,other/ca.pem"
    refused(run.join("mixed", mixed), "not signed by the CA")
    wait_for(lambda: any("uses TLS" in x for x in run.refusals()), "who came without TLS is journaled")
    wait_for(lambda: any("does not trust the server's" in x for x in run.refusals()), "and who did not trust us")
    keys = [path.read_bytes().splitlines()[1] for path in (folder / "certs").glob("*-key.pem")]
    secrets = [*keys, (folder / "secret").read_bytes().strip()]
    assert len(keys) == 3 and len(secrets[-1]) == 32
    for secret in secrets:
        no_process_names(secret)

    wait_for(lambda: run.takes_part("stays"), "who joined takes part")
    run.hold.unlink()
    _, said = stays.communicate(timeout=120)
    assert stays.returncode == 0, said
    out, err = run.process.communicate(timeout=120)
    assert run.process.returncode == 0, err
    assert "--tls NODE.pem,NODE-key.pem,ca.pem" in err.replace("\n", "")
    summary = json.loads(out)
    units = summary["units"]
    assert units["applied"] == EPOCHS * 32 and units["lost"] == units["duplicated"] == 0
    assert {"learner-0", "stays"} <= {x["id"] for x in summary["learners"] if x["tokens"] > 0}
    left = {path.name for path in (folder / "runs").rglob("*") if path.is_file()}
    assert {"journal.db", "events.jsonl", "metrics.jsonl", "coordinator.log", "stays.log", "report.html"} <= left
    for path in (folder / "runs").rglob("*"):
        assert not path.is_file() or not any(x in path.read_bytes() for x in secrets), path
    assert not any(x.decode() in text for x in secrets for text in (said, out, err))


def test_a_tls_joiner_learns_that_the_run_has_no_tls_and_training_goes_on(start: Callable[[str], Run]) -> None:
    run = start("")
    refused(run.join("careful", certificate("gpu1")), "does not use TLS")
    wait_for(lambda: any("the client uses TLS" in x for x in run.refusals()), "it is journaled")
    rounds = len(run.events("RoundClosed"))
    wait_for(lambda: len(run.events("RoundClosed")) > rounds, "training goes on")


def test_top_and_doctor_work_over_tls(start: Callable[[str], Run], folder: Path) -> None:
    run = start(certificate("trainer"))
    at = [f"127.0.0.1:{run.port}", "--token-file", "secret"]
    out, err = plesio(folder, "top", *at, "--tls", certificate("gpu1"), "--once", "--json").communicate(timeout=120)
    assert json.loads(out)["learners"], err
    refused(plesio(folder, "top", *at, "--once"), "uses TLS")
    out, err = plesio(folder, "doctor", *at, "--tls", certificate("gpu1"), "--json").communicate(timeout=120)
    checks = {check["name"]: check["state"] for check in json.loads(out)["checks"]}
    assert checks["coordinator token"] == checks["synchronizer token"] == "ok", (out, err)
    out, err = plesio(folder, "doctor", *at, "--json").communicate(timeout=120)
    assert {c["name"]: c["state"] for c in json.loads(out)["checks"]}["coordinator TLS"] == "failed", (out, err)


def test_a_resume_that_forgets_tls_warns(start: Callable[[str], Run], folder: Path) -> None:
    run = start(certificate("trainer"))
    run.stop()
    rounds = len(run.events("RoundClosed"))
    run.process = plesio(folder, "resume", "runs/r", "--listen", f"127.0.0.1:{run.port}")
    wait_for(lambda: len(run.events("RoundClosed")) > rounds, "the run continues")
    run.process.send_signal(signal.SIGINT)
    assert "this run has used --tls before" in run.process.communicate(timeout=120)[1]


def test_a_resume_that_forgets_listen_warns(tmp_path: Path) -> None:
    said = list[str]()
    for address in ("", "0.0.0.0:7700", "0.0.0.0:7701", ""):
        with run_lock.holding(tmp_path, address, said.append, False):
            pass
    assert len(said) == 1 and "'0.0.0.0:7701' before; add --listen" in said[0]


def test_a_pool_that_forgets_tls_warns(folder: Path) -> None:
    for options in (["--tls", certificate("trainer")], []):
        pool = plesio(folder, "up", "--dir", "pool", "--workers", "0", "--listen", "127.0.0.1:0", *options)
        try:
            wait_for(lambda: running_pool(folder / "pool"), "the pool runs")
        finally:
            pool.terminate()
        assert ("this pool has used --tls before" in pool.communicate(timeout=120)[1]) == (not options)


def test_a_run_with_unusable_files_starts_nothing(folder: Path) -> None:
    words = ["run", "--name", "r", "--listen", "127.0.0.1:0"]
    refused(plesio(folder, *words, "--tls", certificate("gpu1"), str(SCRIPT)), "for clients only")
    os.chmod(folder / "certs" / "trainer-key.pem", 0o644)
    refused(plesio(folder, *words, "--tls", certificate("trainer"), str(SCRIPT)), "chmod 600")
    assert not (folder / "runs").exists()


@pytest.mark.slow
def test_a_nodes_certificate_and_the_token_grant_no_trusted_role(start: Callable[[str], Run], folder: Path) -> None:
    run = start(certificate("trainer"))
    token = (folder / "secret").read_text().strip()
    tls = load(",".join(str(folder / name) for name in certificate("gpu1").split(",")))
    blocking.connect("127.0.0.1", run.port, token, "learner", tls, 60.0).close()
    for role in ("synchronizer", "launcher"):
        with pytest.raises(TokenRefused):
            blocking.connect("127.0.0.1", run.port, token, role, tls, 60.0)


def test_a_reset_before_the_tls_handshake_is_an_ordinary_lost_connection(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrap, tls = blocking._wrapped, load(",".join(str(folder / name) for name in certificate("gpu1").split(",")))

    def reset_and_wrap(sock: socket.socket, *rest: Any) -> socket.socket:
        with server.accept()[0] as far:
            far.shutdown(socket.SHUT_RDWR)
            far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_for(lambda: sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), "the reset arrives", 60)
        return wrap(sock, *rest)

    monkeypatch.setattr(blocking, "_wrapped", reset_and_wrap)
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(ConnectionResetError, match="before the TLS"):
        blocking.connect("127.0.0.1", server.getsockname()[1], "token", "client", tls, 60.0)
