"""A pool names a full disk, although it cannot write its logs. Each test mounts a small disk in its own namespace."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.network  # `make test-network` has the right to mount

FILL = "os.system('cat /dev/zero > disk/filler 2> /dev/null')"
CONNECT = "client = plesio.connect(folder='disk/pool', workers=1); client.submit(abs, 1).result()"
WORK = "[client.submit(len, bytes(100_000)).result() for _ in range(1000)]"


@pytest.mark.parametrize(
    "steps", [(FILL, CONNECT), (CONNECT, FILL, WORK), (CONNECT, WORK)], ids=["before", "later", "journal"]
)
def test_a_full_disk_is_named(steps: tuple[str, ...], tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "program.py").write_text("\n".join(("import os, plesio", *steps)))
    command = (
        f"unshare --mount sh -c 'mount -t tmpfs -o size=4m none disk && echo mounted && exec {sys.executable} program.py'"
    )
    ended = subprocess.run(f"exec {command}", shell=True, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert "mounted" in ended.stdout, f"this user cannot mount a disk; use `make test-network`: {ended.stderr}"
    message = ended.stderr.splitlines()[-1]
    assert ended.returncode == 1 and "is full; free some space" in message and "disk/pool" in message
