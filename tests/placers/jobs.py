"""Functions for placed workers."""

import hashlib
import os
import time
from pathlib import Path


def hold() -> int:
    """Wait until the test creates the file `go`. Return the pid."""
    while not os.path.exists("go"):
        Path(f"held.{os.getpid()}").touch()
        time.sleep(0.05)
    return os.getpid()


def digest(number: int) -> str:
    if number >= 20_000:
        hold()
    return hashlib.sha256(str(number).encode()).hexdigest()
