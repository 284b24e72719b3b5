"""The launcher's connection to a zygote: it starts the zygote, sends requests and receives notices.

When the zygote ends, its children end with it. The link reports each child as killed (-9), and the launcher opens a new
link.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from plesio.errors import PlesioError
from plesio.processes import logs
from plesio.processes.child import ProcessJob
from plesio.processes.launcher import UNKILLABLE_S
from plesio.processes.zygote import LENGTH_BYTES, ChildExited, Fork, Forked, Notice, Request, Signal, frame

_END_S = 10.0  # how long `close` waits for the zygote before it kills it
_CONTINUE_S = 5.0  # the time between two calls of `_keep_running`


class ZygoteLink:
    """Owns the zygote's process and the futures of children that are being started. `open_link` creates it."""

    def __init__(
        self, process: asyncio.subprocess.Process, end: socket.socket, log: Path, on_ended: Callable[[str, int], None]
    ) -> None:
        self.alive = True
        self._process = process
        self._end = end
        self._log = log
        self._on_ended = on_ended
        self._buffer = bytearray()
        self._starting: dict[str, asyncio.Future[int]] = {}
        self._running: set[str] = set()
        self._has_answered = False

    async def fork(self, id: str, job: ProcessJob) -> int:
        """Fork a child and return its pid. Raises PlesioError if that fails or the zygote ends meanwhile."""
        started: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._starting[id] = started
        self._send(Fork(id, job), list(job.spec.sockets.values()))
        try:
            return await started
        except asyncio.CancelledError:
            if self.alive and not self._has_answered:  # its imports may hang, so the next start gets a new zygote
                self._close()
                self._kill()
            raise

    def signal(self, id: str, signum: int) -> None:
        """Send a child a signal. Does nothing if the child or the zygote has ended."""
        if self.alive:
            self._send(Signal(id, signum), [])

    async def close(self) -> None:
        """End the zygote and all its children. Returns when they have ended."""
        if self.alive:
            idle = not self._running and all(started.cancelled() for started in self._starting.values())
            self._close()  # the zygote reads the end of the stream, then kills and reaps its children
            if idle:
                self._kill()  # the zygote has no children to end, and may still be busy with the import of torch
        await self._wait(_END_S)
        self._kill()
        await self._wait(UNKILLABLE_S)

    async def _wait(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._process.wait()

    async def was_killed(self) -> bool:
        """Return whether a signal has ended the zygote."""
        return not self.alive and await self._process.wait() < 0

    def listen(self) -> None:
        """Start to receive the zygote's notices on the running event loop."""
        asyncio.get_running_loop().add_reader(self._end, self._receive)
        self._keep_running()

    def _keep_running(self) -> None:
        """Continue the zygote if a signal has stopped it. Otherwise no child's end would be noticed."""
        if self.alive and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, signal.SIGCONT)
            asyncio.get_running_loop().call_later(_CONTINUE_S, self._keep_running)

    def _send(self, request: Request, descriptors: list[int]) -> None:
        # Sending does not block: the launcher starts one process at a time, so the socket has room for the request.
        length, body = frame(request)
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # `_receive` handles the end of the connection
            socket.send_fds(self._end, [length], descriptors)
            self._end.sendall(body)

    def _receive(self) -> None:
        data = b""
        with contextlib.suppress(ConnectionResetError):
            data = self._end.recv(65536, socket.MSG_DONTWAIT)
        if not data:
            self._close()
            return
        self._buffer += data
        while len(self._buffer) >= LENGTH_BYTES:
            end = LENGTH_BYTES + int.from_bytes(self._buffer[:LENGTH_BYTES], "little")
            if len(self._buffer) < end:
                return
            body = bytes(self._buffer[LENGTH_BYTES:end])
            del self._buffer[:end]
            self._handle(msgspec.msgpack.decode(body, type=Notice))

    def _handle(self, notice: Notice) -> None:
        self._has_answered = True
        if isinstance(notice, ChildExited):
            self._running.remove(notice.id)
            self._on_ended(notice.id, notice.code)
            return
        started = self._starting.pop(notice.id)
        if isinstance(notice, Forked):
            self._running.add(notice.id)
            if not started.done():
                started.set_result(notice.pid)
        elif not started.done():
            started.set_exception(PlesioError(f"process {notice.id} could not be forked: {notice.reason}"))

    def _kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()

    def _close(self) -> None:
        self.alive = False
        asyncio.get_running_loop().remove_reader(self._end)
        self._end.close()
        for id, started in self._starting.items():
            if not started.done():
                started.set_exception(
                    PlesioError(f"the process that starts others (zygote) ended while it started {id}; see {self._log}")
                )
        for id in self._running:
            self._on_ended(id, -signal.SIGKILL)
        self._starting.clear()
        self._running.clear()


async def open_link(
    log: Path, on_ended: Callable[[str, int], None], modules: Sequence[str], environment: dict[str, str]
) -> ZygoteLink:
    """Start a zygote and return the link to it, without waiting for its import of torch.

    `log`: the file for the zygote's output. `on_ended(id, code)` is called when a child ends. `modules`: names of modules
    that the zygote also imports.
    """
    ours, theirs = socket.socketpair()
    try:
        with theirs, logs.open_private(log) as out:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-P", "-m", "plesio.processes.zygote", str(theirs.fileno()), str(os.getpid()),
                *modules, stdin=asyncio.subprocess.DEVNULL, stdout=out, stderr=out, pass_fds=[theirs.fileno()],
                env=environment,
                process_group=0,  # so Ctrl-C in a terminal reaches only the launcher, which then stops its processes
            )  # fmt: skip
    except BaseException:
        ours.close()
        raise
    link = ZygoteLink(process, ours, log, on_ended)
    link.listen()
    return link
