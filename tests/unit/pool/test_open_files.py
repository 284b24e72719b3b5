"""What a slot does with open files at its end."""

from __future__ import annotations

import gzip
import subprocess
import sys
from pathlib import Path

PROGRAM = """
import gzip, io, os
from plesio.pool.worker import open_files
shared, plain = gzip.open("shared", "wt"), open("plain", "w")
shared.write("before "), plain.write("before ")
open_files.before_forks()
for name in "ab":
    if not os.fork():
        own = io.BufferedWriter(gzip.open(name, "wb"))
        own.write(name.encode()), plain.write(name)
        open_files.close_all()
        os._exit(0)
    os.wait()
shared.close()
"""


def test_a_slot_completes_its_own_files_and_only_flushes_inherited_ones(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True, timeout=100)
    assert [gzip.decompress((tmp_path / name).read_bytes()) for name in ("shared", "a", "b")] == [b"before ", b"a", b"b"]
    assert (tmp_path / "plain").read_text() == "before ab"
