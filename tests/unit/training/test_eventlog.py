"""events.jsonl stays bounded, keeps rare events, and loses nothing on a full disk."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import get_args

import pytest

from plesio.core.shared_facts import Fact
from plesio.records import Version
from plesio.training.core import facts as f
from plesio.training.core.state import DurableRun
from plesio.training.reports import eventlog, events
from plesio.training.reports.eventlog import EventLog
from plesio.training.reports.events import last_seq, read_events
from plesio.training.reports.files import append
from plesio.training.reports.log import lines

LIMIT_BYTES = 20_000


def merged(seq: int) -> tuple[int, float, list[Fact]]:
    """A journal entry with a routine fact, and sometimes with a rare one."""
    routine: Fact = f.VersionMerged(Version(1, seq)) if seq % 2 else f.PeerRefused("x", "token")
    return seq, float(seq), [f.SynchronizerSeen(f"s{seq}") if seq % 500 == 0 else routine]


def test_the_file_stays_bounded_and_keeps_rare_events(tmp_path: Path) -> None:
    log = EventLog(tmp_path, LIMIT_BYTES)
    log.open([], 0)
    for seq in range(1, 5001):
        log.add(*merged(seq))
        log.thin_if_large(DurableRun())
        assert log.size_bytes == log.path.stat().st_size <= LIMIT_BYTES + 200
    kept = read_events(tmp_path)
    assert kept[0]["type"] == "Thinned" and last_seq(log.path) == 5000
    assert len(kept) - 1 + kept[0]["left_out"] == 5001
    assert [e["seq"] for e in kept if e["type"] == "SynchronizerSeen"] == list(range(500, 5001, 500))
    assert [e["seq"] for e in kept[-20:]] == list(range(4981, 5001)), "all of the newest lines are kept"
    log_lines = list(lines(tmp_path))
    assert f"{kept[0]['left_out']} older lines were removed" in log_lines[0]
    assert not list(tmp_path.glob("*.tmp"))


def test_a_restart_continues_a_thinned_file(tmp_path: Path) -> None:
    log = EventLog(tmp_path, LIMIT_BYTES)
    log.open([], 0)
    for seq in range(1, 1001):
        log.add(*merged(seq))
        log.thin_if_large(DurableRun())
    with log.path.open("ab") as file:
        file.write(b'{"seq":1001,"unix')
    log = EventLog(tmp_path, LIMIT_BYTES)
    log.open((merged(seq) for seq in range(990, 1003)), 1002)
    assert log.written == last_seq(log.path) == 1002
    seqs = [e["seq"] for e in read_events(tmp_path)[1:] if "seq" in e]
    assert len(seqs) == len(set(seqs)) and seqs[-3:] == [1000, 1001, 1002]


def test_new_events_are_written_after_a_power_cut_that_shortened_only_the_journal(tmp_path: Path) -> None:
    log = EventLog(tmp_path)
    log.open((merged(seq) for seq in range(1, 10)), 9)
    log = EventLog(tmp_path)
    log.open((merged(seq) for seq in range(1, 6)), 5)
    log.add(*merged(6))
    assert [e.get("seq") for e in read_events(tmp_path)] == [*range(1, 6), None, 6]


@pytest.mark.parametrize("room", [0, 30])
def test_events_that_a_full_disk_refused_are_written_later(
    room: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`room`: how many bytes of a line the disk takes before it is full."""
    log = EventLog(tmp_path)
    log.open([merged(1)], 1)
    whole = log.path.read_bytes()
    write = os.write
    given = [room]

    def full(file: int, data: bytes) -> int:
        if not given[0]:
            raise OSError(28, os.strerror(28))
        given[0] = 0
        return write(file, data[:room])

    monkeypatch.setattr(os, "write", full)
    log.add(*merged(2))
    log.add(*merged(3))
    log.thin_if_large(DurableRun())
    monkeypatch.setattr(os, "write", write)
    assert log.written == 1 and "No space left" in log.trouble and "free some space" in log.trouble
    assert log.path.read_bytes() == whole, "no half line is left"
    log.add(*merged(4))
    assert log.written == 1, "newer events wait for the missing ones"
    log.catch_up(merged(seq) for seq in (1, 2, 3, 4))
    assert (log.written, log.trouble) == (4, "")
    assert [e.get("seq") for e in read_events(tmp_path)] == [1, None, 2, 3, 4]


