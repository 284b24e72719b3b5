"""Find, inspect and signal other processes through /proc. Linux only."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

PROC = Path("/proc")


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat, beginning with the process's state; [] when the process has ended."""
    with contextlib.suppress(OSError):
        return (PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()
    return []


def is_running(pid: int) -> bool:
    """Tell whether the process exists and is not a zombie."""
    return _stat(pid)[:1] not in ([], ["Z"], ["X"])


def is_stopped(pid: int) -> bool:
    """Tell whether the process is suspended by a SIGSTOP."""
    return _stat(pid)[:1] == ["T"]


def parent(pid: int) -> int:
    """Return the id of the process's parent; 0 when the process is gone."""
    return int((_stat(pid) or ["", "0"])[1])


def cpu_s(pid: int) -> float:
    """Return the CPU seconds that a process has used so far; 0 when it is gone."""
    fields = _stat(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK") if fields else 0.0


def children(pid: int) -> list[int]:
    """Return the direct children of a process, oldest first."""
    found: list[int] = []
    with contextlib.suppress(OSError):  # the process, or one of its threads, may end at any time
        for path in (PROC / str(pid) / "task").glob("*/children"):
            with contextlib.suppress(OSError):
                found += [int(word) for word in path.read_text().split()]
    return found


def descendants(pid: int) -> list[int]:
    """Return the children of a process, their children, and so on. A parent comes before its children."""
    return [found for child in children(pid) for found in (child, *descendants(child))]


def in_session(leader: int) -> list[int]:
    """Return the running processes of the Unix session that `leader` began with setsid. They may outlive the leader."""
    pids = [int(path.name) for path in PROC.glob("[0-9]*")]
    return [pid for pid in pids if _stat(pid)[3:4] == [str(leader)] and is_running(pid)]


def command_line(pid: int) -> str:
    """Return the command of a process, its words separated by spaces; '' when it is gone."""
    with contextlib.suppress(OSError):
        return (PROC / str(pid) / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
    return ""


def log_file(pid: int) -> Path:
    """Return the file to which a process writes its standard error; an empty path when the process has ended."""
    with contextlib.suppress(OSError):
        return Path(os.readlink(PROC / str(pid) / "fd" / "2"))
    return Path()


def connections_to(pid: int, port: int) -> int:
    """Return how many established IPv4 connections a process has to this port."""
    own = set()
    for path in (PROC / str(pid) / "fd").glob("*"):
        with contextlib.suppress(OSError):
            own.add(os.readlink(path))
    rows = [line.split() for line in (PROC / "net/tcp").read_text().splitlines()[1:]]
    return len(own & {f"socket:[{row[9]}]" for row in rows if row[2].endswith(f":{port:04X}") and row[3] == "01"})


def visible_text(pid: int) -> str:
    """Return the arguments and the environment of a process; '' if it has ended."""
    try:
        return "".join((PROC / str(pid) / name).read_text(errors="replace") for name in ("cmdline", "environ"))
    except OSError:
        return ""


def with_environment(variable: str) -> list[int]:
    """Return the processes, except this one, that have an environment variable beginning with this text, e.g. 'NAME=val'."""
    found, wanted = [], variable.encode()
    for entry in PROC.iterdir():
        if entry.name.isdigit() and entry.name != str(os.getpid()):
            with contextlib.suppress(OSError):
                if any(item.startswith(wanted) for item in (entry / "environ").read_bytes().split(b"\0")):
                    found.append(int(entry.name))
    return found


def send_signal(pid: int, signum: int) -> bool:
    """Send a signal to a process. Return False when there is no such process."""
    try:
        os.kill(pid, signum)
    except ProcessLookupError:
        return False
    return True
