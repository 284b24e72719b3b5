"""How the coordinator tells its command and its synchronizer whether their machine leads the run."""

from __future__ import annotations

import struct
import time
from pathlib import Path

from plesio import permissions

FILE = "lease"
POLL_S = 0.03
IF_DELETED = "if a standby takes over, start this machine again with `plesio run --standby`, or else resume with --store"
DELETED = f"this file was deleted or moved while the run used it; {IF_DELETED}"
_CONTENT = struct.Struct("<qd")  # the epoch, and the end of its lease by time.monotonic()


class LeaseFile:
    """A copy of the coordinator's lease in the local folder. Only a run with --store has this file."""

    def __init__(self, run_dir: Path) -> None:
        self.path = run_dir / FILE

    def create(self) -> None:
        """Record that this command has not led yet."""
        self.path.write_bytes(_CONTENT.pack(0, 0.0))

    def write(self, epoch: int, until_s: float) -> None:
        with self.path.open("r+b", buffering=0) as file:  # in place, which works on a full disk, too
            file.write(_CONTENT.pack(epoch, until_s))

    def _read(self) -> tuple[int, float]:
        try:
            return _CONTENT.unpack(self.path.read_bytes())
        except FileNotFoundError as error:
            raise FileNotFoundError(error.errno, DELETED, error.filename) from None

    def epoch(self) -> int:
        """Return the last epoch in which this command has led; 0 if it has never led."""
        return int(self._read()[0])

    def is_held(self) -> bool:
        """Return whether it is certain that no other machine leads now."""
        return bool(time.monotonic() < self._read()[1])

    def wait(self) -> int:
        """Block until the lease is held, and return its epoch. In a run without --store, return 0 at once."""
        if not permissions.exists(self.path):
            return 0
        while not self.is_held():
            time.sleep(POLL_S)
        return self.epoch()
