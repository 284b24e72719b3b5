"""Runs the jobs of joblib, and so scikit-learn's `n_jobs`, on a pool. Importing this module registers the backend.

joblib needs pickle, and plesio unpickles nothing from the network. So calls and results are files in a folder that only
this user can open. A task names its file, and the client reads only files that it has named itself.
"""

from __future__ import annotations

import concurrent.futures
import itertools
import os
import pickle
import shutil
import tempfile
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cloudpickle
from joblib.parallel import AutoBatchingMixin, ParallelBackendBase, register_parallel_backend

from plesio import permissions
from plesio.pool.client import Client, connect
from plesio.pool.core.options import RESERVED, SPARE
from plesio.pool.worker.functions import NotImportable

Future = concurrent.futures.Future[Any]


class PoolBackend(AutoBatchingMixin, ParallelBackendBase):
    """The backend of `joblib.parallel_config("plesio", client=..., folder=...)`.

    `client`: by default `plesio.connect()`. `folder`: a folder that workers can also use; by default the temporary folder.
    """

    supports_retrieve_callback = True
    default_n_jobs = -1

    def __init__(self, client: Client | None = None, folder: str | Path | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._client = client
        self._parent = folder
        self._folder = ""  # deleted together with this object
        self._numbers = itertools.count()
        self._calls: dict[Future, Path] = {}

    @property
    def client(self) -> Client:
        """The client of the pool."""
        if self._client is None:
            self._client = connect()
        return self._client

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return how many jobs run at once. A pool counts as at least 2 slots, because with 1 joblib would not use it."""
        if n_jobs == 0:
            raise ValueError("n_jobs=0 has no meaning; use -1 for all slots of the pool")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        rows = [row for row in self.client.ask("workers") if not row["slot"].endswith(SPARE)]
        slots = sum(not any(tag.startswith(RESERVED) for tag in row["tags"]) for row in rows)
        return max(2, slots + 1 + (n_jobs or -1))

    def submit(self, func: Callable[[], Any], callback: Callable[[Future], object]) -> Future:
        """Submit a batch of jobs as one task."""
        if not os.path.isdir(self._folder):
            self._folder = tempfile.mkdtemp(prefix="plesio-", dir=self._parent)
            weakref.finalize(self, _remove, self._folder, os.getpid())
        call = Path(self._folder, f"{os.getpid()}-{next(self._numbers)}").absolute()  # forks share the folder
        try:
            permissions.check(call.parent)
            call.write_bytes(cloudpickle.dumps(func))
            future: Future = self.client.submit(run_jobs, str(call))
        except Exception as error:  # joblib also submits in callbacks; an exception there would make it wait for ever
            future = concurrent.futures.Future()
            future.set_exception(error)
        self._calls[future] = call
        future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, future: Future) -> Any:
        """Return the results of a batch, or raise its exception."""
        call = self._calls.pop(future)
        try:
            future.result()
            return pickle.loads(call.with_suffix(".result").read_bytes())
        finally:
            call.unlink(missing_ok=True)
            call.with_suffix(".result").unlink(missing_ok=True)

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel all batches."""
        for future in tuple(self._calls):
            future.cancel()

    def terminate(self) -> None:
        """Forget how long the jobs took, because the next jobs may be different."""
        self.reset_batch_stats()


def _remove(folder: str, pid: int) -> None:
    """Delete a backend's folder, but only in the process that has created it."""
    if pid == os.getpid():
        shutil.rmtree(folder, ignore_errors=True)


def run_jobs(path: str) -> None:
    """The task: run the batch in this file, and write its results beside the file."""
    call = Path(path)
    try:
        data = call.read_bytes()
    except OSError as error:  # the pool then tries its other workers
        raise NotImportable(
            f"this worker cannot read {call}: {error.strerror}; name a folder that all machines share, with "
            "parallel_config('plesio', folder=...)"
        ) from error
    results = pickle.loads(data)()
    with tempfile.NamedTemporaryFile(dir=call.parent, delete=False) as file:  # a task may run twice at the same time
        cloudpickle.dump(results, file)
    Path(file.name).replace(call.with_suffix(".result"))


register_parallel_backend("plesio", PoolBackend)
