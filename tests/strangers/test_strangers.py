"""Programs that are written as users would write them. Each runs unchanged in an empty folder.

A program is a file `AREA/NAME.py`, or a folder `AREA/NAME/` with a `main.py` somewhere in it. The comment lines at its top
say what must happen:

# run: plesio run --learners 2 FILE    a shell command; default: python FILE. FREE_PORT stands for a port
# exit: 1                              the command's exit code; default: 0
# prints: the sum is ...               a whole line of stdout or stderr; `...` stands for any text. Repeat it for later lines
# never: Traceback                     a text that must not be in the output, except where a `prints` line has it

No process of a program may stay behind.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.waiting import free_port, wait_for

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
PROGRAMS = sorted(path for path in HERE.glob("*/*") if path.suffix == ".py" or any(path.glob("**/main.py")))
WAIT_S = float(os.environ.get("STRANGERS_WAIT_S", 300))
MARK = "STRANGER"  # an environment variable that all processes of one program inherit


def read_header(file: Path) -> dict[str, list[str]]:
    header: dict[str, list[str]] = {"run": [], "exit": [], "prints": [], "never": []}
    for line in itertools.takewhile(lambda line: line.startswith("#"), file.read_text().splitlines()):
        if found := re.fullmatch(r"# ([a-z]+): (.*)", line):
            header[found[1]].append(found[2])
    assert header["prints"], f"{file} does not say what it prints"
    return header


def copy(program: Path, folder: Path) -> Path:
    """Copy a program into a new folder, and return its main file there."""
    if program.is_dir():
        return next(shutil.copytree(program, folder).glob("**/main.py"))
    folder.mkdir()
    return Path(shutil.copy(program, folder))


def processes_of(folder: Path) -> list[int]:
    found = []
    for file in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            if file.name.isdecimal() and f"{MARK}={folder}\0".encode() in (file / "environ").read_bytes():
                found.append(int(file.name))
    return found


def run(command: str, folder: Path, log: Path) -> int:
    """Run a shell command until all its processes have ended. Return its exit code."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "PYTHONUNBUFFERED": "1", MARK: str(folder)}
    try:
        with log.open("ab") as out:
            ended = subprocess.run(
                command, shell=True, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=out,
                timeout=WAIT_S,
            )  # fmt: skip
        wait_for(lambda: not processes_of(folder), "all processes of the program have ended", WAIT_S / 4)
        return ended.returncode
    finally:
        print(log.read_text())  # pytest shows it if the test fails
        for pid in processes_of(folder):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_a_program_prints_what_its_header_says(program: Path, tmp_path: Path) -> None:
    folder, log = tmp_path / "work", tmp_path / "output"
    file = copy(program, folder)
    header = read_header(file)
    [command], [code] = header["run"] or ["python FILE"], header["exit"] or ["0"]
    command = command.replace("FREE_PORT", str(free_port()))
    assert run(command.replace("FILE", str(file.relative_to(folder))), folder, log) == int(code)
    output = log.read_text()
    lines = iter(output.splitlines())
    for expected in header["prints"]:
        pattern = ".*".join(map(re.escape, expected.split("...")))
        assert any(re.fullmatch(pattern, line.strip()) for line in lines), f"missing or out of order: {expected}"
    assert [text for text in header["never"] if output.count(text) > " ".join(header["prints"]).count(text)] == []
