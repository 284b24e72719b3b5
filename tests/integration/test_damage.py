"""Real runs whose files are damaged, whose processes die at the worst moment, or that are started twice."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from chaos.run_processes import Command, EventWatcher
from chaos.waiting import free_port, wait_for
from plesio.training.reports.history import fold

TINY = Path(__file__).parents[1] / "scripts" / "tiny.py"
WAIT_S = 200.0
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Machine:
    """Runs commands in a folder. The run `runs/r` is slow until `finish` is called."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.run_dir = folder, folder / "runs" / "r"
        self.events = EventWatcher(self.run_dir)
        self.commands: list[Command] = []

    def command(self, *words: str) -> Command:
        self.commands.append(
            Command(f"{os.getpid()}-{self.folder.name}-{len(self.commands)}", [*words], self.folder, {})
        )
        return self.commands[-1]

    def start(self, *options: str, commits: int = 1) -> Command:
        (self.folder / "hold").touch()
        words = ("--name", "r", "--learners", "1", "--epochs", "60", "--strategy", "localsgd(every=16)", *options)
        command = self.command("run", *words, str(TINY))
        wait_for(lambda: len(self.events.of("VersionCommitted")) >= commits, "committed versions", WAIT_S)
        return command

    def finish(self, command: Command, lost: int = 0) -> str:
        """Let the run go on at full speed, check its result, and return what the command has printed."""
        (self.folder / "hold").unlink(missing_ok=True)
        assert command.end(WAIT_S) == 0, command.errors.read_text()
        summary = json.loads((self.run_dir / "summary.json").read_text())
        assert summary["finished"] and summary["val_loss"] < 0.1
        assert (summary["units"]["applied"], summary["units"]["lost"]) == (60 * 32 - lost, lost)
        assert load_file(self.run_dir / "model.safetensors")
        return command.errors.read_text()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    for command in machine.commands:
        command.kill_all()


@pytest.mark.parametrize("victim", ["synchronizer", "all"])
def test_a_run_that_is_killed_while_it_writes_its_model_still_gets_one(machine: Machine, victim: str) -> None:
    command = machine.start()
    os.mkfifo(blocker := machine.run_dir / "model.safetensors.tmp")  # opening it blocks the synchronizer
    (machine.folder / "hold").unlink()
    wait_for(lambda: "is writing its model" in command.errors.read_text(), "the end of the training", WAIT_S)
    assert not machine.events.of("RunFinished")
    os.kill(pid := command.wait_for_process("synchronizer"), signal.SIGSTOP)
    blocker.unlink()
    if victim == "all":
        command.kill_all()
        command = machine.command("resume", "runs/r")
    else:
        os.kill(pid, signal.SIGKILL)
    machine.finish(command)


def test_damaged_files_of_a_stopped_run_are_named(machine: Machine, typed_in: Callable[..., Any]) -> None:
    command = machine.start(commits=2)
    command.process.send_signal(signal.SIGINT)
    assert command.end(WAIT_S) == 0 and "model.safetensors" not in command.errors.read_text()
    assert "the run was stopped or has crashed" in typed_in(machine.folder, "top", "runs/r")

    copy = shutil.copytree(machine.run_dir, machine.folder / "copy")
    for path in copy.glob("snapshot-*"):
        path.write_bytes(b"")
    hopeless = machine.command("resume", "copy")
    assert hopeless.end(WAIT_S) == 1 and "and so are the snapshots before it" in hopeless.errors.read_text()
    (copy / "journal.db").unlink()
    assert "journal.db is missing or empty" in typed_in(machine.folder, "resume", "copy", code=2)
    (copy / "run.json").write_text('{"run": ')
    assert "run.json cannot be read" in typed_in(machine.folder, "resume", "copy", code=2)

    *_, earlier, newest = (event["snapshot"] for event in machine.events.of("VersionCommitted"))
    data = bytearray((machine.run_dir / newest).read_bytes())
    data[-9] ^= 1
    (machine.run_dir / newest).write_bytes(data)
    warning = f"{newest} is damaged or missing, so the run continues with the model of {earlier}"
    events = machine.events.update()
    at = next(at for at, event in enumerate(events) if event.get("snapshot") == earlier)
    lost = fold(events).units.applied - fold(events[: at + 1]).units.applied
    assert warning in machine.finish(machine.command("resume", "runs/r"), lost)
    assert "bug in plesio" not in (machine.run_dir / "report.html").read_text()
    assert warning in typed_in(machine.folder, "log", "runs/r")
    assert warning in (machine.run_dir / "report.html").read_text()


def test_an_older_journal_is_refused_and_rewind_loses_nothing(machine: Machine) -> None:
    command, journal = machine.start(), machine.run_dir / "journal.db"
    command.process.send_signal(signal.SIGINT)
    assert command.end(WAIT_S) == 0
    backup = {path: path.read_bytes() for path in machine.run_dir.glob("journal.db*")}
    older = machine.events.of("VersionCommitted")
    command = machine.command("resume", "runs/r")
    wait_for(lambda: len(machine.events.of("VersionCommitted")) > len(older) + 1, "further commits", WAIT_S)
    command.process.send_signal(signal.SIGINT)
    assert command.end(WAIT_S) == 0
    for path in (*journal.parent.glob("journal.db*"), machine.run_dir / older[-1]["snapshot"]):
        path.unlink(missing_ok=True)
    for path, content in backup.items():
        path.write_bytes(content)
    refused = machine.command("resume", "runs/r")
    assert refused.end(WAIT_S) == 2 and "journal.db is older than the folder" in refused.errors.read_text()
    machine.finish(machine.command("resume", "runs/r", "--rewind"))


