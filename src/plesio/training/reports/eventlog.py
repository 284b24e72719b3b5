"""Writes events.jsonl, one line for each fact, and thins its older part when the file gets large.

A thinned file begins with a line of the type Thinned. This line contains the run's history and the coordinator's state when
the file was thinned, so all totals stay exact. The newest lines are all kept. Of the older lines, routine ones are removed
first, then half of the lines of the type that takes the most space. So rare events, such as faults, are kept longest.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import msgspec

from plesio.core.shared_facts import Fact
from plesio.errors import PlesioError
from plesio.journal.journal import Batch
from plesio.training.core.state import DurableRun
from plesio.training.reports.events import event_line, last_seq, pack, parse
from plesio.training.reports.files import append, replace
from plesio.training.reports.history import RunHistory, fold

FILE = "events.jsonl"
THIN_BYTES = 8 << 20
NEWEST, OLDER = 0.25, 0.25  # shares of the size limit that the newest and the older lines may take after thinning
# To thin the file, remove lines of these types first, because lines of the type RoundClosed contain their totals.
ROUTINE = (b"UnitsLeased", b"ContributionAccepted", b"VersionMerged")
_TYPE = re.compile(rb'"type":\s?"(\w+)"')


class EventLog:
    """Appends to events.jsonl. Owned by the coordinator.

    On a full disk, no facts are lost: the journal has them, too. `written`: number of the newest journal entry in the file.
    """

    def __init__(self, run_dir: Path, thin_bytes: int = THIN_BYTES) -> None:
        self.path = run_dir / FILE
        self.thin_bytes = thin_bytes
        self.thin_at_bytes = thin_bytes
        self.size_bytes = 0
        self.written = 0
        self.trouble = ""  # why facts are missing in the file; '' if none are missing
        self._start_line = ""  # a CoordinatorStarted line, to be written before the next facts

    def open(self, batches: Iterable[Batch[Fact]], newest: int, by_user: bool = False) -> None:
        """When the coordinator starts, add missing facts. `batches`: the journal's entries; `newest`: its last number.

        `by_user`: whether the user has just started or resumed the run.
        """
        found = last_seq(self.path)
        if found > newest > 0:  # after a power cut or a database's promotion, the journal may lack its last entries
            self._remove_after(newest)
        self.written = min(found, newest)
        self.catch_up(batches)
        started = {"type": "CoordinatorStarted", "unix_s": time.time(), "pid": os.getpid(), "by_user": by_user}
        self._start_line = json.dumps(started) + "\n"
        if not self.trouble:
            self._append("")

    def _remove_after(self, seq: int) -> None:
        """Remove the lines of later journal entries, unless the totals of a thinned file contain them."""
        rows = self.path.read_bytes().splitlines(keepends=True)
        head = parse(rows[0]) or {}
        if head.get("type") == "Thinned" and head["seq"] > seq:
            return
        while rows and (parse(rows[-1]) or {}).get("seq", seq + 1) > seq:
            rows.pop()
        with contextlib.suppress(OSError):  # `_append` reports a full disk
            replace(self.path, b"".join(rows))

    def add(self, seq: int, unix_s: float, facts: list[Fact]) -> None:
        """Write the newest journal entry. After a failed write, this does nothing until `catch_up` has succeeded."""
        if not self.trouble:
            self.catch_up([(seq, unix_s, facts)])

    def catch_up(self, batches: Iterable[Batch[Fact]]) -> None:
        """Write the journal entries that the file lacks. `batches`: consecutive entries; the file may have some already."""
        for seq, unix_s, facts in batches:
            if seq > self.written:
                lines = "".join(event_line(seq, unix_s, fact) + "\n" for fact in facts)
                if not self._append(lines):
                    return
                self.written = seq
        self.trouble = ""

    def history(self) -> RunHistory | None:
        """Return the history of all events; None if the file is incomplete or damaged, which must not stop the run."""
        with contextlib.suppress(OSError, PlesioError, LookupError, TypeError, ValueError), self.path.open("rb") as rows:
            return None if self.trouble else fold(filter(None, map(parse, rows)))
        return None

    def is_large(self) -> bool:
        return self.size_bytes > self.thin_at_bytes and not self.trouble

    def thin_if_large(self, state: DurableRun) -> None:
        """Thin the file if it is too large. `state`: the coordinator's state after all facts in the file."""
        if not self.is_large():
            return
        try:
            with self.path.open("rb") as rows:
                content = thinned(rows, self.size_bytes, self.thin_bytes, self.written, state)
            replace(self.path, content)
            self.size_bytes = len(content)
        except OSError:
            pass  # the old file is unchanged, and stays in use
        self.thin_at_bytes = max(self.thin_bytes, self.size_bytes * 5 // 4)  # try again when the file has grown

    def _append(self, lines: str) -> bool:
        try:
            self.size_bytes = append(self.path, (self._start_line + lines).encode())
            self._start_line = ""
        except OSError as error:
            self.trouble = f"cannot write {self.path}: {error.strerror}; free some space or make it writable"
            return False
        return True


def thinned(rows: Iterable[bytes], size_bytes: int, limit_bytes: int, seq: int, state: DurableRun) -> bytes:
    """Return the thinned content of the file, about half as large as the limit. Reads each line once.

    `rows`: all lines; `size_bytes`: their size; `seq`: number of the last journal entry; `state`: the run's state after it.
    """
    history, older, newest = RunHistory(), list[bytes](), list[bytes]()
    newest_from, at, lines = size_bytes - limit_bytes * NEWEST, 0, 0
    for row in rows:
        event = parse(row)
        if event is not None:
            fold([event], history)
        at += len(row)
        kind = _type(row)
        lines += kind != b"Thinned"
        if at > newest_from and kind != b"Thinned":
            newest.append(row)
        elif kind not in (*ROUTINE, b"Thinned"):
            older.append(row)
    kept = [*_halved(older, int(limit_bytes * OLDER)), *newest]
    history.left_out += lines - len(kept)
    head = {
        "seq": seq,
        "unix_s": history.started_unix_s,
        "type": "Thinned",
        "lines": len(kept),
        "left_out": history.left_out,
        "story": pack(history),
        "state": pack(state),
    }
    return msgspec.json.encode(head) + b"\n" + b"".join(kept)


def _halved(rows: list[bytes], limit_bytes: int) -> list[bytes]:
    """Remove half of the lines of the type that takes the most space. Repeat this until all lines fit into the limit."""
    while sum(map(len, rows)) > limit_bytes:
        by_type: dict[bytes, list[int]] = defaultdict(list)
        for at, row in enumerate(rows):
            by_type[_type(row)].append(at)
        largest = max(by_type.values(), key=lambda ats: sum(len(rows[at]) for at in ats))
        if len(largest) < 2:
            break
        removed = set(largest[1::2])
        rows = [row for at, row in enumerate(rows) if at not in removed]
    return rows


def _type(row: bytes) -> bytes:
    match = _TYPE.search(row)
    return match[1] if match else b""
