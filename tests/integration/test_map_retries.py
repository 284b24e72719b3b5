"""`plesio map --retry-failed`, with a real pool."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest

import plesio
from plesio.batch import Progress, Summary, map_records, retries
from plesio.errors import UserError
from plesio.pool.client import Client

COUNT = 45


def flaky(record: dict[str, Any]) -> list[int]:
    """Return the id and the outage's level. Fail if the level divides the id."""
    level = int(Path(record["outage"]).read_text())
    if level and record["id"] % level == 0:
        raise OSError("the service is down")
    return [record["id"], level]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with plesio.connect(folder=tmp_path_factory.mktemp("pool"), workers=1) as client:
        yield client


def run(client: Client, folder: Path, level: int, **options: Any) -> Summary:
    (outage := folder / "outage").write_text(str(level))
    lines = [json.dumps({"id": id, "outage": str(outage)}) + "\n" for id in range(COUNT)]
    (folder / "in.jsonl").write_text("".join(lines))
    return map_records(flaky, folder / "in.jsonl", folder / "out", pool=client, batch=4, part_records=8, **options)


def rows(folder: Path, pattern: str) -> list[Any]:
    return [json.loads(line) for path in sorted((folder / "out").glob(pattern)) for line in path.read_text().splitlines()]


def files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (folder / "out").iterdir()}


@pytest.mark.parametrize("sort_by_length", [False, True])
def test_only_failed_records_run_again_and_stay_in_order(client: Client, tmp_path: Path, sort_by_length: bool) -> None:
    assert run(client, tmp_path, 5).dead == run(client, tmp_path, 0).dead == 9
    summary = run(client, tmp_path, 20, retry_failed=True, sort_by_length=sort_by_length)
    assert (summary.records, summary.dead, summary.resumed_from) == (COUNT, 3, COUNT - 9)
    assert [(row["index"], row["record"]["id"]) for row in rows(tmp_path, "dead.jsonl")] == [(0, 0), (20, 20), (40, 40)]
    assert run(client, tmp_path, 0, retry_failed=True).dead == 0 and not rows(tmp_path, "dead.jsonl")
    assert rows(tmp_path, "part-*") == [[id, 5 if id % 5 else 20 if id % 20 else 0] for id in range(COUNT)]


def test_an_interrupted_retry_counts_completely_or_not_at_all(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(progress: Progress) -> None:
        if progress.records == 9:
            raise KeyboardInterrupt

    def move_one_file(out: Path) -> None:
        shutil.move(out / ".retried" / "part-00000.jsonl", out / "part-00000.jsonl")
        raise KeyboardInterrupt

    run(client, tmp_path, 5)
    before = files(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        run(client, tmp_path, 0, retry_failed=True, progress=interrupt)
    assert files(tmp_path) == before
    monkeypatch.setattr(retries, "install_retried", move_one_file)
    with pytest.raises(KeyboardInterrupt):
        run(client, tmp_path, 0, retry_failed=True)
    assert run(client, tmp_path, 1).dead == 0 and files(tmp_path).keys() == before.keys()
    assert [id for id, _ in rows(tmp_path, "part-*")] == list(range(COUNT))


@pytest.mark.parametrize("name", ["dead.jsonl", "part-00001.jsonl"])
def test_a_retry_refuses_an_edited_output(client: Client, tmp_path: Path, name: str) -> None:
    run(client, tmp_path, 5)
    path = tmp_path / "out" / name
    path.write_bytes(path.read_bytes().partition(b"\n")[2])
    before = files(tmp_path)
    with pytest.raises(UserError, match=f"{name} was changed or removed"):
        run(client, tmp_path, 0, retry_failed=True)
    assert files(tmp_path) == before


def test_an_edit_of_the_input_that_keeps_its_size_is_noticed(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_with(last: str, out: str) -> Summary:
        (tmp_path / "in.txt").write_text("x" * 100_000 + f"\n{last}\n")
        os.utime(tmp_path / "in.txt", (ord(last), ord(last)))
        return map_records("builtins:len", tmp_path / "in.txt", tmp_path / out, pool=client)

    run_with("a", "small")
    with pytest.raises(UserError, match="an input that has changed since"):
        run_with("b", "small")
    monkeypatch.setattr("plesio.batch.inputs.HASHED_BYTES", 1000)
    assert [run_with("a", "large").resumed_from for _ in range(2)] == [0, 2] and "again" not in capsys.readouterr().err
    assert run_with("b", "large").resumed_from == 2 and "was written again after" in capsys.readouterr().err


def test_an_edit_of_a_later_file_at_a_url_is_noticed(
    client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files, url = fsspec.filesystem("memory"), f"memory://{tmp_path.name}"
    files.pipe({f"{url}/a.txt": b"1\n", f"{url}/b.txt": b"2\n"})
    assert [map_records("builtins:len", url, tmp_path / "out", pool=client).resumed_from for _ in range(2)] == [0, 2]
    assert "again" not in capsys.readouterr().err
    files.rm(f"{url}/b.txt")  # this file system reports only when a file was created
    files.pipe(f"{url}/b.txt", b"9\n")
    map_records("builtins:len", url, tmp_path / "out", pool=client)
    assert "was written again after" in capsys.readouterr().err
