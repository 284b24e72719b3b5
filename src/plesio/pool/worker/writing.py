"""Finds out whether a long task is writing a file. A second copy of such a task could overwrite that file.

It reads only /proc, because a look at the file itself would block the node if the file's disk hangs.
"""

from __future__ import annotations

import contextlib
import functools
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
        self._positions: dict[tuple[int, bytes], int] | None = None

    def has_written(self, pid: int, task: int, now_s: float) -> bool:
        """Return whether the running task has written to an open file within SHORTEST_S. Call it regularly."""
        if task != self._task:
            self._task, self._look_s, self._wrote_s, self._positions = task, now_s + LOOK_S, -math.inf, None
        elif task and now_s >= self._look_s:
            before, self._positions, self._look_s = self._positions, _positions(pid, now_s), now_s + LOOK_S
            if before is not None and self._positions.items() - before.items():
                self._wrote_s = now_s
        return now_s - self._wrote_s < SHORTEST_S


def _positions(root: int, now_s: float) -> dict[tuple[int, bytes], int]:
    """Return the position in each file that a process or a descendant has open for writing.

    The node's own files do not count, such as a log from `--import`. All slots share the position in such a file.
    """
    children, shared = _survey(int(now_s // LOOK_S))
    family = [root]
    for pid in family:
        family += (child for child in children.get(pid, ()) if child not in family)
    return {(pid, file): position for pid in family for file, position in _files(pid).items() if file not in shared}


@functools.lru_cache(maxsize=1)
def _survey(_period: int) -> tuple[dict[int, list[int]], set[bytes]]:
    """Return the children of all processes, and the node's files. Cached, because this must not delay a heartbeat."""
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):  # the process has just ended
            children.setdefault(int(stat_fields(int(path.name))[1]), []).append(int(path.name))
    return children, set(_files(os.getpid(), with_empty=True))


def _files(pid: int, *, with_empty: bool = False) -> dict[bytes, int]:
    """Return the position in each file that is open for writing, except stdout and stderr. The keys identify the files."""
    found = {}
    for path in Path(f"/proc/{pid}/fdinfo").glob("*"):
        with contextlib.suppress(OSError, ValueError):  # the file has just been closed
            _, position, _, flags, *identity = path.read_bytes().split()[:8]
            if int(path.name) > 2 and (int(position) or with_empty) and int(flags, 8) & os.O_ACCMODE != os.O_RDONLY:
                found[b" ".join([path.name.encode(), *identity])] = int(position)
    return found
