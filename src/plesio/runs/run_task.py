"""The task of a run. It starts the run's supervisor, on the machine of the pool's coordinator, and waits until it ends.

If the task is cancelled, or its slot must end, the supervisor first commits all finished work. Then the run can be resumed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from plesio.errors import PlesioError
from plesio.pool.worker import context
from plesio.processes import logs
from plesio.processes.restarts import RestartPolicy
from plesio.runs import storage
from plesio.training.reports.events import is_finished

LEAVE_S = 60.0  # when a run is stopped, it gets this time to let its learners leave and to commit its work
LOG = "supervisor.log"


class Reach(msgspec.Struct, frozen=True):
    """The address, the token and the TLS settings with which the supervisor connects to the pool."""

    host: str
    port: int
    token: str
    tls: str


async def host_run(run: str) -> dict[str, Any]:
    """Supervise a run until it ends, and return its final state. Raises PlesioError with the reason if the run fails."""
    async with storage.hosted.setdefault(run, asyncio.Lock()):  # Wait if an earlier task of this run is still stopping.
        try:
            return await _host(run, folder := storage.folder_of(run))
        except OSError as error:
            mend = f"repair that, and continue with `plesio runs resume {run}`"
            raise PlesioError(f"run {run}: the pool's machine cannot use {folder}: {error.strerror}; {mend}") from error


async def _host(run: str, folder: Path) -> dict[str, Any]:
    restarts = RestartPolicy()
    _set_state(run, "running")
    while True:
        try:
            began_s = time.monotonic()
            code = await _supervise(folder)
            pause_s = restarts.pause_s(time.monotonic() - began_s)
            if code >= 0 or restarts.exhausted:
                break
            await asyncio.sleep(pause_s)
        except asyncio.CancelledError:
            _set_state(run, "stopped")
            raise
    if code == 0:
        _set_state(run, "finished" if is_finished(folder) else "stopped")
        return await storage.show(run)
    error = logs.last_line(folder / "logs" / LOG) if code > 0 else restarts.explain("its supervisor", code)
    error = error or f"its supervisor ended with exit code {code}"
    _set_state(run, "failed", error)
    raise PlesioError(f"run {run}: {error}")


def _set_state(run: str, state: str, error: str = "") -> None:
    record = storage.read(run)
    record.state, record.error = state, error
    storage.write(record)


async def _supervise(folder: Path) -> int:
    """Run the supervisor process, and return its exit code.

    The process begins in the root folder. Tasks may write to the current one, where libraries such as numba read settings.
    """
    slot, tls, environment = context.slot(), context.tls(), dict(os.environ)
    if paths := environment.get("PYTHONPATH"):
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    reach = Reach(slot.host, slot.port, slot.token, tls.text if tls is not None else "")
    (folder / "logs").mkdir(exist_ok=True)
    logs.rotate(folder / "logs" / LOG)
    with logs.open_private(folder / "logs" / LOG) as log:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", "plesio.runs.supervisor", str(folder), str(os.getpid()),
            stdin=asyncio.subprocess.PIPE, stdout=log, stderr=log, cwd="/", env=environment,
        )  # fmt: skip
    assert process.stdin is not None
    process.stdin.write(msgspec.json.encode(reach) + b"\n")
    with contextlib.suppress(OSError):
        await process.stdin.drain()
    process.stdin.close()
    try:
        return await process.wait()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal.SIGTERM)
        try:
            await asyncio.wait_for(process.wait(), LEAVE_S)
        except TimeoutError:
            process.kill()
        raise
