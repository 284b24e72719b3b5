"""`plesio join`: learners of another command join a run, and their finished work counts when they leave."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.processes import descendants, send_signal
from chaos.waiting import free_port, wait_for
from plesio.training.reports.events import read_events

PLESIO = [sys.executable, "-m", "plesio"]
IMPATIENT = "from plesio.training.launch import joiner; joiner.LOST_S = {}; from plesio.cli.main import main; main()"
SCRIPT = Path(__file__).parents[1] / "scripts" / "tiny.py"
UNITS = 40 * 32


class Run:
    """A run that other machines can join, with one learner of its own."""

    def __init__(self, folder: Path, strategy: str) -> None:
        self.folder = folder
        self.port = free_port()
        self.token = folder / "secret"
        self.hold = folder / "hold"
        self.hold.touch()  # the run takes its time while processes start
        words = ["run", "--json", "--name", "r", "--learners", "1", "--epochs", "40", "--strategy", strategy]
        words += ["--listen", f"127.0.0.1:{self.port}", "--token-file", str(self.token)]
        words += ["--start-rounds", "5", "--every", "8", "--slow", "learner-0=4", str(SCRIPT)]
        self.process = subprocess.Popen(
            [*PLESIO, *words], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in read_events(self.folder / "runs" / "r") if event["type"] == kind]

    def pushes_of(self, name: str) -> list[dict[str, Any]]:
        found = [event["contribution"] for event in self.events("ContributionAccepted")]
        return [push for push in found if push["contributor"] == name]

    def join(
        self, name: str, *words: str, token: Path | None = None, lost_s: float = 0.0, script: Path = SCRIPT
    ) -> subprocess.Popen[str]:
        """lost_s: how long the command waits for a run that does not answer; 0: as long as it usually does."""
        plesio = [sys.executable, "-c", IMPATIENT.format(lost_s)] if lost_s else PLESIO
        command = [*plesio, "join", f"127.0.0.1:{self.port}", "--token-file", str(token or self.token), "--name", name]
        return subprocess.Popen(
            [*command, *words, str(script)], cwd=self.folder, stderr=subprocess.PIPE, text=True
        )  # fmt: skip

    def end(self) -> dict[str, Any]:
        out, err = self.process.communicate(timeout=120)
        assert self.process.returncode == 0, err
        summary: dict[str, Any] = json.loads(out)
        return summary


@pytest.fixture(params=["sync", "decoupled"])
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Run]:
    run = Run(tmp_path, request.param)
    yield run
    if run.process.poll() is None:
        run.process.send_signal(signal.SIGINT)
        run.process.communicate(timeout=60)


def test_a_learner_can_join_and_loses_nothing_when_it_is_preempted(run: Run) -> None:
    wait_for(lambda: len(run.events("RoundClosed")) > 3, "the run starts")
    stays, goes = run.join("stays"), run.join("goes", "--learners", "2")
    wait_for(lambda: all(run.pushes_of(n) for n in ("stays", "goes-0", "goes-1")), "all of them push")
    for pid in (goes.pid, *descendants(goes.pid)):  # as systemd and Slurm do
        send_signal(pid, signal.SIGTERM)
    _, said = goes.communicate(timeout=60)
    assert goes.returncode == 0, said
    ended = {event["name"]: event["reason"] for event in run.events("MemberEnded")}
    assert ended["goes-0"] == ended["goes-1"] == "left", "they said goodbye"
    log = (run.folder / "runs" / "joined-goes" / "logs" / "goes-0.log").read_text()
    assert "joins again" not in log and "Traceback" not in log

    run.hold.unlink()
    _, said = stays.communicate(timeout=120)
    assert stays.returncode == 0, said
    summary = run.end()
    units = summary["units"]
    assert units["applied"] == UNITS and units["lost"] == units["duplicated"] == units["partial"] == 0
    tokens = {learner["id"]: learner["tokens"] for learner in summary["learners"]}
    assert sum(tokens.values()) == summary["tokens"] == UNITS * 8 and min(tokens.values()) > 0
    sent = sum(push["tokens"] for push in run.pushes_of("goes-0"))
    assert tokens["goes-0"] == sent, "all that it sent is in the model"


def test_a_refused_learner_gets_the_reason(run: Run) -> None:
    wait_for(lambda: bool(run.events("MemberJoined")), "the run starts")
    wrong = run.folder / "wrong"
    wrong.write_text("0" * 32)
    wrong.chmod(0o600)
    stranger = run.join("stranger", token=wrong)
    _, said = stranger.communicate(timeout=60)
    assert stranger.returncode == 2 and "token" in said and "Traceback" not in said, said
    wait_for(lambda: any("token" in e["reason"] for e in run.events("PeerRefused")), "it is journaled")
    secret = run.token.read_text().strip()
    told = [entry / "cmdline" for entry in Path("/proc").iterdir() if entry.name.isdigit()]
    for path in [*(run.folder / "runs").rglob("*"), *told]:
        with contextlib.suppress(FileNotFoundError, IsADirectoryError, ProcessLookupError):  # it may be gone by now
            assert secret.encode() not in path.read_bytes(), path
    assert os.path.exists(run.token)


def test_joined_learners_leave_when_the_run_is_stopped_and_say_so(run: Run) -> None:
    wait_for(lambda: len(run.events("RoundClosed")) > 3, "the run starts")
    joined = run.join("other")
    wait_for(lambda: bool(run.pushes_of("other")), "the other learner pushes")
    run.process.send_signal(signal.SIGINT)
    _, said = joined.communicate(timeout=60)
    assert joined.returncode == 0 and "the run is stopped" in said and "plesio resume" in said, said
    run.process.communicate(timeout=60)
    assert {e["reason"] for e in run.events("MemberEnded")} == {"left"}, "all have sent their finished work"
    committed, merged = run.events("VersionCommitted")[-1], run.events("VersionMerged")[-1]
    assert committed["version"] == merged["version"]


def test_joining_ends_when_the_run_was_killed(run: Run) -> None:
    wait_for(lambda: len(run.events("RoundClosed")) > 3, "the run starts")
    joined = run.join("other", lost_s=3.0)
    wait_for(lambda: bool(run.pushes_of("other")), "the other learner pushes")
    run.process.kill()
    run.process.communicate(timeout=60)
    _, said = joined.communicate(timeout=60)
    assert joined.returncode == 1 and "has not answered" in said and "Traceback" not in said, said


@pytest.mark.slow
@pytest.mark.parametrize("run", ["decoupled"], indirect=True)
def test_a_joined_learner_trains_on_after_the_runs_folder_is_restored_from_a_backup(run: Run) -> None:
    def resume() -> None:
        words = ["resume", "--json", "--listen", f"127.0.0.1:{run.port}", "--token-file", str(run.token), "runs/r"]
        run.process = subprocess.Popen(
            [*PLESIO, *words], cwd=run.folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    wait_for(lambda: len(run.events("VersionCommitted")) > 1, "the run starts")
    run.process.send_signal(signal.SIGINT)
    run.process.communicate(timeout=120)
    folder, backup = run.folder / "runs" / "r", run.folder / "backup"
    shutil.copytree(folder, backup)
    resume()
    joined = run.join("other")
    try:
        wait_for(lambda: bool(run.pushes_of("other")), "the other learner pushes")
        run.process.kill()
        run.process.communicate(timeout=60)
        folder.rename(run.folder / "lost")
        backup.rename(folder)
        resume()
        wait_for(lambda: bool(run.pushes_of("other")) or joined.poll() is not None, "the other learner pushes again")
        run.hold.unlink()
        _, said = joined.communicate(timeout=120)
    finally:
        joined.kill()
    assert joined.returncode == 0, said
    units = run.end()["units"]
    assert units["applied"] == UNITS and units["lost"] == units["duplicated"] == 0


@pytest.mark.parametrize("run", ["decoupled"], indirect=True)
def test_a_run_commits_its_work_if_all_of_its_processes_get_sigterm(run: Run) -> None:
    wait_for(lambda: len(run.events("RoundClosed")) > 3, "the run starts")
    for pid in (run.process.pid, *descendants(run.process.pid)):
        send_signal(pid, signal.SIGTERM)
    summary = run.end()
    assert [event["reason"] for event in run.events("MemberEnded")] == ["left"]
    assert 0 < summary["tokens"] == sum(push["tokens"] for push in run.pushes_of("learner-0")) < UNITS * 8


@pytest.mark.slow
def test_the_run_takes_the_units_of_a_learner_that_reaches_only_the_coordinator(run: Run) -> None:
    wait_for(lambda: len(run.events("RoundClosed")) > 3, "the run starts")
    guest = run.join("cut", script=SCRIPT.with_name("loses_synchronizer.py"))
    try:
        wait_for(lambda: run.pushes_of("cut"), "the guest pushes")
        (run.folder / "cut").touch()
        wait_for(lambda: not (run.folder / "cut").exists(), "the guest loses its link")
        run.hold.unlink()
        units = run.end()["units"]
    finally:
        for pid in (guest.pid, *descendants(guest.pid)):
            send_signal(pid, signal.SIGKILL)
        guest.communicate(timeout=60)
    assert units["applied"] + units["partial"] == UNITS and units["lost"] == units["duplicated"] == 0
