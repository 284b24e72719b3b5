"""The zygote: a process that imports torch once, but does not use it, and then forks a child for each request.

`python -m plesio.processes.zygote FD PARENT_PID MODULE...` serves requests on the socket FD. It also imports the modules,
which most scripts need. A frame is a 4-byte little-endian length and a msgpack body; file descriptors are sent with the
length. Frames that arrive during the imports wait in the socket. The zygote ends with its parent, and its children end
with the zygote.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable

import msgspec

from plesio.processes import child, forked_seeds
from plesio.processes.child import ProcessJob
from plesio.processes.frozen import stat_fields
from plesio.processes.launcher import succeeded

MAX_SOCKETS = 64  # the most sockets that one process can be given
LENGTH_BYTES = 4
DYING_S = 30.0  # a child counts as ended this long after its main thread, even if a mount blocks another thread


class Fork(msgspec.Struct, frozen=True, tag=True):
    """Request: start this job. The answer is Forked or ForkFailed."""

    id: str
    job: ProcessJob


class Signal(msgspec.Struct, frozen=True, tag=True):
    """Request: send a child a signal. Only its parent, the zygote, knows whether the pid still belongs to the child."""

    id: str
    signum: int


class Forked(msgspec.Struct, frozen=True, tag=True):
    """Answer: the child exists."""

    id: str
    pid: int


class ForkFailed(msgspec.Struct, frozen=True, tag=True):
    """Answer: the system refused the fork."""

    id: str
    reason: str


class ChildExited(msgspec.Struct, frozen=True, tag=True):
    """Notice: a child ended and was reaped. `code`: its exit code, or -N if signal N ended it."""

    id: str
    code: int


Request = Fork | Signal
Notice = Forked | ForkFailed | ChildExited


def frame(message: Request | Notice) -> tuple[bytes, bytes]:
    """Encode a message. Return its length, as bytes, and its body."""
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(LENGTH_BYTES, "little"), body


class Zygote:
    """Owns the socket to the launcher and the pids of the running children."""

    def __init__(self, launcher: socket.socket) -> None:
        self._launcher = launcher
        self._pids: dict[str, int] = {}
        self._dying_s: dict[str, float] = {}  # by id: since when a child's main thread has ended
        self._wake_read, self._wake_write = os.pipe()
        os.set_blocking(self._wake_write, False)

    def serve(self) -> ProcessJob | None:
        """Serve requests. In the zygote, return None when the launcher is gone. In a forked child, return its job."""
        signal.signal(signal.SIGCHLD, lambda *_: None)  # without a handler, Python would not write to the wake-up pipe
        signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        while True:
            ready, _, _ = select.select([self._launcher.fileno(), self._wake_read], [], [], DYING_S / 10)
            if self._wake_read in ready:
                os.read(self._wake_read, 4096)
            self._reap()
            if self._launcher.fileno() in ready:
                received = self._receive()
                if received is None:
                    self._kill_all()
                    return None
                request, descriptors = received
                if isinstance(request, Signal):
                    self._signal(request)
                elif job := self._fork(request, descriptors):
                    return job

    def _receive(self) -> tuple[Request, list[int]] | None:
        try:
            length, descriptors, _, _ = socket.recv_fds(self._launcher, LENGTH_BYTES, MAX_SOCKETS)
        except ConnectionResetError:  # the launcher ended without reading all notices
            return None
        rest = self._read_exactly(LENGTH_BYTES - len(length)) if length else b""
        body = self._read_exactly(int.from_bytes(length + rest, "little"))
        return (msgspec.msgpack.decode(body, type=Request), descriptors) if body else None

    def _read_exactly(self, size_bytes: int) -> bytes:
        """Read exactly `size_bytes` bytes; return b"" if the stream ends earlier."""
        data = b""
        while len(data) < size_bytes:
            part = self._launcher.recv(size_bytes - len(data))
            if not part:
                return b""
            data += part
        return data

    def _fork(self, request: Fork, descriptors: list[int]) -> ProcessJob | None:
        """Fork a child. In the child, return its job. In the zygote, return None. `descriptors`: the child's sockets."""
        zygote_pid = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:
            self._send(ForkFailed(request.id, str(error)))
            pid = -1
        if pid == 0:
            child.die_with_parent(zygote_pid)
            self._become_child()
            sockets = dict(zip(request.job.spec.sockets, descriptors, strict=True))
            spec = msgspec.structs.replace(request.job.spec, sockets=sockets)
            return msgspec.structs.replace(request.job, spec=spec)
        for descriptor in descriptors:
            os.close(descriptor)
        if pid > 0:
            self._pids[request.id] = pid
            self._send(Forked(request.id, pid))
        return None

    def _become_child(self) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        self._launcher.close()  # if a child kept this socket open, the launcher would not notice the end of the zygote
        os.close(self._wake_read)
        os.close(self._wake_write)

    def _signal(self, request: Signal) -> None:
        if request.id in self._pids:
            os.kill(self._pids[request.id], request.signum)

    def _reap(self) -> None:
        for id, pid in list(self._pids.items()):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if (found := status if ended else self._abandon_if_stuck(id, pid)) is not None:
                del self._pids[id]
                self._dying_s.pop(id, None)
                self._send(ChildExited(id, os.waitstatus_to_exitcode(found)))

    def _abandon_if_stuck(self, id: str, pid: int) -> int | None:
        """If a child has been exiting for DYING_S, kill it and return its wait status. `waitpid` may never report it."""
        with contextlib.suppress(OSError):
            fields, now_s = stat_fields(pid), time.monotonic()
            if fields[0] == b"Z" and now_s - self._dying_s.setdefault(id, now_s) > DYING_S:
                os.kill(pid, signal.SIGKILL)
                return int(fields[49])  # see exit_code in proc_pid_stat(5)
        return None

    def _send(self, notice: Notice) -> None:
        with contextlib.suppress(BrokenPipeError):  # the launcher is gone; `serve` reads the end of the stream next
            self._launcher.sendall(b"".join(frame(notice)))

    def _kill_all(self) -> None:
        for pid in self._pids.values():
            os.kill(pid, signal.SIGKILL)
        for pid in self._pids.values():
            os.waitpid(pid, 0)


