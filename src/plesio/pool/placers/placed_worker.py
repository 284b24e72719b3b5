"""Run `plesio worker` on the machine that a placer has chosen, and restart it when it ends."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from plesio import permissions
from plesio.errors import UserError
from plesio.processes.child import die_with_parent
from plesio.processes.restarts import RestartPolicy, describe_exit

READ_BYTES = 1 << 16


class WorkerOrder(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a worker to start. It contains the pool's token, so it must not appear in arguments or logs."""

    host: str  # where the pool listens; the placer replaces 0.0.0.0 and :: by an address that the worker can reach
    port: int
    hostname: str  # the name of the pool's machine
    token: str
    folder: str  # the worker starts in this folder, if its machine has it
    options: tuple[str, ...] = ()  # more options of `plesio worker`
    name: str = ""  # the first part of the worker's name


class RestartedCommand:
    """A command that starts again whenever it ends. Owns its process, which dies with the thread that calls `poll`.

    `what`: the command's name in messages. `on_start`: called after each start.
    """

    def __init__(self, what: str, words: Sequence[str], on_start: Callable[[], None]) -> None:
        self.what = what
        self.words = words
        self.on_start = on_start
        self.process: subprocess.Popen[bytes] | None = None
        self._restarts = RestartPolicy(first_s=1.0, longest_s=30.0)
        self._start_s = 0.0  # when the process started, or when the next one may start
        self._unfinished = b""  # the output after the last complete line

    def poll(self, restart: bool = True) -> list[str]:
        """Return the new lines of the output. If `restart` is true, start the command when it is due. Does not wait."""
        now_s = time.monotonic()
        if self.process is None:
            if restart and now_s >= self._start_s:
                self._start_s = now_s
                self._start()
            return []
        code, lines = self.process.poll(), self._read()
        if code is not None:
            with self.process:  # closes the pipes
                self.process = None
            self._start_s = now_s + self._restarts.pause_s(now_s - self._start_s)
            if restart:
                lines.append(f"{self.what} ended with {describe_exit(code)}; trying again")
        return lines

    def write(self, data: bytes, last: bool = False) -> None:
        """Write to the command's stdin; `last`: then close it. The data is lost if the command has ended or hangs."""
        if self.process is not None and self.process.stdin is not None:
            with contextlib.suppress(OSError):
                self.process.stdin.write(data)
            if last:
                self.process.stdin.close()

    def _start(self) -> None:
        parent, self._unfinished = os.getpid(), b""
        self.process = subprocess.Popen(
            self.words, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            preexec_fn=lambda: die_with_parent(parent),
        )  # fmt: skip
        for pipe in filter(None, (self.process.stdin, self.process.stdout)):
            os.set_blocking(pipe.fileno(), False)
        self.on_start()

    def _read(self) -> list[str]:
        assert self.process is not None and self.process.stdout is not None
        *lines, self._unfinished = (self._unfinished + (self.process.stdout.read(READ_BYTES) or b"")).split(b"\n")
        return [line.decode(errors="replace").strip().removeprefix("plesio: ") for line in lines if line.strip()]


def risk_of(folder: Path) -> str:
    """Return how any user of this machine could have put code into a folder, or ''. Raises OSError if it is missing."""
    for path in (*reversed(folder.parents), folder, *folder.resolve().parents, folder.resolve()):
        if path.lstat().st_uid not in (0, os.geteuid()) and path.parent.stat().st_mode & stat.S_IWOTH:
            return f"another user may have created {path}"
    return f"every user can write to {folder}" if folder.stat().st_mode & stat.S_IWOTH else ""


class PlacedWorker:
    """Owns the process of one `plesio worker`. It runs on the worker's machine, in an SSH session or as a Ray actor.

    `trusts_users`: whether the worker may start in a folder that every user of its machine can write to.
    """

    def __init__(self, order: WorkerOrder, trusts_users: bool = True) -> None:
        self.order = order
        self.trusts_users = trusts_users
        self.command: RestartedCommand | None = None
        self.leaving = False

    def poll(self, leave: bool) -> tuple[list[str], bool]:
        """Keep the worker running; with `leave`, let it finish its tasks. Return its new messages, and whether it left."""
        lines = []
        if self.command is None:
            lines = self._enter_folder()
            self.command = RestartedCommand("the worker", self._words(), self._send_token)
        if leave and not self.leaving and self.command.process is not None:
            self.command.process.terminate()  # only once, because a second signal would interrupt the tasks
        self.leaving |= leave
        lines += self.command.poll(restart=not self.leaving)
        return lines, self.leaving and self.command.process is None

    def _enter_folder(self) -> list[str]:
        try:
            if not self.trusts_users and (risk := risk_of(Path(self.order.folder))):
                mend = "start the pool in a folder that only the SSH user can write to"
                return [f"{risk}, so tasks import your code from {os.getcwd()} instead; {mend}"]
            permissions.check_way(Path(self.order.folder), must_exist=True)  # afterwards, the worker sees no links
            os.chdir(self.order.folder)
        except UserError as error:
            return [f"tasks import your code from {os.getcwd()}, because {error}"]
        except OSError:
            return [
                f"{socket.gethostname()} has no folder {self.order.folder}; tasks import your code from {os.getcwd()}"
            ]
        return []

    def _words(self) -> list[str]:
        order = self.order
        name = f"{order.name}-{secrets.token_hex(2)}"  # the worker that this one replaces may still be connected
        return [
            sys.executable, "-P", "-m", "plesio", "worker", "--join", f"{order.host}:{order.port}", "--name", name,
            "--token-file", "/dev/stdin", *order.options,
        ]  # fmt: skip

    def _send_token(self) -> None:
        assert self.command is not None
        self.command.write(self.order.token.encode(), last=True)
