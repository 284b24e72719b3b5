"""Real runs whose folder lies on moto's S3 server. A machine is a folder of its own, with its own copy of the script."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

from chaos.postgres import Postgres
from chaos.run_processes import Command, EventWatcher
from chaos.waiting import free_port, wait_for
from plesio.training.reports.events import parse_all
from tests.pages import ROOT, blocks

pytestmark = pytest.mark.engines
URL, WAIT_S = "s3://bucket/first", 300.0
GUIDE = "".join(blocks("docs/guides/remote-folders.md", "sh"))
RUN, RESUME, LOG, REPORT = (line.removeprefix("plesio ") for line in GUIDE.splitlines() if URL in line)


class Cloud:
    """An S3 server, and the commands that use it."""

    def __init__(self, root: Path, server: subprocess.Popen[bytes], endpoint: str) -> None:
        self.root, self.server, self.endpoint = root, server, endpoint
        self.fs = fsspec.filesystem("s3", key="k", secret="s", endpoint_url=endpoint, use_listings_cache=False)
        self.commands: list[Command] = []

    def command(self, machine: str, words: str, hold: bool = False, **changes: str) -> Command:
        folder = self.root / machine
        folder.mkdir(exist_ok=True)
        shutil.copy(ROOT / "tests/scripts/held.py", folder / "train.py")
        if hold:
            (folder / "hold").touch()
        access = {"AWS_ENDPOINT_URL": self.endpoint, "AWS_ACCESS_KEY_ID": "k", "AWS_SECRET_ACCESS_KEY": "s"}
        mark = f"{os.getpid()}-{self.root.name}-{len(self.commands)}"
        self.commands.append(Command(mark, words.split(), folder, access | changes))
        return self.commands[-1]

    def wait_for_commit(self, machine: str, command: Command) -> EventWatcher:
        events = EventWatcher(self.root / machine / "runs/first")
        wait_for(lambda: len(events.of("VersionCommitted")) > 1 or command.process.poll(), "a commit", WAIT_S)
        assert command.process.poll() is None, command.errors.read_text()
        return events

    def check_result(self, former: EventWatcher) -> None:
        """The run at the URL is finished, has each unit once, and has kept every commit of the former machine."""
        from safetensors.numpy import load

        summary = json.loads(self.fs.cat(f"{URL}/summary.json"))
        assert summary["finished"] and summary["val_loss"] < 0.1 * summary["val_loss_start"]
        assert [summary["units"][key] for key in ("applied", "lost", "duplicated")] == [600, 0, 0]
        assert load(self.fs.cat(f"{URL}/model.safetensors")).keys() == {"0.weight", "0.bias", "1.weight", "1.bias"}
        events = parse_all(self.fs.cat(f"{URL}/events.jsonl").splitlines())
        before = [x["digest"] for x in former.of("VersionCommitted")]
        assert [x["digest"] for x in events if x["type"] == "VersionCommitted"][: len(before)] == before
        assert not [x for x in events if x["type"] == "SnapshotLost"]


def ended(command: Command, code: int) -> str:
    assert command.end(WAIT_S) == code, command.errors.read_text()
    return command.errors.read_text() + command.errors.with_suffix(".out").read_text()


@pytest.fixture
def cloud(tmp_path: Path) -> Iterator[Cloud]:
    port, log, commands = free_port(), tmp_path / "moto.log", list[Command]()
    with log.open("w") as out:
        server = subprocess.Popen([sys.executable, "-m", "moto.server", "-p", str(port)], stdout=out, stderr=out)
    try:
        wait_for(lambda: "Running on" in log.read_text() or server.poll(), "moto listens")
        assert server.poll() is None, log.read_text()
        found = Cloud(tmp_path, server, f"http://127.0.0.1:{port}")
        found.fs.call_s3("create_bucket", Bucket="bucket")
        commands = found.commands
        yield found
    finally:
        server.kill()
        server.wait()
        for command in commands:
            command.kill_all()


def test_a_killed_run_resumes_on_another_machine(cloud: Cloud) -> None:
    first = cloud.command("a", RUN, hold=True)
    events = cloud.wait_for_commit("a", first)
    first.kill_all()
    assert not events.of("RunFinished")
    shutil.rmtree(cloud.root / "a")
    assert f"{URL}/model.safetensors" in ended(cloud.command("b", RESUME), 0)
    cloud.check_result(events)
    assert "finished" in ended(cloud.command("c", LOG), 0)
    assert Path(ended(cloud.command("c", REPORT, TMPDIR=str(cloud.root)), 0).split()[-1]).stat().st_size
    assert "is finished" in ended(cloud.command("c", RESUME), 2)
    assert "exists already" in ended(cloud.command("d", RUN), 2)


def test_a_run_waits_for_a_hung_server_and_ends_when_it_is_taken_over(cloud: Cloud) -> None:
    first = cloud.command("a", f"run --dir {URL} --start-rounds 0 --every 2 train.py", hold=True)
    events = cloud.wait_for_commit("a", first)
    cloud.server.send_signal(signal.SIGSTOP)
    wait_for(lambda: "the run waits, and retries" in first.errors.read_text(), "a message about the outage", WAIT_S)
    commits = len(events.of("VersionCommitted"))
    cloud.server.send_signal(signal.SIGCONT)
    wait_for(lambda: len(events.of("VersionCommitted")) > commits, "a commit after the outage", WAIT_S)
    assert not events.of("MemberEnded") and not events.of("RolledBack")
    ended(cloud.command("b", f"{RESUME} --take-over"), 0)
    assert first.end(WAIT_S) and "another command has taken over" in first.errors.read_text()
    cloud.check_result(events)


def test_a_storage_that_cannot_be_used_is_explained_before_anything_starts(cloud: Cloud) -> None:
    down = cloud.command("a", RUN, AWS_ENDPOINT_URL="http://127.0.0.1:1", AWS_MAX_ATTEMPTS="1")
    assert "create the bucket" in ended(cloud.command("a", RUN.replace("bucket", "missing")), 1)
    checks_keys = urllib.request.Request(f"{cloud.endpoint}/moto-api/reset-auth", b"0", {"Content-Type": "text/plain"})
    urllib.request.urlopen(checks_keys).close()
    assert "check the credentials" in ended(cloud.command("a", RUN), 1)
    assert "check that the server runs" in ended(down, 1)
    assert not (cloud.root / "a/runs").exists()


def test_a_killed_run_with_its_journal_in_postgres_resumes_on_another_machine(cloud: Cloud, postgres: Postgres) -> None:
    first = cloud.command("a", RUN, hold=True, PLESIO_STORE=postgres.url)
    events = cloud.wait_for_commit("a", first)
    first.kill_all()
    assert not events.of("RunFinished")
    shutil.rmtree(cloud.root / "a")
    assert "was started with --store" in ended(cloud.command("b", RESUME), 2)
    ended(cloud.command("b", RESUME, PLESIO_STORE=postgres.url), 0)
    cloud.check_result(events)
    assert not [name for name, data in cloud.fs.cat(cloud.fs.find(URL)).items() if postgres.url.encode() in data]
