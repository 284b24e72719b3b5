"""Commands that run in the background of a test."""

from __future__ import annotations

import contextlib
import os
import secrets
import shlex
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.pages import Terminal


@contextlib.contextmanager
def plesio(folder: Path, words: str, until: str, **environment: str) -> Iterator[Terminal]:
    """Run `plesio WORDS`, and wait until it has printed `until`. Kill it at the end of the `with` block."""
    output = folder / f"{words.split()[0]}-{secrets.token_hex(4)}.out"
    terminal = Terminal(
        f"exec {shlex.quote(sys.executable)} -m plesio {words}", folder, os.environ | environment, output
    )
    try:
        terminal.wait_for(until, output)
        yield terminal
    finally:
        if terminal.running():
            terminal.signal(signal.SIGKILL)
            terminal.process.wait()
        print(f"plesio {words}\n{terminal.text()}")