def test_a_live_run_is_only_resumed_with_take_over(machine: Machine, typed_in: Callable[..., Any]) -> None:
    first = machine.start("--listen", address := f"127.0.0.1:{free_port()}")
    refusal = typed_in(machine.folder, "resume", "runs/r", code=2)
    assert f"process {first.process.pid} " in refusal and address in refusal and "--take-over" in refusal
    second = machine.command("resume", "runs/r", "--take-over", "--listen", address)
    assert first.end(WAIT_S) == 0 and "the run is stopped" in first.errors.read_text()
    machine.finish(second)


def test_a_run_whose_folder_is_taken_away_says_so(machine: Machine) -> None:
    command = machine.start()
    machine.run_dir.rename(machine.folder / "elsewhere")
    assert command.end(WAIT_S) == 2
    assert "was deleted or moved" in command.errors.read_text() and "Traceback" not in command.errors.read_text()


def test_a_run_is_not_finished_before_its_model_is_in_the_shared_folder(machine: Machine) -> None:
    first, model = machine.start("--dir", "shared/r"), machine.folder / "shared/r/model.safetensors"
    first.process.send_signal(signal.SIGTERM)
    assert first.end(WAIT_S) == 0, first.errors.read_text()
    model.mkdir()
    (machine.folder / "hold").unlink()
    second = machine.command("resume", "runs/r")
    wait_for(lambda: f"cannot write file://{model}" in second.errors.read_text(), "the upload fails", WAIT_S)
    assert not machine.events.of("RunFinished")
    model.rmdir()
    assert "still runs" not in machine.finish(second) and load_file(model)


def test_a_folder_that_a_full_disk_has_left_without_a_run_gets_no_advice_to_resume(tmp_path: Path, typed_in: Any) -> None:
    (tmp_path / "train.py").write_text("import plesio; plesio.join()")
    (tmp_path / "runs/r").mkdir(parents=True)
    said = typed_in(tmp_path, "run", "--name", "r", "train.py", code=2)
    assert "remove this folder" in said and "resume" not in said


PAUSES_AT_ITS_END = """
import os, time, torch, plesio
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.randn(80, 1), batch_size=4)
model, optimizer, loader = plesio.join().prepare(model, optimizer, loader)
for batch in () if os.path.exists("checkpoint") else loader:
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
open("trained", "w").close()
while os.path.exists("hold"):
    time.sleep(0.05)
"""


def test_a_run_does_not_finish_if_a_crash_undoes_the_work_of_ended_scripts(machine: Machine) -> None:
    (machine.folder / "train.py").write_text(PAUSES_AT_ITS_END)
    (machine.folder / "hold").touch()
    command = machine.command("run", "--name", "r", "--learners", "1", "--strategy", "sync", "train.py")
    wait_for((machine.folder / "trained").exists, "the end of the loop", WAIT_S)
    os.kill(command.wait_for_process("synchronizer"), signal.SIGKILL)
    wait_for(lambda: machine.events.of("RolledBack"), "the roll-back", WAIT_S)
    (machine.folder / "hold").unlink()
    if command.end(WAIT_S):  # else a snapshot had saved all work
        assert "a fault has undone their last work; `plesio resume" in command.errors.read_text()
        (machine.folder / "checkpoint").touch()
        assert machine.command("resume", "runs/r").end(WAIT_S) == 1
        (machine.folder / "checkpoint").unlink()
        assert machine.command("resume", "runs/r").end(WAIT_S) == 0
    summary = json.loads((machine.run_dir / "summary.json").read_text())
    assert summary["finished"] and summary["tokens"] == 80


def test_a_coordinator_that_hangs_at_the_end_causes_no_success_without_a_model(machine: Machine) -> None:
    (machine.folder / "train.py").write_text(PAUSES_AT_ITS_END + "import plesio.training.learner.loop as x; x.LEAVE_S = 0.1")
    (machine.folder / "hold").touch()
    command = machine.command("run", "--name", "r", "--learners", "1", "train.py")
    wait_for((machine.folder / "trained").exists, "the end of the loop", WAIT_S)
    os.kill(command.wait_for_process("coordinator"), signal.SIGSTOP)
    (machine.folder / "hold").unlink()
    if command.end(WAIT_S):  # the coordinator was killed before it had committed the last rounds
        assert "a fault has undone their last work; `plesio resume" in command.errors.read_text()
        assert machine.command("resume", "runs/r").end(WAIT_S) == 0
    assert json.loads((machine.run_dir / "summary.json").read_text())["tokens"] == 80
    assert load_file(machine.run_dir / "model.safetensors")


def test_a_run_whose_scripts_end_before_its_epochs_gets_its_model(machine: Machine) -> None:
    (machine.folder / "train.py").write_text(PAUSES_AT_ITS_END)
    command = machine.command("run", "--name", "r", "--learners", "1", "--epochs", "3", "train.py")
    assert command.end(WAIT_S) == 0 and "before the last epoch of --epochs" in command.errors.read_text()
    assert load_file(machine.run_dir / "model.safetensors")
