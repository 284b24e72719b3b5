"""The interface of launchers, which start processes: `ProcessSpec` says what to start, `Exit` how a process ended.

A launcher does not know what its processes do, and never restarts one: its caller decides that.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import socket
import threading
from typing import Protocol

import msgspec

from plesio.errors import UserError

MODULE = "-m "  # a script with this prefix is a module, as for `python -m`
SEED_VARIABLE = "PLESIO_SEED"  # environment variable: a number that seeds the random numbers of Python and numpy
PID_VARIABLE = "PLESIO_SCRIPT_PID"  # environment variable: the process in which the launcher has started a script
SOCKETS_VARIABLE = "PLESIO_SOCKETS"  # environment variable that lists a process's sockets: "name=fd,name=fd"
# systemd and Slurm send SIGTERM to all processes of a command. plesio's own processes must outlast the users' code, so they
# ignore SIGTERM, and their parent stops them with this signal.
STOP_SIGNAL = signal.SIGUSR2
TERMINATED = ".terminated"  # a learner that has got SIGTERM leaves a file with this suffix beside its log
UNKILLABLE_S = 10.0  # a process that outlives SIGKILL for this long counts as ended; it waits for a disk or a driver
succeeded = threading.Event()  # in a started process: set when its program has ended with exit code 0, for atexit functions
cut_short = threading.Event()  # in a learner: set when SystemExit has ended the script before its last line
terminated = threading.Event()  # in a learner: set when the script's own handler has got SIGTERM


class ProcessSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a process to start. It runs either a `target` or a `script`.

    A forked process uses the torch that was loaded before the fork. So set `fresh` if `env` has variables that a library
    reads only while it is loaded (`LD_PRELOAD`, `MKL_*`). `OMP_NUM_THREADS` works either way.
    """

    name: str
    target: str = ""  # "package.module:function", called without arguments; the package is installed or on PYTHONPATH
    script: str = ""  # path of a Python file, or "-m MODULE"; run as __main__
    setup: tuple[str, ...] = ()  # functions like `target`, which are called before the script
    argv: tuple[str, ...] = ()  # arguments: sys.argv[1:] of the process
    env: dict[str, str] = {}  # added to the launcher's environment (for a fork: as it was at the launcher's first fork)
    secrets: dict[str, str] = {}  # variables that the process sets itself, so that ps and /proc do not show them
    fresh: bool = False  # start a new interpreter instead of a fork, for CUDA or other versions of libraries
    sockets: dict[str, int] = {}  # name -> the caller's file descriptor; `inherited_socket(name)` returns the socket
    log_name: str = ""  # file for stdout and stderr in the launcher's folder; default "<name>.log"

    def __post_init__(self) -> None:
        if bool(self.target) == bool(self.script):
            raise ValueError(f"process {self.name!r} needs a target or a script, and not both")


class Exit(msgspec.Struct, frozen=True):
    """The end of a process. `code`: its exit code, or -N if signal N ended the process."""

    id: str
    name: str
    code: int


class Launcher(Protocol):
    """Starts processes and reports every end exactly once, through `poll` or `wait_exit`."""

    async def start(self, spec: ProcessSpec) -> str:
        """Start a process, and return its id as soon as the process exists. An id is never used again.

        The process gets copies of `spec.sockets`, so the caller may close the originals afterwards. Each call starts a
        new process. Raises PlesioError when the process cannot be started. A cancelled call leaves no process behind.
        """

    def poll(self) -> list[Exit]:
        """Return the ended processes that were not reported yet, oldest first. Does not wait."""

    async def wait_exit(self) -> Exit:
        """Wait until any process ends, and report its end. If the wait is cancelled, the next call reports the end."""

    async def stop(self, id: str, grace_s: float) -> None:
        """Send SIGTERM to a script, or STOP_SIGNAL to a target. Send SIGKILL if it still runs after `grace_s` seconds.

        Returns when the process has ended; see UNKILLABLE_S. Does nothing for an ended process. Its end is still reported.
        """

    def signal(self, id: str, signum: int) -> None:
        """Send the process a signal. Does nothing if it has already ended."""

    def pid(self, id: str) -> int | None:
        """Return the pid of a process; None once it has ended."""

    async def close(self) -> None:
        """Kill all running processes, and return when they have ended. Idempotent."""


def check_supervised() -> None:
    """Raise UserError in a process that a script has started. The launcher could not stop it, and would miss its death."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise UserError(
            "a new process, such as a DataLoader's worker, imports the script and begins to train; put the training under "
            '`if __name__ == "__main__":`. Since Python 3.14, each script with workers needs that'
        )
    if os.environ.get(PID_VARIABLE, str(os.getpid())) != str(os.getpid()):
        raise UserError(
            "the script trains in a process that it has started itself, as with torch.multiprocessing.spawn, but plesio "
            "can stop and restart only the script's own process; call the training function directly, and start more "
            "processes with --learners or --ranks"
        )


def inherited_socket(name: str) -> socket.socket:
    """Return the socket that this process's spec passed as `name`. Raises KeyError if there is none.

    Call it once for each name, because the returned object owns the descriptor.
    """
    passed = os.environ.get(SOCKETS_VARIABLE, "")
    descriptors = dict(entry.split("=", 1) for entry in passed.split(",") if entry)
    return socket.socket(fileno=int(descriptors[name]))
