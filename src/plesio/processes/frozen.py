"""Notices a process that cannot run: a signal has stopped it, or it waits for a disk that does not answer."""

from __future__ import annotations

STOPPED = "is stopped"
CAUSES = {b"T": STOPPED, b"D": "waits for a disk"}  # by the state in /proc/PID/stat


def stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat after the process's name. Raises OSError if the process does not exist."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()


class FreezeWatch:
    """Counts for how many checks in a row a process has not run. A frozen caller makes no checks."""

    def __init__(self) -> None:
        self.checks = 0
        self._before: tuple[object, ...] = ()

    def check(self, pid: int | None) -> str:
        """Return why the process cannot run; '' if it can, or if it has ended. `pid`: None if there is no process."""
        try:
            fields = stat_fields(pid or 0)
            cause, now = CAUSES.get(fields[0], ""), (pid, *fields[11:13])  # the CPU time of all its threads
        except (OSError, IndexError):
            cause, now = "", (pid,)
        self.checks = self.checks + 1 if cause and now == self._before else 0
        self._before = now
        return cause
