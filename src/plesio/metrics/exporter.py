"""Reads a pool or runs again and again, and serves the newest readings. A scrape never reaches a coordinator."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from prometheus_client import CollectorRegistry, Metric, start_http_server

from plesio import permissions
from plesio.errors import AccessRefused, PlesioError, UserError, WireError
from plesio.metrics.catalog import METRICS, PREFIX, Reading, of_pool, of_run
from plesio.pool.client import Client
from plesio.training.launch import run_lock
from plesio.training.protocol import Status
from plesio.training.remote.owners import is_shared
from plesio.training.reports.follow import RunFolder
from plesio.training.viewer import Target, Viewer
from plesio.wire.addresses import reserve_other_family
from plesio.wire.reconnect import is_final

POLL_S = 1.0
MAX_THREADS = 128  # each connection has one; without a limit, strangers could use up the file descriptors
STALE_S = 15.0  # a pool or run that has been silent for this long counts as down
FORGET_S = 60.0  # after a run has been silent for this long, a new run at its address replaces it


class Exporter:
    """Owns the newest readings. One thread updates them, and the threads of the HTTP server read them."""

    def __init__(self, say: Callable[[str], None], now_s: Callable[[], float] = time.monotonic) -> None:
        self.say = say
        self._now_s = now_s
        self._newest: tuple[float, list[Reading], list[Reading]] = (0.0, [], [])
        self._reserved: socket.socket | None = None

    def listen(self, host: str, port: int) -> None:
        """Serve /metrics until this process ends. Raises UserError if the address cannot be used."""
        registry = CollectorRegistry()
        registry.register(self)
        try:
            server, _ = start_http_server(port, host, registry)
            if server.server_address[0] != "::":  # with this address, the server listens in both families
                self._reserved = reserve_other_family(server.socket, port)
        except OSError as error:
            raise UserError(f"cannot listen on {host}:{port}: {error.strerror}; choose another --listen") from error
        server.RequestHandlerClass.timeout = STALE_S  # type: ignore[attr-defined]  # closes silent connections
        server.verify_request = lambda *_: threading.active_count() < MAX_THREADS  # type: ignore[method-assign]
        server.handle_error = lambda *_: None  # type: ignore[method-assign]  # strangers must not fill the log
        self.say(f"metrics are at http://{f'[{host}]' if ':' in host else host}:{server.server_port}/metrics")

    def update(self, readings: Iterable[Reading], when_stale: Iterable[Reading]) -> None:
        """Serve these readings. If no update follows within STALE_S, serve `when_stale` instead."""
        self._newest = (self._now_s(), list(readings), list(when_stale))

    def collect(self) -> list[Metric]:
        """Return the metrics for one scrape."""
        updated_s, readings, when_stale = self._newest
        found: dict[str, Metric] = {}
        for name, labels, value in readings if self._now_s() - updated_s < STALE_S else when_stale:
            if name not in found:
                kind = "counter" if name.endswith("_total") else "gauge"
                found[name] = Metric(PREFIX + name.removesuffix("_total"), METRICS[name], kind)
            found[name].add_sample(PREFIX + name, labels, float(value))
        return list(found.values())

    def watch_pool(self, connect: Callable[[], Client]) -> None:
        """Read a pool for ever, and wait while it is down. Raises AccessRefused if the pool refuses the first client."""
        self.update(of_pool(None), of_pool(None))
        accepted, told = False, False
        while True:
            try:
                with contextlib.closing(connect()) as client:
                    accepted, told = True, False
                    self._read_pool(client)
            except (WireError, AccessRefused) as error:
                if is_final(error, accepted):
                    raise
                if not told:
                    self.say(f"waiting for the pool: {error}")
                told = True
            time.sleep(POLL_S)

    def _read_pool(self, client: Client) -> None:
        """Read a pool until the client gives up. Usually the client reconnects by itself."""
        while True:
            with contextlib.suppress(TimeoutError):
                self.update(of_pool(client.ask("load")), of_pool(None))
            time.sleep(POLL_S)

    def watch_folder(self, folder: Path) -> None:
        """Read the run in a folder, or all runs in its subfolders, for ever."""
        runs = RunsOnDisk(folder, self.say)
        if not any(runs.read(time.time())):
            self.say(f"waiting for the first run in {runs.folder}")
        while True:
            self.update(runs.read(time.time()), ())
            time.sleep(POLL_S)

    def watch_run(self, name: str, target: Target) -> None:
        """Read a run over the network for ever, and wait while it is down. Raises AccessRefused for the first run."""

        def show(status: Status) -> None:
            self.update(of_run(name, status, alive=True), of_run(name, status, alive=False))

        self.update(of_run(name, None, alive=False), of_run(name, None, alive=False))
        self.say(f"reading the run at {name}; until it answers, {PREFIX}run_up is 0")
        for earlier_runs in itertools.count():
            viewer = Viewer(target, show, self.say)
            viewer.seen = True  # so that the viewer does not give up if no run answers
            viewer.forget_s = FORGET_S
            asyncio.run(viewer.run(accepted=earlier_runs > 0))
            time.sleep(POLL_S)


class RunsOnDisk:
    """Follows the files of all runs in a folder, while runs are started and deleted."""

    def __init__(self, folder: Path, say: Callable[[str], None]) -> None:
        self.folder = folder.resolve()
        self.say = say
        self._runs: dict[tuple[Path, int], RunFolder | None] = {}  # keys: see `_find`; None: the files are damaged
        self._shared: set[Path] = set()

    def read(self, unix_s: float) -> Iterator[Reading]:
        """Yield the metrics of all runs. A run with damaged files counts as down, and does not hide the others."""
        self._runs = {key: self._runs.get(key, RunFolder(key[0])) for key in self._find()}
        for key, run in self._runs.items():
            folder, status = key[0], None
            abandoned = run_lock.is_abandoned(folder)  # first, because the run may finish while its files are read
            try:
                status = None if run is None else run.status(unix_s)
            except OSError:
                self._runs[key] = RunFolder(folder)
            except PlesioError as error:
                self.say(f"the run in {folder} counts as down: {error}")
                self._runs[key] = None
            alive = run is not None and not abandoned and unix_s - run.written_unix_s < STALE_S
            yield from of_run(folder.name, status, alive)

    def _is_local(self, folder: Path) -> bool:
        """Return False for a run's --dir. Its files are copies, which arrive late and are replaced after a take-over."""
        if is_shared(str(folder)) and folder not in self._shared:
            self._shared.add(folder)
            self.say(f"{folder} is a run's --dir, and has no metrics; pass the run's HOST:PORT, or its folder runs/NAME")
        return folder not in self._shared

    def _find(self) -> Iterator[tuple[Path, int]]:
        """Yield each run's folder and the time of its start, because a new run can get the name of a deleted one."""
        for folder in permissions.folders_with("run.json", self.folder):
            with contextlib.suppress(OSError):
                if self._is_local(folder):
                    yield folder, (folder / "run.json").stat().st_mtime_ns
