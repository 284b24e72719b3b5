"""Finds out whether a long task is writing a file. A second copy of such a task could overwrite that file.

It reads only /proc, because a look at the file itself would block the node if the file's disk hangs.
"""

from __future__ import annotations

import contextlib
import math
import os
from pathlib import Path

from plesio.pool.core.hangs import SHORTEST_S
from plesio.processes.frozen import stat_fields

LOOK_S = 5.0  # the time between two looks at a task's files


class WriteWatch:
    """Watches the files of one slot's process and of its descendants. Owned by the node."""

    def __init__(self) -> None:
        self._task, self._look_s, self._wrote_s = 0, 0.0, -math.inf
        self._positions: dict[tuple[int, str], int] | None = None

    def has_written(self, pid: int, task: int, now_s: float) -> bool:
        """Return whether the running task has written to an open file within SHORTEST_S. Call it regularly."""
        if task != self._task:
            self._task, self._look_s, self._wrote_s, self._positions = task, now_s + LOOK_S, -math.inf, None
        elif task and now_s >= self._look_s:
            before, self._positions, self._look_s = self._positions, _positions(pid), now_s + LOOK_S
            if before is not None and self._positions.items() - before.items():
                self._wrote_s = now_s
        return now_s - self._wrote_s < SHORTEST_S


def _positions(root: int) -> dict[tuple[int, str], int]:
    """Return the position in each file that is open for writing, by process and descriptor. Logs do not count."""
    found = {}
    for pid in _family(root):
        for path in Path(f"/proc/{pid}/fdinfo").glob("*"):
            with contextlib.suppress(OSError, ValueError):  # the file has just been closed
                _, position, _, flags = path.read_bytes().split()[:4]
                if int(path.name) > 2 and int(position) and int(flags, 8) & os.O_ACCMODE != os.O_RDONLY:
                    found[pid, path.name] = int(position)
    return found


def _family(root: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):  # the process has just ended
            children.setdefault(int(stat_fields(int(path.name))[1]), []).append(int(path.name))
    family = [root]
    for pid in family:
        family += children.pop(pid, ())
    return family
