"""Logs stay small and keep the newest lines."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from plesio.processes import logs
from plesio.processes.launcher import ProcessSpec
from plesio.processes.local import LocalLauncher


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "learner-0.log"


@pytest.fixture
def writer(log: Path) -> Iterator[int]:
    """The file descriptor of a process that keeps its log open."""
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    yield descriptor
    os.close(descriptor)


def older(log: Path) -> Path:
    return log.with_name(log.name + ".1")


def test_a_small_log_does_not_change(log: Path, writer: int) -> None:
    os.write(writer, b"line\n")
    logs.rotate(log, 100)
    assert not logs.cut(log, 100)
    assert log.read_bytes() == b"line\n" and not older(log).exists()


def test_a_missing_log_is_no_error(log: Path) -> None:
    logs.rotate(log, 100)
    assert not log.exists()


def test_a_large_log_is_renamed_before_a_process_starts(log: Path) -> None:
    for content in (b"a" * 200, b"b" * 200):
        log.write_bytes(content)
        logs.rotate(log, 100)
        assert not log.exists() and older(log).read_bytes() == content


def test_a_log_can_be_cut_while_a_process_writes_to_it(log: Path, writer: int) -> None:
    lines = [b"line %d\n" % n for n in range(1000)]
    for line in lines:
        os.write(writer, line)
        logs.cut(log, 2000)
    whole = older(log).read_bytes() + log.read_bytes()
    assert b"".join(lines).endswith(whole) and whole.endswith(lines[-1]), "the newest lines, in order, none missing"
    assert len(whole) > 2000 and log.stat().st_size <= 2000 + 20
    assert not list(log.parent.glob("*.tmp"))


def test_the_newest_part_of_a_very_large_log_is_kept(log: Path, writer: int) -> None:
    os.write(writer, b"".join(b"%09d\n" % n for n in range(1000)))
    log.chmod(0o600)
    assert logs.cut(log, 1000) and older(log).stat().st_mode & 0o777 == 0o600
    assert older(log).read_bytes() == b"".join(b"%09d\n" % n for n in range(800, 1000))


def test_a_failed_cut_loses_nothing(log: Path, writer: int) -> None:
    os.write(writer, b"x" * 200)
    log.with_name(log.name + ".tmp").mkdir()  # prevents the copy
    with pytest.raises(OSError):
        logs.cut(log, 100)
    assert log.stat().st_size == 200


def test_the_logs_of_a_process_that_prints_endlessly_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A real child process with a low limit prints until its log was cut twice."""
    script = tmp_path / "talk.py"
    script.write_text(
        "import os, sys, time\n"
        "cuts, was, number, until = 0, 0, 0, time.monotonic() + 60\n"
        "while cuts < 2 and time.monotonic() < until:\n"
        "    print('line', number := number + 1)\n"
        "    size = os.fstat(1).st_size\n"
        "    cuts, was = cuts + (size < was), size\n"
        "    time.sleep(0.0002)\n"
        "print('the last line', cuts)\n"
    )
    keep_small = logs.keep_small
    monkeypatch.setattr(logs, "keep_small", lambda folder: keep_small(folder, limit_bytes=2000, look_s=0.02))

    async def play() -> int:
        launcher = LocalLauncher(tmp_path / "logs")
        try:
            await launcher.start(ProcessSpec(name="talker", script=str(script), fresh=True))
            return (await asyncio.wait_for(launcher.wait_exit(), 90)).code
        finally:
            await launcher.close()

    assert asyncio.run(play()) == 0
    log = tmp_path / "logs" / "talker.log"
    with contextlib.suppress(FileNotFoundError):
        assert older(log).stat().st_size > 0
    said = older(log).read_text() + log.read_text()
    assert said.endswith("the last line 2\n")


def test_a_started_process_renames_the_large_log_of_an_earlier_one(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    log.write_bytes(b"old\n" + b"x" * logs.LIMIT_BYTES)
    program = "import pathlib, sys, plesio.processes.logs as l; l.redirect_output(pathlib.Path(sys.argv[1])); print(1)"
    subprocess.run([sys.executable, "-c", program, str(log)], check=True, timeout=60)
    assert log.read_text() == "1\n" and older(log).read_bytes().startswith(b"old\n")


def test_the_copy_of_a_log_is_private_from_its_creation(log: Path, writer: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another user could open the copy before its permissions are set, and read it afterwards."""
    os.write(writer, b"x" * 200)
    log.with_name(log.name + ".tmp").write_bytes(b"left by a crash")
    monkeypatch.setattr(os, "fchmod", lambda *_: None)
    assert logs.cut(log, 100) and older(log).read_bytes() == b"x" * 200
    assert older(log).stat().st_mode & 0o777 == 0o600
