"""The launcher for this machine. A new process is a fork of the zygote, which has torch loaded, or a fresh interpreter.

On Linux no process that the launcher started outlives it. When the launcher's thread ends, the kernel kills the zygote,
the zygote's forks and the fresh processes. On macOS the zygote kills its forks when the launcher ends, but fresh
processes run on. The launcher neither stops nor reports processes that its own processes start.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import select
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import BinaryIO

import msgspec

from plesio.errors import PlesioError
from plesio.processes import logs
from plesio.processes.child import ProcessJob
from plesio.processes.launcher import STOP_SIGNAL, TERMINATED, UNKILLABLE_S, Exit, ProcessSpec
from plesio.processes.restarts import RestartPolicy
from plesio.processes.zygote_link import ZygoteLink, open_link


def _readable(data: bytes) -> BinaryIO:
    """Return a file from which `data` can be read once: the reading end of a pipe."""
    assert len(data) <= select.PIPE_BUF, "a pipe that nobody reads yet holds no more"
    reader, writer = os.pipe()
    with open(writer, "wb") as file:
        file.write(data)
    return open(reader, "rb")


class _Running:
    """A running process: its pid, and the function that sends it signals."""

    def __init__(self, job: ProcessJob, send: Callable[[int], None]) -> None:
        self.name, self.log = job.spec.name, job.log
        self.stop_signal = signal.SIGTERM if job.spec.script else STOP_SIGNAL
        self.send = send
        self.pid: int | None = None
        self.ended = asyncio.Event()


class LocalLauncher:
    """A Launcher for this machine. Owns the zygote, the running processes, and a queue of ended processes to report.

    `modules`: names of modules that most scripts need. They are imported only once, before the first fork.
    `same_hashes`: give the processes a fixed PYTHONHASHSEED, unless the user has set one. `list(set(labels))` then has the
    same order on all machines, and after a restart.
    """

    def __init__(self, log_dir: Path, modules: Sequence[str] = (), same_hashes: bool = False) -> None:
        self.secrets: set[str] = set()  # the values of `spec.secrets` of all processes so far, and their words
        self._log_dir = log_dir
        self._modules = modules
        self._defaults = {"PYTHONHASHSEED": "0"} if same_hashes else {}  # environment variables
        self._zygote: ZygoteLink | None = None
        self._start_lock = asyncio.Lock()
        self._running: dict[str, _Running] = {}
        self._exits: asyncio.Queue[Exit] = asyncio.Queue()
        self._waits: set[asyncio.Task[None]] = set()
        self._numbers = itertools.count(1)
        self._log_cutter: asyncio.Task[None] | None = None

    async def start(self, spec: ProcessSpec) -> str:
        """See `Launcher`. The first fork takes about 2 s, because the zygote has to load torch; later forks take 0.03 s."""
        id = f"{spec.name}#{next(self._numbers)}"
        self.secrets.update(x for value in spec.secrets.values() for x in (value, *value.split()))
        self._log_dir.mkdir(parents=True, exist_ok=True)
        log = self._log_dir.resolve() / (spec.log_name or f"{spec.name}.log")
        job = ProcessJob(spec, os.getcwd(), str(log))
        if self._log_cutter is None:
            self._log_cutter = asyncio.create_task(logs.keep_small(self._log_dir))
        async with self._start_lock:
            await (self._spawn(id, job) if spec.fresh else self._fork(id, job))
        return id

    def poll(self) -> list[Exit]:
        return [self._exits.get_nowait() for _ in range(self._exits.qsize())]

    async def wait_exit(self) -> Exit:
        return await self._exits.get()

    async def stop(self, id: str, grace_s: float) -> None:
        if not (process := self._running.get(id)):
            return
        if not os.path.exists(process.log + TERMINATED):  # a second SIGTERM could kill a script while its handler saves
            process.send(process.stop_signal)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await process.ended.wait()
        await self._kill(id)

    async def _kill(self, id: str) -> None:
        if process := self._running.get(id):
            process.send(signal.SIGKILL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(UNKILLABLE_S):
                    await process.ended.wait()
            self._report(id, -signal.SIGKILL)

    def signal(self, id: str, signum: int) -> None:
        if process := self._running.get(id):
            process.send(signum)

    def pid(self, id: str) -> int | None:
        process = self._running.get(id)
        return process.pid if process else None

    async def close(self) -> None:
        """Kill all running processes. `start` works again afterwards."""
        if self._log_cutter:
            self._log_cutter.cancel()
            self._log_cutter = None
        zygote, self._zygote = self._zygote, None
        if zygote:
            await zygote.close()
        await asyncio.gather(*map(self._kill, self._running))

    async def _fork(self, id: str, job: ProcessJob) -> None:
        """Fork a process. If the zygote is killed meanwhile, start a new zygote, and try again."""
        restarts = RestartPolicy()
        while True:
            try:
                return await self._fork_once(id, job)
            except PlesioError:
                zygote, pause_s = self._zygote, restarts.pause_s(0.0)
                if zygote is None or restarts.exhausted or not await zygote.was_killed():
                    raise
                await asyncio.sleep(pause_s)
                if self._zygote is not zygote:  # `close` was called
                    raise

    async def _fork_once(self, id: str, job: ProcessJob) -> None:
        if not (self._zygote and self._zygote.alive):
            if self._zygote:
                await self._zygote.close()
            environment = self._defaults | os.environ
            self._zygote = await open_link(self._log_dir / "zygote.log", self._report, self._modules, environment)
        zygote = self._zygote
        process = _Running(job, lambda signum: zygote.signal(id, signum))
        self._running[id] = process
        try:
            process.pid = await zygote.fork(id, job)
        except BaseException:  # the fork failed or was cancelled, so the caller never gets the id
            zygote.signal(id, signal.SIGKILL)
            self._running.pop(id, None)
            raise

    async def _spawn(self, id: str, job: ProcessJob) -> None:
        environment = self._defaults | os.environ | job.spec.env
        bare = msgspec.structs.replace(job, spec=msgspec.structs.replace(job.spec, env={}, secrets={}))
        with logs.open_private(job.log) as log, _readable(msgspec.json.encode(job.spec.secrets)) as secrets:
            child = await asyncio.create_subprocess_exec(
                sys.executable, "-P", "-m", "plesio.processes.child", str(os.getpid()),
                msgspec.json.encode(bare).decode(), env=environment, stdin=secrets,
                stdout=log, stderr=log, pass_fds=list(job.spec.sockets.values()),
                process_group=0,  # see `open_link`
            )  # fmt: skip

        def send(signum: int) -> None:
            with contextlib.suppress(ProcessLookupError):
                child.send_signal(signum)

        self._running[id] = _Running(job, send)
        self._running[id].pid = child.pid
        wait = asyncio.create_task(self._wait(id, child))
        self._waits.add(wait)
        wait.add_done_callback(self._waits.discard)

    async def _wait(self, id: str, child: asyncio.subprocess.Process) -> None:
        self._report(id, await child.wait())

    def _report(self, id: str, code: int) -> None:
        if process := self._running.pop(id, None):  # None if it is already reported, or its start was cancelled
            self._exits.put_nowait(Exit(id, process.name, code))
            process.ended.set()
