"""The output folder of `plesio map`: what a crash leaves in it, and how a later run continues."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from plesio.batch.inputs import Position
from plesio.batch.output import Header, Output
from plesio.errors import OutputFailed, UserError

HEADER = ("mod:fn", False, "/in.jsonl", "jsonl", "abc")


def opened(folder: Path, *what: object, restart: bool = False) -> Output:
    output = Output(folder, 10)
    output.resume(Header("", *(what or HEADER)), restart)  # type: ignore[arg-type]
    output.begin()
    return output


def write(output: Output, stop: int) -> None:
    """Write records up to number `stop`, five at a time. Every fifth one is dead."""
    for first in range(output.records, stop, 5):
        out = b"".join(b"%d\n" % i for i in range(first, first + 4))
        output.write(out, [b"dead %d\n" % (first + 4)], 5, Position(first + 5, 7 * (first + 5)))


def contents(folder: Path) -> tuple[bytes, bytes]:
    """Return the contents of all parts, and of dead.jsonl."""
    return b"".join(path.read_bytes() for path in sorted(folder.glob("part-*"))), (folder / "dead.jsonl").read_bytes()


def write_all(folder: Path) -> tuple[bytes, bytes]:
    output = opened(folder)
    write(output, 50)
    output.end()
    output.close()
    return contents(folder)


def test_parts_have_the_given_size_and_a_later_run_finds_them_complete(tmp_path: Path) -> None:
    out, dead = write_all(tmp_path)
    assert sorted(path.name for path in tmp_path.glob("part-*")) == [f"part-{n:05}.jsonl" for n in range(5)]
    assert out.count(b"\n") == 40 and dead.count(b"\n") == 10
    output = Output(tmp_path, 10)
    output.resume(Header("", *HEADER), False)
    completed = output.completed
    assert completed.ended
    assert (completed.records, completed.dead, completed.parts, completed.next) == (50, 10, 5, Position(50, 350))


def test_the_output_after_a_crash_and_a_second_run_is_that_of_one_run(tmp_path: Path) -> None:
    expected = write_all(tmp_path / "whole")
    folder = tmp_path / "cut"
    output = opened(folder)
    states = []
    for stop in range(5, 50, 5):
        write(output, stop)
        for file in (output._part, output._dead):
            if file is not None:
                file.flush()
        shutil.copytree(folder, tmp_path / f"state-{stop}")
        states.append(tmp_path / f"state-{stop}")
    for state in states:
        manifest = (state / "manifest.jsonl").read_bytes()
        for torn in (0, 1, 20):  # bytes that are missing at the manifest's end
            again = state.with_name(f"{state.name}-{torn}")
            shutil.copytree(state, again)
            (again / "manifest.jsonl").write_bytes(manifest[: len(manifest) - torn])
            next_run = opened(again)
            assert next_run.completed.next.records == next_run.records
            write(next_run, 50)
            next_run.end()
            next_run.close()
            assert contents(again) == expected, again.name


def test_a_run_that_is_closed_keeps_all_results(tmp_path: Path) -> None:
    output = opened(tmp_path)
    write(output, 15)
    output.close()
    assert opened(tmp_path).records == 15


class Interrupted:
    """A file whose `write` is interrupted by Ctrl-C after it has written."""

    def __init__(self, file: Any) -> None:
        self.file = file

    def write(self, data: bytes) -> None:
        self.file.write(data)
        raise KeyboardInterrupt

    def __getattr__(self, name: str) -> Any:
        return getattr(self.file, name)


@pytest.mark.parametrize("file", ["_part", "_dead"])
@pytest.mark.parametrize("open_records", [0, 5])
def test_ctrl_c_during_a_write_keeps_each_result_once_and_no_half_result(
    tmp_path: Path, open_records: int, file: str
) -> None:
    expected, folder = write_all(tmp_path / "whole"), tmp_path / "cut"
    output = opened(folder)
    write(output, 10 + open_records)
    if output._part is None:
        output._part = (folder / "part.tmp").open("wb")
    setattr(output, file, Interrupted(getattr(output, file)))
    with pytest.raises(KeyboardInterrupt):
        write(output, 50)
    output.close()
    assert not (folder / "part.tmp").exists()
    next_run = opened(folder)
    assert next_run.records == 10 + open_records
    write(next_run, 50)
    next_run.end()
    next_run.close()
    assert contents(folder) == expected


class InterruptedClose:
    """A file whose `close` is interrupted by Ctrl-C after it has closed."""

    def __init__(self, file: Any) -> None:
        self.file = file

    def close(self) -> None:
        self.file.close()
        raise KeyboardInterrupt

    def __getattr__(self, name: str) -> Any:
        return getattr(self.file, name)


def test_ctrl_c_while_a_part_is_closed_keeps_the_part(tmp_path: Path) -> None:
    output = opened(tmp_path)
    write(output, 5)
    file: Any = InterruptedClose(output._part)
    output._part = file
    with pytest.raises(KeyboardInterrupt):
        write(output, 10)
    output.close()
    assert opened(tmp_path).records == 10


@pytest.mark.parametrize(
    ("header", "message"),
    [
        (
            ("mod:other", False, "/in.jsonl", "jsonl", "abc"),
            r"another function \(mod:fn\); replace it with --restart, or choose another --out",
        ),
        (("mod:fn", True, "/in.jsonl", "jsonl", "abc"), "another function"),
        (("mod:fn", False, "/in.jsonl", "jsonl", "abc", "mod:then"), r"another function \(mod:fn\);"),
        (("mod:fn", False, "/other.jsonl", "jsonl", "abc"), "another input"),
        (("mod:fn", False, "/in.jsonl", "text", "abc"), "another format"),
        (("mod:fn", False, "/in.jsonl", "jsonl", "abd"), "changed since"),
    ],
)
def test_the_output_of_another_run_is_not_continued(header: tuple[object, ...], message: str, tmp_path: Path) -> None:
    before = write_all(tmp_path)
    with pytest.raises(UserError, match=message):
        opened(tmp_path, *header)
    assert contents(tmp_path) == before
    restarted = opened(tmp_path, *header, restart=True)
    assert restarted.records == 0 and contents(tmp_path) == (b"", b"")


def test_another_second_function_makes_it_another_run(tmp_path: Path) -> None:
    opened(tmp_path, *HEADER, "mod:post").close()
    opened(tmp_path, *HEADER, "mod:post").close()
    with pytest.raises(UserError, match=r"another function \(mod:fn --then mod:post\)"):
        opened(tmp_path)


def test_a_manifest_of_an_older_version_has_no_second_function(tmp_path: Path) -> None:
    write_all(tmp_path)
    manifest = tmp_path / "manifest.jsonl"
    text = manifest.read_text()
    assert ',"then":""' in text
    manifest.write_text(text.replace(',"then":""', ""))
    assert opened(tmp_path).completed.ended


def test_a_folder_with_other_files_stays_unchanged(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("x")
    for restart in (False, True):
        with pytest.raises(UserError, match=r"`plesio map` did not write \(thesis.tex\)"):
            opened(tmp_path, restart=restart)
    (tmp_path / "manifest.jsonl").write_text('{"somebody": "else"}\n')
    for restart in (False, True):
        with pytest.raises(UserError, match="is not a manifest of `plesio map`"):
            opened(tmp_path, restart=restart)
    assert len(list(tmp_path.iterdir())) == 2


def test_a_restart_keeps_files_that_were_added_to_the_folder(tmp_path: Path) -> None:
    write_all(tmp_path)
    (tmp_path / "notes.txt").write_text("x")
    opened(tmp_path, restart=True).close()
    assert (tmp_path / "notes.txt").exists()


def test_two_runs_do_not_write_to_one_folder(tmp_path: Path) -> None:
    first = opened(tmp_path)
    with pytest.raises(UserError, match="another `plesio map` writes"):
        opened(tmp_path)
    first.close()
    opened(tmp_path)


def test_a_failed_write_names_the_folder_and_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(OutputFailed, match=r"file.* cannot be written: Not a directory"):
        opened(tmp_path / "file" / "out")
    output = opened(tmp_path / "out")

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(
        OutputFailed, match=r"out cannot be written: No space left on device; the finished parts are kept"
    ):
        write(output, 20)
    output.close()
    monkeypatch.undo()
    assert opened(tmp_path / "out").records == 0


@pytest.mark.parametrize("restart", [False, True])
def test_a_run_does_not_replace_what_another_one_has_written_during_its_setup(tmp_path: Path, restart: bool) -> None:
    slow = Output(tmp_path, 10)
    slow.resume(Header("", "mod:other", *HEADER[1:]), restart)
    written = write_all(tmp_path)
    with pytest.raises(UserError, match="another `plesio map` has written"):
        slow.begin()
    with pytest.raises(UserError, match="another `plesio map` has written"), slow.replacing():
        pass
    assert contents(tmp_path) == written and opened(tmp_path).completed.ended
