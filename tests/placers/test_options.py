"""What the placers do without sshd and Ray."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from plesio.cli.placers import PlacerOptions, read_hosts
from plesio.errors import UserError
from plesio.pool.placers.over_ssh import SshPlacer
from plesio.pool.placers.placed_worker import WorkerOrder
from plesio.pool.placers.ssh_session import pool_host

ORDER = WorkerOrder(host="0.0.0.0", port=1, hostname="trainer", token="t" * 16, folder=".")


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("--ray 2 --hosts a", "choose one"),
        ("--gpus-per-worker 1", "needs --ray"),
        ("--ray 2 --gpus-per-worker 1.5", "a whole number"),
        ("--ssh ssh", "need --hosts"),
        ("--hosts a --worker-tls x", "needs --tls"),
        ("--hosts a --listen 127.0.0.1:7710", "--listen 0.0.0.0:7710"),
        ("--hosts a --ssh no-such-program", "install OpenSSH"),
        ("--hosts a,a", "write a=2"),
        ("--hosts a:2222", "ssh -p"),
        ("--hosts a,,b", "is not HOST"),
        ("--hosts a=0", "is not HOST"),
        ("--hosts -oProxyCommand=1", "is not HOST"),
    ],
)
def test_wrong_options_are_refused_at_once(words: str, hint: str, tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    assert hint in typed_in(tmp_path, "up", *words.split(), code=2)
    assert not (tmp_path / "runs").exists()


def test_a_pool_with_tls_needs_certificates_for_its_workers() -> None:
    with pytest.raises(UserError, match="--worker-tls"):
        PlacerOptions(hosts="a").placer(None, with_tls=True)


def test_hosts_may_have_users_and_slots() -> None:
    assert read_hosts("a, me@b.example=4,fd00::2") == {"a": 0, "me@b.example": 4, "fd00::2": 0}


@pytest.mark.parametrize(
    ("listens", "client", "expected"),
    [
        ("10.0.0.1", "10.9.9.9", "10.0.0.1"),
        ("0.0.0.0", "10.9.9.9", "10.9.9.9"),
        ("::", "fd00::2", "fd00::2"),
        ("0.0.0.0", "fd00::2", "trainer"),
        ("0.0.0.0", "", "trainer"),
    ],
)
def test_a_worker_joins_an_address_on_which_the_pool_listens(listens: str, client: str, expected: str) -> None:
    assert pool_host(msgspec.structs.replace(ORDER, host=listens), client) == expected


def test_a_session_ends_when_its_connection_stays_open_but_silent() -> None:
    program = "from plesio.pool.placers.ssh_session import main; main(silent_s=0.1)"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, bufsize=0) as session:
        session.stdin.write(msgspec.json.encode(ORDER) + b"\n")
        assert session.wait(50) == 0


@pytest.mark.engines
@pytest.mark.parametrize("option", ["-oPort=22", "-Jjump", "-oProxyCommand=nc %h %p"])
def test_a_worker_does_not_take_a_jump_host_for_the_pools_machine(option: str) -> None:
    placer = SshPlacer({"a": 1}, ["ssh", "-F/dev/null", option], "echo $SSH_CONNECTION")
    placer.open(ORDER, print)
    on_host = f"export SSH_CONNECTION=10.9.9.9; {placer.sessions['a'].words[-1]}"
    assert (b"10.9.9.9" in subprocess.check_output(["sh", "-c", on_host], timeout=60)) == (option == "-oPort=22")
