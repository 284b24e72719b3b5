"""Reads the pages of the documentation, and does what they say, as a reader would.

`sh` blocks run in order, in one folder. If the line before a block ends with a file's name and a colon, as in "Save this
as `train.py`:", the block is saved as this file. Other `python` blocks are parts of one program, which runs before the next
`sh` block or at the end of the page. The lines of a `text` block must be in the output so far; numbers may differ, and
`...` stands for any words. Some comments, which readers do not see, are for the test:

<!-- test: background until "TEXT" -->  start the next block, and go on when it has printed this text; with `in FILE`
                                        after the text, go on when this file contains it
<!-- test: Ctrl-C -->                   press these keys in the terminal of the last background block; also Ctrl-\\
<!-- test: by tests/.../test_x.py -->   that test runs the next block
<!-- test: code                         Python lines for the program, or for the file that is saved next
...
-->
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from chaos.waiting import free_port, wait_for

ROOT = Path(__file__).parents[1]
STEP = re.compile(r"^<!-- test: (?P<comment>.*?) ?-->$|^```(?P<language>\w*)\n(?P<code>.*?)^```$", re.M | re.S)
FILE = re.compile(r"`([\w/]+\.\w+)`:\s*$")
WAIT_S = 300.0
SETUP = ("git ", "pip ", "make ", "python3 -m venv", "source ")  # lines that change the reader's machine
KEYS = {"Ctrl-C": signal.SIGINT, "Ctrl-\\": signal.SIGQUIT}


def _accept_keys() -> None:
    """Let a process end by the keys in KEYS, as in a terminal. A process that was started in the background ignores them."""
    for number in KEYS.values():
        signal.signal(number, signal.SIG_DFL)


class Step(NamedTuple):
    """A block of a page, or a comment for the test. `file`: the name under which the reader saves the block."""

    language: str
    text: str
    file: str


def steps(page: Path) -> list[Step]:
    """Return the blocks and the comments of a page, in order. The language of a comment is 'comment'."""
    text, found = page.read_text(), []
    for match in STEP.finditer(text):
        if match["comment"] is not None:
            found.append(Step("comment", match["comment"], ""))
            continue
        before = re.sub(r"<!--.*?-->", "", text[: match.start()], flags=re.S).rstrip()
        name = FILE.search(before.rpartition("\n")[2])
        found.append(Step(match["language"], match["code"], name[1] if name else ""))
    return found


def blocks(page: str, language: str) -> list[str]:
    """Return all blocks of a page in one language. `page`: its path in the repository."""
    return [step.text for step in steps(ROOT / page) if step.language == language]


def without_numbers(text: str) -> str:
    return re.sub(r"\d[\d.,]*", "N", text)


class Terminal:
    """A shell that runs some lines in a folder. Its output goes to a file."""

    def __init__(self, script: str, folder: Path, environment: dict[str, str], output: Path) -> None:
        self.script = script
        self.output = output
        with output.open("w") as file:
            self.process = subprocess.Popen(
                ["bash", "-euo", "pipefail", "-c", script], cwd=folder, env=environment, stdin=subprocess.DEVNULL,
                stdout=file, stderr=subprocess.STDOUT, start_new_session=True,
                preexec_fn=_accept_keys,
            )  # fmt: skip

    def text(self) -> str:
        return self.output.read_text(errors="replace")

    def running(self) -> bool:
        return self.process.poll() is None

    def wait_for(self, text: str, file: Path) -> None:
        """Wait until a file contains `text`."""

        def found() -> bool:
            return file.exists() and text in file.read_text(errors="replace")

        wait_for(lambda: found() or not self.running(), f"{text!r} in {file}, after {self.script}", WAIT_S)
        assert found(), f"{text!r} is not in {file}, after {self.script}\n{self.text()}"

    def expect_end(self, *codes: int) -> None:
        assert self.process.wait(WAIT_S) in (0, *codes), f"{self.script}\n{self.text()}"

    def signal(self, signum: int) -> None:
        """Send a signal to all processes of the terminal, as its keys do."""
        os.killpg(self.process.pid, signum)


class Reader:
    """Follows a page in a folder. Owns the terminals that the page needs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports = {port: str(free_port()) for port in ("7700", "7710", "7780", "7790", "7791", "8000")}
        self.terminals: list[Terminal] = []
        self.background: list[Terminal] = []  # those whose end the reader does not wait for
        self.program = ""
        self.hidden = ""
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self.environment = {**os.environ, "PATH": path, "HOME": str(folder), "COLUMNS": "160", "OMP_NUM_THREADS": "1"}

    def follow(self, page: Path) -> None:
        """Do what the page says. Raises AssertionError if something fails."""
        how = ""
        self.environment["PAGE"] = str(page)
        try:
            for step in steps(page):
                if step.language != "comment":
                    self._do(step, how)
                    how = ""
                elif step.text in KEYS:
                    terminal = self.background.pop()
                    terminal.signal(KEYS[step.text])
                    terminal.expect_end(130, -KEYS[step.text])
                elif step.text.startswith("code\n"):
                    self.hidden += step.text.removeprefix("code\n") + "\n"
                else:
                    how = step.text
            self._run_program()
            for terminal in self.background:
                terminal.expect_end()
        finally:
            for terminal in self.terminals:
                if terminal.running():
                    terminal.signal(signal.SIGKILL)
                    terminal.process.wait()

    def _do(self, step: Step, how: str) -> None:
        if how.startswith("by "):
            assert (ROOT / how.removeprefix("by ")).exists(), how
        elif step.language == "sh":
            self._run_program()
            lines = [line for line in step.text.splitlines() if not line.startswith(SETUP)]
            terminal = self._open("\n".join(lines))
            if how:
                self.background.append(terminal)
                text, _, file = how.removeprefix('background until "').partition('"')
                terminal.wait_for(
                    self._here(text), self.folder / file.removeprefix(" in ") if file else terminal.output
                )
            else:
                terminal.expect_end()
        elif step.language == "text":
            self._expect(step.text)
        elif step.file:
            (self.folder / step.file).write_text(self.hidden + step.text)
            self.hidden = ""
        else:
            assert step.language == "python", f"no test runs this block: {step.text}"
            self.program += self.hidden + step.text
            self.hidden = ""

    def _here(self, text: str) -> str:
        """Replace machines, ports and long runs by what this test can use."""
        text = re.sub("|".join(self.ports), lambda port: self.ports[port[0]], text)
        return text.replace("trainer:", "127.0.0.1:").replace("train.py 1000", "train.py 100")

    def _open(self, script: str) -> Terminal:
        output = self.folder / f"terminal-{len(self.terminals)}"
        self.terminals.append(Terminal(self._here(script), self.folder, self.environment, output))
        return self.terminals[-1]

    def _run_program(self) -> None:
        if self.program or self.hidden:
            (self.folder / "page.py").write_text(self.program + self.hidden)
            self.program = self.hidden = ""
            self._open("python page.py").expect_end()

    def _expect(self, text: str) -> None:
        """Wait until the lines of a `text` block are in the output so far."""
        wanted = [re.escape(without_numbers(line.strip())).replace(r"\.\.\.", ".*") for line in text.splitlines()]

        def missing() -> list[str]:
            printed = without_numbers("\n".join(terminal.text() for terminal in self.terminals))
            return [line for line in wanted if not re.search(rf"(?m)^\s*{line}\s*$", printed)]

        wait_for(lambda: not missing() or not any(t.running() for t in self.terminals), f"output like {text}", WAIT_S)
        assert not missing(), f"{missing()} are not in:\n" + "\n".join(terminal.text() for terminal in self.terminals)