def test_a_start_on_a_full_disk_is_written_later(tmp_path: Path) -> None:
    log = EventLog(tmp_path / "gone")
    log.open([merged(1)], 1)
    assert log.trouble
    (tmp_path / "gone").mkdir()
    log.catch_up([merged(1), merged(2)])
    assert [e["type"] for e in read_events(tmp_path / "gone")].count("CoordinatorStarted") == 1


def test_a_file_that_cannot_be_thinned_still_grows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path, content: bytes) -> None:
        raise OSError(28, os.strerror(28))

    monkeypatch.setattr(eventlog, "replace", refuse)
    log = EventLog(tmp_path, LIMIT_BYTES)
    log.open([], 0)
    for seq in range(1, 1001):
        log.add(*merged(seq))
        log.thin_if_large(DurableRun())
    assert log.written == 1000 and log.size_bytes > LIMIT_BYTES and not log.trouble
    monkeypatch.undo()
    for seq in range(1001, 1501):
        log.add(*merged(seq))
        log.thin_if_large(DurableRun())
    assert log.size_bytes <= LIMIT_BYTES


@pytest.mark.parametrize("tail_bytes", [1, 100, 1000, 10_000, 1 << 20])
def test_the_newest_journal_entry_is_found_without_reading_the_whole_file(
    tail_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "TAIL_BYTES", tail_bytes)
    log = EventLog(tmp_path)
    log.open((merged(seq) for seq in range(1, 21)), 20)
    twice = [f.SynchronizerSeen("a"), f.SynchronizerSeen("b")]
    log.add(21, 1.0, twice)
    whole = log.path.read_bytes()
    assert last_seq(log.path) == 21 and log.path.read_bytes() == whole
    log.path.write_bytes(whole[:-5])
    assert last_seq(log.path) == 20
    assert [e.get("seq") for e in read_events(tmp_path)] == [*range(1, 21), None], "neither line of the torn entry"


def test_append_is_all_or_nothing(tmp_path: Path) -> None:
    assert append(tmp_path / "x", b"one\n") == 4 and append(tmp_path / "x", b"two\n") == 8
    with pytest.raises(OSError, match="No space left"):
        append(Path("/dev/full"), json.dumps({}).encode())


def test_no_entry_is_written_twice_if_the_coordinator_dies_after_a_stale_push(tmp_path: Path) -> None:
    stale = f.ContributionVoided("a", 1, 2, (), "stale")
    journal = [*map(merged, range(1, 10)), (10, 10.0, list[Fact]([stale]))]
    for _ in range(2):
        EventLog(tmp_path).open(journal, 10)
    found = [event for event in read_events(tmp_path) if "seq" in event]
    assert [event["seq"] for event in found] == list(range(1, 11)) and events.fact_of(found[-1]) == stale
    assert any("push 2 of a was refused" in line for line in lines(tmp_path))


def test_no_field_of_a_fact_replaces_the_head_of_its_line() -> None:
    assert not {"seq", "unix_s", "type"} & {name for kind in get_args(f.AnyFact) for name in kind.__struct_fields__}


def test_a_stale_push_in_an_older_file_is_read() -> None:
    line = b'{"seq":2,"type":"ContributionVoided","name":"a","generation":1,"returned":[],"reason":"stale"}'
    assert events.fact_of(events.parse(line) or {}) == f.ContributionVoided("a", 1, 2, (), "stale")