def _reset_after_fork() -> None:
    """Give this process its own random seed and number of threads, instead of the zygote's."""
    forked_seeds.after_fork()
    threads = os.environ.get("OMP_NUM_THREADS", "")
    if threads.isdecimal() and int(threads) > 0:  # OpenMP reads the variable only once, and has done so in the zygote
        sys.modules["torch"].set_num_threads(int(threads))


def _skip_teardown(jobs: list[ProcessJob]) -> None:
    """End a forked synchronizer without freeing torch, which is slow. `jobs`: this child's job; empty in the zygote."""
    if jobs and not jobs[0].spec.script and jobs[0].spec.target.startswith("plesio.training.") and succeeded.is_set():
        os._exit(0)


class StderrMuter:
    """Mutes stderr when Python exits. Without this, Triton reports the objects that `gc.freeze` keeps alive as leaks.

    `gc.unfreeze` would prevent that, too. But it would delay the end of each child by seconds.
    """

    def __del__(self, dup2: Callable[..., int] = os.dup2, open: Callable[..., int] = os.open) -> None:
        dup2(open("/dev/null", 1), 2)  # uses no globals, because they are gone by now


def main() -> None:
    child.die_with_parent(int(sys.argv[2]))
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher handles Ctrl-C
    child.ignore_sigterm()
    launcher = socket.socket(fileno=int(sys.argv[1]))
    os.set_inheritable(launcher.fileno(), False)
    jobs: list[ProcessJob] = []
    atexit.register(_skip_teardown, jobs)  # registered first, so it runs last
    gc.disable()  # garbage collection would take a quarter of the import time, and would free little memory
    import torch  # noqa: F401  imported here once, so that the forked children need not import it

    with contextlib.suppress(Exception):  # if a module is broken, scripts that import it get the error themselves
        for module in sys.argv[3:]:
            importlib.import_module(module)
    gc.freeze()  # so that a child's garbage collector does not copy memory that it shares with the zygote
    gc.enable()
    if "triton" in sys.modules:
        vars(sys)["plesio_muter"] = StderrMuter()  # Python clears `sys` after all other modules
    job = Zygote(launcher).serve()
    if job:
        jobs.append(job)
        child.enter(job)
        _reset_after_fork()
        child.run(job)


if __name__ == "__main__":
    main()
