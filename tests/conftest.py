"""Shared by all tests: the slowest tests start first, and `typed_in` runs commands without a new process."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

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


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sort the tests by their time limit, longest first, so that no long test starts last."""
    items.sort(key=_limit_s, reverse=True)


def _limit_s(item: pytest.Item) -> float:
    marker = item.get_closest_marker("timeout")
    return float(marker.args[0]) if marker is not None and marker.args else 0.0
