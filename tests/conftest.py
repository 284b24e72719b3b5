"""Shared by all tests: the slowest tests start first, and `typed_in` runs commands without a new process."""

from __future__ import annotations

import atexit
import contextlib
import gc
import json
import multiprocessing
import os
import signal
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from plesio import permissions

# A shell's `&` makes its commands ignore Ctrl-C. The processes that the tests start and interrupt would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

multiprocessing.set_start_method("fork", force=True)  # Python 3.14's default cannot send a test's local classes to a worker

if not torch.cuda.is_available():
    os.environ["TRITON_INTERPRET"] = "1"  # run GPU kernels as Python; triton reads this when it is imported


with contextlib.suppress(ImportError):  # `make test-gpu` may use a Python without hypothesis
    from hypothesis import HealthCheck, settings

    # the time of an example depends on the load of the machine, so no test may fail because of it
    settings.register_profile("plesio", deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("plesio")


@pytest.fixture
def one_thread() -> Iterator[None]:
    """Let torch use one thread, so that it adds numbers in the same order each time."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="session")
def postgres() -> Iterator[Any]:
    """Start a PostgreSQL server that tests with the marker `engines` share. Each test uses its own journal."""
    from chaos.postgres import Postgres

    with Postgres() as database:
        yield database


@pytest.fixture
def typed_in(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Callable[..., Any]:
    """Return a function that runs `plesio WORDS` in a folder, in this process.

    typed_in(folder, *words, code=0) returns the parsed output with `--json`, otherwise the text of stdout. When the
    expected exit code is not 0, it returns the text of stderr.
    """
    from plesio.cli.main import main

    def run_command(folder: Path, *words: str, code: int = 0) -> Any:
        monkeypatch.chdir(folder)
        monkeypatch.setattr(sys, "argv", ["plesio", *words])
        capfd.readouterr()
        with pytest.raises(SystemExit) as end:
            main()
        output = capfd.readouterr()
        assert (end.value.code or 0) == code, output.err
        if code:
            return output.err
        return json.loads(output.out) if "--json" in words else output.out

    return run_command


@pytest.fixture(autouse=True)
def end_watching_certificates() -> None:
    """End the threads that commands of earlier tests have started for --tls, so that they print nothing in this test."""
    if tls := sys.modules.get("plesio.wire.tls"):
        tls.WATCHED.clear()


@pytest.fixture(autouse=True)
def stop_being_a_worker() -> Iterator[None]:
    """Undo what a worker's code has done to the imports of this process, because later tests use it as a client."""
    yield
    os.environ.pop("PLESIO_WORKER_OF", None)
    if modules := sys.modules.get("plesio.pool.worker.modules"):
        sys.meta_path[:] = [finder for finder in sys.meta_path if not isinstance(finder, permissions.ImportGuard)]
        modules.record_imports.cache_clear()
        modules._loaded.clear()
        vars(modules).update(own_folders=(), _task_folders=(), _left_out=())


@pytest.fixture(autouse=True)
def forget_prepared_scripts() -> Iterator[None]:
    """Keep a test's prepared scripts from slowing down later tests. Such a script lives until its process ends."""
    schedulers = sys.modules.get("torch.optim.lr_scheduler")
    names = ("Optimizer", "LRScheduler", "SequentialLR", "ChainedScheduler") if schedulers else ()
    constructors = [(kind := getattr(schedulers, name), kind.__init__) for name in names]
    yield
    for kind, constructor in constructors:  # each script wraps them; a thousand wrappers would exceed the recursion limit
        kind.__init__ = constructor
    losses = sys.modules.get("plesio.training.prepared.losses")
    if losses and losses._listeners.cache_info().currsize and losses._listeners():
        losses._listeners().clear()  # otherwise each later backward pass would call all these listeners
        gc.collect()
        gc.freeze()  # each later script searches all other objects for schedulers and copies of its model


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Import the tests without garbage collection, and cache their bytecode even if PYTHONDONTWRITEBYTECODE is set."""
    gc.disable()
    with mock.patch.object(sys, "dont_write_bytecode", False):
        try:
            return (yield)
        finally:
            gc.freeze()  # each full collection in a test would visit millions of objects of the libraries
            gc.enable()
            atexit.register(gc.unfreeze)  # otherwise Triton reports its frozen objects as leaks


@pytest.hookimpl(tryfirst=True)  # before `-m` selects tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the tests that tiers.toml names. Sort all tests by their time limit, so that no long test starts last."""
    tiers = tomllib.loads(Path(__file__).with_name("tiers.toml").read_text())
    unused = set(tiers["acceptance"])
    for item in items:
        if item.nodeid in unused:
            unused.remove(item.nodeid)
            item.add_marker("slow")
            item.add_marker("acceptance")
    collected = {item.nodeid.partition("::")[0] for item in items}  # a file is missing if its import was skipped
    unknown = sorted(name for name in unused if name.partition("::")[0] in collected)
    whole_files = not config.getoption("lf", False) and not any("::" in argument for argument in config.args)
    if unknown and whole_files:
        raise pytest.UsageError(f"tests/tiers.toml names tests that do not exist: {unknown}; correct or remove them")
    items.sort(key=_limit_s, reverse=True)


def _limit_s(item: pytest.Item) -> float:
    marker = item.get_closest_marker("timeout")
    return float(marker.args[0]) if marker is not None and marker.args else 0.0
