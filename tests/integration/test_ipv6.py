"""Runs and pools listen on IPv6 addresses."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import plesio
from chaos.waiting import wait_for
from plesio.cli.listeners import open_listener
from plesio.errors import PortInUse
from plesio.pool.address import running_pool
from plesio.training.launch.supervisor import bind
from tests import background

PLESIO = [sys.executable, "-m", "plesio"]
SCRIPT = Path(__file__).parents[1] / "scripts" / "tiny.py"
WAIT_S = 150.0
pytestmark = pytest.mark.network
CLONE_NEWNET = 0x40000000


@pytest.fixture(autouse=True)
def own_network() -> Iterator[None]:
    """Move this thread into a new network namespace, which has ::1 even if the machine has switched IPv6 off."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as before:
        assert libc.unshare(CLONE_NEWNET) == 0, "this user cannot create a network namespace; use `make test-network`"
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            assert libc.setns(before.fileno(), CLONE_NEWNET) == 0


def train(folder: Path, *words: str) -> None:
    (folder / "tiny.py").write_text(SCRIPT.read_text())
    command = [*PLESIO, "run", "--json", "--learners", "1", "--epochs", "1", *words, "tiny.py"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 0 and json.loads(done.stdout), done.stderr


def test_a_run_binds_an_ipv6_address_or_says_why_it_cannot() -> None:
    with bind("::1", 0) as listener, pytest.raises(PortInUse, match="already in use; choose"):
        bind(*listener.getsockname()[:2])


@pytest.mark.parametrize(("own", "other", "family"), [("0.0.0.0", "::", socket.AF_INET6), ("::", "0.0.0.0", socket.AF_INET)])
def test_no_other_program_can_listen_in_the_other_address_family(own: str, other: str, family: int) -> None:
    for start in (lambda: open_listener((own, 7710)), lambda: bind(own, 7710)):
        with start(), pytest.raises(OSError, match="in use"):
            socket.create_server((other, 7710), family=family).close()
        with socket.create_server((other, 7710), family=family), pytest.raises(PortInUse):
            start().close()


@pytest.mark.parametrize(
    ("words", "ready"),
    [("up --workers 0 --web --web-listen", "#token="), ("metrics runs . --listen", "metrics are at")],
)
def test_the_page_and_the_metrics_reserve_the_other_address_family(tmp_path: Path, words: str, ready: str) -> None:
    with background.plesio(tmp_path, f"{words} 0.0.0.0:7780", ready), pytest.raises(OSError, match="in use"):
        socket.create_server(("::1", 7780), family=socket.AF_INET6).close()


def test_a_run_trains_on_an_ipv6_address(tmp_path: Path) -> None:
    train(tmp_path, "--listen", "[::1]:0")


def test_a_pool_on_an_ipv6_address_runs_tasks_and_trains(tmp_path: Path) -> None:
    command = [*PLESIO, "up", "--listen", "[::1]:0", "--workers", "1"]
    up = subprocess.Popen(command, cwd=tmp_path, start_new_session=True)
    try:
        pool = wait_for(lambda: running_pool(tmp_path / "runs" / "pool"), "the pool runs", WAIT_S)
        with plesio.connect(f"[::1]:{pool.port}", token_file=pool.token_file) as client:
            assert client.submit("math:gcd", 4, 6).result(WAIT_S) == 2
            wait_for(lambda: len(client.ask("workers")) == 2, "the slot for runs has joined", WAIT_S)
        train(tmp_path, "--on", "runs/pool")
    finally:
        os.killpg(up.pid, signal.SIGKILL)
        up.wait(WAIT_S)
