"""`plesio map` with real processes: formats, dead records, killed processes, interrupted runs and mistakes."""

from __future__ import annotations

import contextlib
import gzip
import io
import json
import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import plesio
from chaos.pool_processes import PoolProcesses
from chaos.processes import children
from chaos.waiting import free_port, wait_for
from plesio.batch import AllFailed, Progress, map_records, work
from plesio.batch.flow import TasksInFlight, busy_maps
from plesio.batch.inputs import Input
from plesio.errors import TaskFailed, UserError
from plesio.pool.client import Client
from tests import background

MAPPED = str(Path(__file__).parents[1] / "scripts" / "mapped.py")
PLESIO = [sys.executable, "-m", "plesio"]
WAIT_S = 150.0


def fn(name: str) -> str:
    return f"{MAPPED}:{name}"


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pool")


@pytest.fixture(scope="module")
def client(pool: Path) -> Iterator[Client]:
    """Return the client of a pool with two workers, which all tests of this file share."""
    with plesio.connect(folder=pool, workers=2) as client:
        yield client


def make(path: Path, count: int, **more: Any) -> Path:
    path.write_text("".join(json.dumps({"id": i, **more}) + "\n" for i in range(count)))
    return path


def results(out: Path) -> list[Any]:
    """Return the results in all parts, in order."""
    return [json.loads(line) for path in sorted(out.glob("part-*")) for line in path.read_text().splitlines()]


def dead(out: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (out / "dead.jsonl").read_text().splitlines()]


def complete_parts(out: Path) -> int:
    """Return how many parts the manifest lists. A run continues after them."""
    manifest = out / "manifest.jsonl"
    return manifest.read_bytes().count(b"\n") - 1 if manifest.exists() else 0


def command(cwd: Path, *words: str, stdin: str = "", code: int = 0) -> tuple[str, str]:
    """Run `plesio map` and return its stdout and stderr."""
    done = subprocess.run(
        [*PLESIO, "map", *words], cwd=cwd, input=stdin, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert done.returncode == code, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout, done.stderr


def test_every_record_is_in_the_output_once_and_in_order(client: Client, tmp_path: Path) -> None:
    reports: list[Progress] = []
    summary = map_records(
        fn("double"), make(tmp_path / "in.jsonl", 1000), tmp_path / "out", pool=client, batch=7, part_records=300,
        progress=reports.append,
    )  # fmt: skip
    assert results(tmp_path / "out") == [{"id": i, "twice": 2 * i} for i in range(1000)]
    assert (summary.records, summary.dead, summary.parts, summary.resumed_from) == (1000, 0, 4, 0)
    assert dead(tmp_path / "out") == [] and reports[-1].records == 1000 and reports[-1].fraction == 1.0
    wait_for(lambda: client.ask("counts")["running"] == 0, "no task is left", WAIT_S)


def test_the_progress_counts_finished_records_and_the_first_result_gives_no_estimate(client: Client, tmp_path: Path) -> None:
    reports: list[Progress] = []
    source = tmp_path / "in.jsonl"
    source.write_text("1\n" * 10)  # the map reads all of it before the first result
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("plesio.batch.mapping.PROGRESS_S", 0.005)
        map_records(fn("same"), source, tmp_path / "out", pool=client, batch=1, progress=reports.append)
    assert [x.fraction for x in reports] == [x.records / 10 for x in reports]
    assert next(x for x in reports if x.records).left_s is None


def test_a_progress_function_that_would_never_run_is_refused(client: Client, tmp_path: Path) -> None:
    async def show(progress: Progress) -> None:
        pass

    with pytest.raises(UserError, match=r"progress .*async def"):
        map_records(fn("same"), make(tmp_path / "in.jsonl", 1), tmp_path / "out", pool=client, progress=show)


def test_rows_of_csv_and_parquet_lines_and_files_are_records(client: Client, tmp_path: Path) -> None:
    import pyarrow
    import pyarrow.parquet

    rows = [{"id": i, "x": i / 2} for i in range(50)]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "in.parquet")
    (tmp_path / "in.csv").write_text("id,x\n" + "".join(f"{row['id']},{row['x']}\n" for row in rows))
    (tmp_path / "in.txt").write_text("one\n\ntwo")
    (tmp_path / "files").mkdir()
    (tmp_path / "files" / "a.bin").write_bytes(bytes(5000))
    for name, expected in (
        ("in.parquet", rows),
        ("in.csv", [{key: str(value) for key, value in row.items()} for row in rows]),
        ("in.txt", ["one", "", "two"]),
    ):
        map_records(fn("same"), tmp_path / name, tmp_path / f"out-{name}", pool=client, batch=9)
        assert results(tmp_path / f"out-{name}") == expected
    map_records(fn("file_size"), tmp_path / "files", tmp_path / "out-files", pool=client)
    assert results(tmp_path / "out-files") == [["a.bin", 5000]]


def test_workers_decode_images_and_a_damaged_one_is_dead(client: Client, tmp_path: Path) -> None:
    from PIL import Image

    folder = tmp_path / "images"
    folder.mkdir()
    for i in range(12):
        Image.new("RGB" if i % 2 else "L", (3 + i, 2), 7).save(folder / f"{i:02}.png")
    (folder / "05.png").write_bytes(b"not an image")
    summary = map_records(fn("image_shape"), folder, tmp_path / "out", pool=client, format="images", batch=2)
    found = results(tmp_path / "out")
    assert [row[:3] for row in found] == [
        [f"{i:02}.png", [2, 3 + i, 3], [7, 0, 0] if i % 2 else [7, 7, 7]] for i in range(12) if i != 5
    ]
    assert os.getpid() not in [row[3] for row in found] and summary.dead == 1
    [row] = dead(tmp_path / "out")
    assert (row["index"], row["record"], row["error"]) == (5, "05.png", "unreadable")
    assert row["message"].startswith("ValueError: 05.png: the file is not in one of the formats PNG")


@pytest.mark.parametrize("sort_by_length", [False, True])
def test_dead_records_are_listed_with_their_errors_and_the_others_have_results(
    client: Client, tmp_path: Path, sort_by_length: bool
) -> None:
    source = make(tmp_path / "in.jsonl", 40)
    source.write_text(source.read_text().replace('{"id": 5}', '{"id": 5').replace('{"id": 6}', "\n{}"))
    summary = map_records(fn("picky"), source, tmp_path / "out", pool=client, batch=8, sort_by_length=sort_by_length)
    dead_rows = dead(tmp_path / "out")
    assert [row["index"] for row in dead_rows] == [3, 5, 6, 7, 13, 17, 23, 27, 33, 37]
    assert results(tmp_path / "out") == [i for i in range(40) if i not in [row["index"] for row in dead_rows]]
    assert (summary.records, summary.dead) == (40, 10)
    by = {row["index"]: row for row in dead_rows}
    assert by[3]["record"] == {"id": 3} and by[3]["error"] == "raised"
    assert by[3]["message"].startswith("ValueError: 3 is not to my taste") and "mapped.py:" in by[3]["message"]
    assert by[5]["record"] == '{"id": 5' and by[5]["error"] == "unreadable"
    assert by[6]["record"] == {} and by[6]["message"].startswith("KeyError")
    assert by[7]["error"] == "result" and "cannot be written as JSON" in by[7]["message"]


def test_a_call_from_python_warns_of_dead_records_and_of_old_results(
    client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = make(tmp_path / "in.jsonl", 4)
    for is_old in (False, True):
        map_records(fn("picky"), source, tmp_path / "out", pool=client)
        said = capsys.readouterr().err
        assert "1 of 4 records have failed" in said and ("nothing was computed" in said) == is_old


def test_a_function_that_exits_does_not_end_its_worker(client: Client, tmp_path: Path) -> None:
    with pytest.raises(AllFailed):
        map_records(fn("leaves"), make(tmp_path / "in.jsonl", 3), tmp_path / "out", pool=client)
    assert [row["message"].partition(" (")[0] for row in dead(tmp_path / "out")] == [
        f"SystemExit: {i}" for i in range(3)
    ]


def test_a_record_that_kills_its_worker_is_found_and_the_others_have_their_results(
    client: Client, tmp_path: Path
) -> None:
    map_records(fn("deadly"), make(tmp_path / "in.jsonl", 60), tmp_path / "out", pool=client, batch=4)
    assert results(tmp_path / "out") == [i for i in range(60) if i != 37]
    [row] = dead(tmp_path / "out")
    assert (row["index"], row["record"], row["error"]) == (37, {"id": 37}, "crashed") and "SIGSEGV" in row["message"]


def test_a_record_that_is_too_large_for_a_message_is_dead(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "in.jsonl"
    source.write_text("".join(json.dumps({"id": i, "x": "x" * 999 * (i == 5)}) + "\n" for i in range(9)))
    monkeypatch.setattr("plesio.batch.records.MAX_BYTES", 500)
    map_records(fn("double"), source, tmp_path / "out", pool=client, batch=9)
    assert [row["id"] for row in results(tmp_path / "out")] == [0, 1, 2, 3, 4, 6, 7, 8]
    [row] = dead(tmp_path / "out")
    assert (row["index"], row["record"], row["error"]) == (5, None, "too large")


def test_a_batched_function_that_raises_is_called_record_by_record(client: Client, tmp_path: Path) -> None:
    source = make(tmp_path / "in.jsonl", 30)
    map_records(fn("all_at_once"), source, tmp_path / "out", pool=client, batch=10, batched=True)
    assert results(tmp_path / "out") == [i for i in range(30) if i != 13]
    assert [row["index"] for row in dead(tmp_path / "out")] == [13]
    (tmp_path / "in.csv").write_text("id\n12\n13\n")
    map_records(fn("all_at_once"), tmp_path / "in.csv", tmp_path / "csv", pool=client, batched=True)
    assert results(tmp_path / "csv") == [12] and dead(tmp_path / "csv")[0]["record"] == {"id": "13"}
    with pytest.raises(AllFailed):
        map_records(fn("too_few"), source, tmp_path / "few", pool=client, batch=10, batched=True)
    assert len(dead(tmp_path / "few")) == 30
    message = dead(tmp_path / "few")[0]["message"]
    assert message == "ValueError: the function returned 0 results for 1 records; it must return one for each record"


def test_a_class_is_set_up_once_a_worker_and_gets_whole_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    source = make(tmp_path / "in.jsonl", 640)
    with plesio.connect(folder="pool", workers=2) as client:
        map_records(fn("Model"), source, "out", pool=client, batch=8)
        map_records(fn("Callable"), source, "plain", pool=client)
    assert results(tmp_path / "out") == [[i, 8] for i in range(640)] and results(tmp_path / "plain") == list(range(640))
    pids = Path("setups").read_text().split()
    assert len(pids) == len(set(pids)) <= 2


def test_sorting_by_length_keeps_the_order_of_the_output(client: Client, tmp_path: Path) -> None:
    source = tmp_path / "in.jsonl"
    source.write_text("".join(json.dumps({"id": i, "x": "x" * (i * 7919 % 101)}) + "\n" for i in range(9000)))
    map_records(fn("double"), source, tmp_path / "out", pool=client, batch=100, sort_by_length=True)
    assert [row["id"] for row in results(tmp_path / "out")] == list(range(9000))


def test_the_second_function_gets_the_first_ones_results_and_dead_records_name_the_function_that_failed(
    client: Client, tmp_path: Path
) -> None:
    source = make(tmp_path / "in.jsonl", 60)
    source.write_text(source.read_text().replace('{"id": 5}', '{"id": 5').replace('{"id": 6}', "{}"))
    summary = map_records(
        fn("double"), source, tmp_path / "out", then=fn("halve"), pool=client, batch=4, part_records=20
    )
    dead_rows = dead(tmp_path / "out")
    assert [row["index"] for row in dead_rows] == [5, 6, 7, 17, 27, 37, 41, 47, 57] and summary.dead == 9
    assert results(tmp_path / "out") == [[i, i] for i in range(60) if i not in [row["index"] for row in dead_rows]]
    by = {row["index"]: row for row in dead_rows}
    assert (by[5]["fn"], by[5]["error"]) == (fn("double"), "unreadable")
    assert (by[6]["fn"], by[6]["error"], by[6]["record"]) == (fn("double"), "raised", {})
    assert (by[7]["fn"], by[7]["error"], by[7]["record"]) == (fn("halve"), "raised", {"id": 7, "twice": 14})
    assert by[7]["message"].startswith("ValueError: 14 is not to my taste")
    assert (by[41]["fn"], by[41]["error"], by[41]["record"]) == (fn("halve"), "crashed", {"id": 41, "twice": 82})


def test_both_functions_run_at_the_same_time_on_the_workers_that_they_require(tmp_path: Path) -> None:
    source = make(tmp_path / "in.jsonl", 200, gate=str(tmp_path / "gate"))
    with PoolProcesses(tmp_path / "pool") as crew:
        crew.start_node("large", slots=2, gpu=1)
        crew.start_node("small", slots=1)
        client = crew.client()
        crew.wait_for_slots(client, 3)
        map_records(
            fn("held_here"), source, tmp_path / "out", then=fn("opens"), requires={"gpu": 1}, pool=client, batch=5
        )
        large, small = (children(crew.nodes[name].pid) for name in ("large", "small"))
        client.close()
    found = results(tmp_path / "out")
    assert [row[0] for row in found] == list(range(200)), "the first function would wait for the second one for ever"
    assert {row[1] for row in found} <= set(large) and {row[2] for row in found} <= {*large, *small}


def test_the_second_function_runs_only_on_workers_that_it_requires(tmp_path: Path) -> None:
    (tmp_path / "gate").touch()
    source = make(tmp_path / "in.jsonl", 100, gate=str(tmp_path / "gate"))
    with PoolProcesses(tmp_path / "pool") as crew:
        crew.start_node("any")
        crew.start_node("post", post=1)
        client = crew.client()
        crew.wait_for_slots(client, 2)
        map_records(
            fn("held_here"), source, tmp_path / "out", then=fn("opens"), then_requires={"post": 1}, pool=client, batch=5
        )
        post = children(crew.nodes["post"].pid)
        client.close()
    assert {row[2] for row in results(tmp_path / "out")} == set(post)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("mapped_nowhere:fn", "this worker cannot import"),
        (fn("nothing"), "has no attribute 'nothing'"),
        ("double", r"write package\.module:function"),
        (fn("later"), "is a coroutine function"),
        (fn("Broken"), "cannot be set up on a worker: RuntimeError: no such weights"),
        (fn("Neither"), "neither batch"),
    ],
)
def test_an_unusable_function_is_refused_before_anything_is_written(
    client: Client, tmp_path: Path, name: str, message: str
) -> None:
    with pytest.raises(UserError, match=message):
        map_records(name, make(tmp_path / "in.jsonl", 3), tmp_path / "out", pool=client)
    assert not (tmp_path / "out").exists()


def test_missing_tags_are_reported_until_a_worker_with_them_joins(tmp_path: Path) -> None:
    lacks: list[str] = []

    def join(progress: Progress) -> None:
        if progress.lacks and "large" not in crew.nodes:
            crew.start_node("large", gpu=2)
        lacks.append(progress.lacks)

    with PoolProcesses(tmp_path / "pool") as crew:
        crew.start_node("small", gpu=1)
        client = crew.client()
        crew.wait_for_slots(client, 1)
        source = make(tmp_path / "in.jsonl", 3)
        map_records(fn("same"), source, tmp_path / "out", requires={"gpu": 2}, pool=client, progress=join)
        client.close()
    assert set(lacks) == {"gpu=2", ""} and lacks[-1] == "" and len(results(tmp_path / "out")) == 3


def test_an_unusable_second_function_is_refused_before_the_first_one_runs(client: Client, tmp_path: Path) -> None:
    source = make(tmp_path / "in.jsonl", 3)
    with pytest.raises(UserError, match="no such weights"):
        map_records(fn("double"), source, tmp_path / "out", then=fn("Broken"), pool=client)
    with pytest.raises(UserError, match="add one with --then"):
        map_records(fn("double"), source, tmp_path / "out", then_requires={"gpu": 1}, pool=client)
    assert not (tmp_path / "out").exists()


def test_an_unreadable_input_is_refused_with_the_position(client: Client, tmp_path: Path) -> None:
    source = tmp_path / "in.csv.gz"
    source.write_bytes(gzip.compress(b"a\n" + b"1\n" * 30_000)[:-10])
    with pytest.raises(UserError, match=r"in.csv.gz cannot be read after record \d+ of the input: Compressed file ended"):
        map_records(fn("same"), source, tmp_path / "out", pool=client)


def test_cancelled_tasks_end_the_run_but_make_no_record_dead(client: Client, tmp_path: Path) -> None:
    source = make(tmp_path / "in.jsonl", 40, gate=str(tmp_path / "gate"))

    def cancel(progress: Progress) -> None:
        if progress.records and (rows := client.ask("tasks", "leased")):
            client.cancel([row["id"] for row in rows])

    with pytest.raises(TaskFailed, match="were cancelled; run the same command again"):
        map_records(fn("held"), source, tmp_path / "out", pool=client, batch=10, progress=cancel)
    (tmp_path / "gate").touch()
    map_records(fn("held"), source, tmp_path / "out", pool=client, batch=10)
    assert results(tmp_path / "out") == list(range(40)) and dead(tmp_path / "out") == []


@pytest.mark.parametrize(("result", "code", "index"), [("record[0]", 1, 0), ("1 / (record['id'] - 2)", 0, 2)])
def test_the_command_prints_the_first_error_and_fails_if_every_record_fails(
    client: Client, pool: Path, tmp_path: Path, result: str, code: int, index: int
) -> None:
    make(tmp_path / "in.jsonl", 5)
    (tmp_path / "failing.py").write_text(f"def f(record): return {result}\n")
    _, err = command(tmp_path, "failing.py:f", "in.jsonl", "--out", "out", "--dir", str(pool), code=code)
    assert f"the first error, for record {index}: {dead(tmp_path / 'out')[0]['message']}" in err and "--restart" in err
    assert ("add --batched" in err) == bool(code)


@pytest.mark.parametrize(("result", "named"), [("open('/absent')", True), ("__import__('absent')", True), ("1 / 0", False)])
def test_an_error_that_depends_on_the_machine_names_it(client: Client, tmp_path: Path, result: str, named: bool) -> None:
    (script := tmp_path / "lacking.py").write_text(f"def f(record): return {result}\n")
    with pytest.raises(AllFailed):
        map_records(f"{script}:f", make(tmp_path / "in.jsonl", 1), tmp_path / "out", pool=client)
    assert dead(tmp_path / "out")[0]["message"].endswith(f" on the machine {socket.gethostname()}") == named


def test_the_command_maps_a_file_and_stdin_and_prints_a_summary(client: Client, pool: Path, tmp_path: Path) -> None:
    make(tmp_path / "in.jsonl", 100)
    where = ["--dir", str(pool)]
    (tmp_path / "mine.py").write_text("def f(record): return record['id']\n")
    out, _ = command(tmp_path, "mine.py:f", "in.jsonl", "--out", "out", *where, "--json", "--part-records", "30")
    summary = json.loads(out)
    assert {key: summary[key] for key in ("records", "dead", "resumed_from")} == {
        "records": 100, "dead": 0, "resumed_from": 0,
    }  # fmt: skip
    assert summary["parts"] == 2 and summary["rate"] > 0 and summary["seconds"] > 0
    out, err = command(tmp_path, "mine.py:f", "in.jsonl", "--out", "out", *where)
    assert out == "" and "100 of them are from earlier runs" in err
    text = (tmp_path / "in.jsonl").read_text()
    out, _ = command(tmp_path, "mine.py:f", "-", "--out", "piped", *where, "--json", stdin=text)
    assert json.loads(out)["records"] == 100 and results(tmp_path / "piped") == results(tmp_path / "out")
    _, err = command(tmp_path, "mine.py:f", "-", "--out", "out", *where, code=2)
    assert "another input" in err and "--restart" in err
    command(tmp_path, "mine.py:f", "-", "--out", "out", *where, "--restart", stdin='{"id": 7}\n')
    assert results(tmp_path / "out") == [7] and len(list((tmp_path / "out").glob("part-*"))) == 1


def test_a_mistake_is_one_line_and_starts_no_pool(tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    make(tmp_path / "in.jsonl", 3)
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "thesis.tex").touch()
    for words, message in (
        (["math:gcd", "missing.jsonl", "--out", "out"], "does not exist"),
        (["math:gcd", "in.jsonl", "--out", "full"], "thesis.tex"),
        (["math:gcd", ".", "--out", "out", "--format", "files"], "is inside the input"),
        (["math:gcd", "in.jsonl", "--out", "out", "--on", "there:1"], "--token-file"),
        (["math:gcd", "in.jsonl", "--out", "out", "--token-file", "x"], "--on HOST:PORT"),
    ):
        err = typed_in(tmp_path, "map", *words, code=2)
        assert message in err and len(err.splitlines()) == 1, err
    err = typed_in(tmp_path, "map", "math:gcd", "in.jsonl", "--out", "full/thesis.tex/out", code=1)
    assert "cannot be written: Not a directory" in err and len(err.splitlines()) == 1, err
    assert not (tmp_path / "runs").exists()


def test_a_pool_that_cannot_write_its_journal_ends_the_command_with_one_line(tmp_path: Path) -> None:
    (tmp_path / "in.jsonl").write_text("".join(json.dumps({"id": i, "x": "x" * 100}) + "\n" for i in range(20_000)))
    failed = subprocess.run(
        [*PLESIO, "map", fn("same"), "in.jsonl", "--out", "out"], cwd=tmp_path, capture_output=True, text=True,
        timeout=WAIT_S, check=False, preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, 200_000)),
    )  # fmt: skip
    assert failed.returncode == 1 and "Traceback" not in failed.stderr, failed.stderr
    assert "the journal" in failed.stderr.splitlines()[-1] and "disk" in failed.stderr.splitlines()[-1]


def test_a_full_disk_is_one_line_and_the_same_command_continues_later(
    client: Client, pool: Path, tmp_path: Path
) -> None:
    rows = [{"id": i, "x": "x" * (100 if i >= 10_000 else 0)} for i in range(20_000)]
    (tmp_path / "in.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = [fn("same"), "in.jsonl", "--out", "out", "--dir", str(pool), "--part-records", "5000", "--batch", "50"]
    limit = 200_000  # Larger files fail, as on a full disk.
    failed = subprocess.run(
        [*PLESIO, "map", *words], cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S, check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit)),
    )  # fmt: skip
    *progress, last = failed.stderr.splitlines()
    assert failed.returncode == 1 and "out cannot be written: File too large" in last, failed.stderr
    assert all(" read" in line or "waiting for the first results" in line for line in progress), failed.stderr
    finished = sum(part.read_bytes().count(b"\n") for part in (tmp_path / "out").glob("part-*"))
    _, err = command(tmp_path, *words)
    assert (
        finished >= 10_000
        and f"{finished:,} of them are from earlier runs" in err
        and results(tmp_path / "out") == rows
    )


Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts `plesio map` in a session of its own."""
    started: list[subprocess.Popen[str]] = []

    def begin(*words: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [*PLESIO, "map", *words], cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            start_new_session=True,
        )  # fmt: skip
        started.append(process)
        return process

    yield begin
    for process in started:
        process.kill()
        process.communicate(timeout=WAIT_S)


def test_a_killed_command_continues_after_its_last_complete_part(
    client: Client, pool: Path, tmp_path: Path, start: Start
) -> None:
    gate = tmp_path / "gate"
    make(tmp_path / "in.jsonl", 40, gate=str(gate))
    words = [fn("held"), "in.jsonl", "--out", "out", "--dir", str(pool), "--batch", "5", "--part-records", "5"]
    killed = start(*words)
    wait_for(lambda: complete_parts(tmp_path / "out") == 2, "two parts", WAIT_S)
    wait_for(lambda: client.ask("counts")["running"] == 2, "the next records wait for the gate", WAIT_S)
    killed.kill()
    killed.communicate(timeout=WAIT_S)
    before = {path.name: path.stat().st_mtime_ns for path in (tmp_path / "out").glob("part-*")}
    gate.touch()
    out, _ = command(tmp_path, *words, "--json")
    assert json.loads(out)["resumed_from"] == 10 and json.loads(out)["records"] == 40
    assert results(tmp_path / "out") == list(range(40))
    assert all((tmp_path / "out" / name).stat().st_mtime_ns == time_ns for name, time_ns in before.items())


def test_ctrl_c_cancels_the_tasks_keeps_the_results_and_names_the_command_to_continue(
    client: Client, pool: Path, tmp_path: Path, start: Start
) -> None:
    gate = tmp_path / "gate"
    make(tmp_path / "in.jsonl", 40, gate=str(gate))
    words = [fn("held"), "in.jsonl", "--out", "out", "--dir", str(pool), "--batch", "5"]
    stopped = start(*words)
    assert stopped.stderr is not None
    while "records, " not in (line := stopped.stderr.readline()):  # until results are written
        assert "waiting for the first results" in line, line
    wait_for(lambda: client.ask("counts")["running"] == 2, "the next records wait for the gate", WAIT_S)
    os.killpg(stopped.pid, signal.SIGINT)
    _, err = stopped.communicate(timeout=WAIT_S)
    assert stopped.returncode == 130 and "run the same command again to continue" in err and "Traceback" not in err
    wait_for(lambda: client.ask("counts")["running"] == client.ask("counts")["waiting"] == 0, "no task is left", WAIT_S)
    kept = len(results(tmp_path / "out"))  # The second task may have ended just before Ctrl-C.
    assert kept in (5, 10) and results(tmp_path / "out") == list(range(kept))
    assert not (tmp_path / "out" / "part.tmp").exists()
    gate.touch()
    _, err = command(tmp_path, *words)
    assert f"{kept} of them are from earlier runs" in err and results(tmp_path / "out") == list(range(40))


def test_a_killed_command_with_a_second_function_continues_only_with_the_same_one(
    client: Client, pool: Path, tmp_path: Path, start: Start
) -> None:
    gate = tmp_path / "gate"
    make(tmp_path / "in.jsonl", 40, gate=str(gate))
    words = [fn("same"), "in.jsonl", "--out", "out", "--dir", str(pool), "--batch", "10", "--part-records", "10"]
    killed = start(*words, "--then", fn("held"))
    wait_for(lambda: complete_parts(tmp_path / "out") == 1, "a part", WAIT_S)
    wait_for(lambda: client.ask("counts")["running"], "the next records wait for the gate", WAIT_S)
    killed.kill()
    killed.communicate(timeout=WAIT_S)
    _, err = command(tmp_path, *words, code=2)
    assert f"another function ({fn('same')} --then {fn('held')})" in err
    gate.touch()
    _, err = command(tmp_path, *words, "--then", fn("held"))
    assert "10 of them are from earlier runs" in err and results(tmp_path / "out") == list(range(40))


@pytest.mark.parametrize("then", [None, fn("label")])
def test_killing_a_worker_and_the_coordinator_does_not_change_the_output(tmp_path: Path, then: str | None) -> None:
    source = make(tmp_path / "in.jsonl", 2000)
    with PoolProcesses(tmp_path / "pool") as crew:
        crew.start_node("a", slots=2)
        client = crew.client()
        crew.wait_for_slots(client, 2)
        map_records(fn("double"), source, tmp_path / "undisturbed", then=then, pool=client, batch=20)
        kills = [(300, "slot"), (1000, "coordinator")]

        def disturb(progress: Progress) -> None:
            while kills and progress.records >= kills[0][0]:
                fault = kills.pop(0)[1]
                if fault == "coordinator":
                    crew.kill_coordinator()
                else:
                    os.kill(children(crew.nodes["a"].pid)[0], signal.SIGKILL)

        map_records(
            fn("slow"), source, tmp_path / "out", then=then, pool=client, batch=20, part_records=500, progress=disturb
        )
        assert not kills
        client.close()
    undisturbed, out = (
        b"".join(p.read_bytes() for p in sorted((tmp_path / x).glob("part-*"))) for x in ("undisturbed", "out")
    )
    assert out == undisturbed and dead(tmp_path / "out") == []


def test_a_task_that_ends_between_two_looks_at_it_is_not_lost(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done, seen = plesio.Future.done, set()

    def done_late(future: plesio.Future) -> bool:
        """Hide the end of every second task from the first look."""
        ended = done(future)
        hidden = ended and future.id % 2 and future.id not in seen
        if ended:
            seen.add(future.id)
        return ended and not hidden

    collect = TasksInFlight._collect

    def collect_late(tasks: TasksInFlight) -> None:
        for batch in tasks.batches:
            batch.future.exception(WAIT_S)
        with monkeypatch.context() as patch:
            patch.setattr(plesio.Future, "done", done_late)
            collect(tasks)

    monkeypatch.setattr(TasksInFlight, "_collect", collect_late)
    map_records(fn("double"), make(tmp_path / "in.jsonl", 40), tmp_path / "out", pool=client, batch=4)
    assert len(results(tmp_path / "out")) == 40


SCORER = """
import weakref
from pathlib import Path

alive = weakref.WeakSet()

class Score:
    def setup(self):
        self.itself, self.others = self, len(alive)  # a cycle, as in many models
        self.weight = Path(__file__).with_name("weight").read_text()
        alive.add(self)

    def __call__(self, record):
        return [self.weight, self.others]
"""


def test_each_map_frees_the_instances_of_earlier_maps_and_sets_up_its_own(client: Client, tmp_path: Path) -> None:
    (tmp_path / "scorer.py").write_text(SCORER)
    score, source = f"{tmp_path}/scorer.py:Score", make(tmp_path / "in.jsonl", 8)
    for weight in "abc":  # of three maps on two workers, two share a worker
        (tmp_path / "weight").write_text(weight)
        map_records(score, source, tmp_path / "out", pool=client, batch=1, restart=True)
        assert results(tmp_path / "out") == [[weight, 0]] * 8


@pytest.mark.parametrize(
    ("code", "kept"),
    [
        ("@functools.cache\ndef weight(): return 1\ndef score(x): return weight()", "the cached results of weight"),
        ("with open(__file__) as file: W = file.read(1)\ndef score(x): return W", "the data that it loads in line 2"),
        ("def score(x):\n    with open(__file__) as file: return file.read(1)", ""),
        ("LOG = open(__file__ + '.log', 'a')\n@functools.cache\ndef f(x): return x\ndef score(x): return f(1)", ""),
    ],
)
def test_a_map_warns_once_if_a_worker_keeps_values_from_an_earlier_map(
    client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str], code: str, kept: str
) -> None:
    (tmp_path / "keeper.py").write_text(f"import functools\n{code}")
    source, warnings = make(tmp_path / "in.jsonl", 8), []
    for _ in range(3):  # of three maps on two workers, two share a worker
        map_records(f"{tmp_path}/keeper.py:score", source, tmp_path / "out", pool=client, batch=1, restart=True)
        warnings.append(capsys.readouterr().err.count(f"before this map began, and keeps {kept}"))
    assert warnings[0] == 0 and max(warnings) == bool(kept)


def test_a_map_raises_if_every_record_fails_also_when_it_is_called_again(client: Client, tmp_path: Path) -> None:
    for _ in range(2):
        with pytest.raises(AllFailed, match=r"every record failed; see .*dead\.jsonl") as caught:
            map_records("math:sqrt", source := make(tmp_path / "in.jsonl", 3), tmp_path / "out", pool=client)
        assert caught.value.summary.dead == 3
    assert map_records("builtins:len", source, tmp_path / "out", pool=client, restart=True).dead == 0


def test_a_map_keeps_its_instance_while_another_map_begins(client: Client, tmp_path: Path) -> None:
    (tmp_path / "scorer.py").write_text(SCORER)
    score = f"{tmp_path}/scorer.py:Score"

    def weight_in(run: work.MapRun, weight: str) -> Any:
        (tmp_path / "weight").write_text(weight)
        return json.loads(work.apply(score, False, "rows", 1, [{}], 0, {}, run)[0].tobytes())[0]

    client.set_queue("map-a", paused=True)
    client.submit("builtins:int", queue="map-a")
    first, second = work.MapRun("1", "map-a"), work.MapRun("2", "map-b", busy_maps(client))
    client.remove_queue("map-a")
    third = work.MapRun("3", "map-c", busy_maps(client))
    assert [weight_in(run, weight) for run, weight in zip([first, second] * 2, "abxx", strict=True)] == list("abab")
    # The first map was only idle. It needs one more setup, and then the two maps no longer free each other's instances.
    assert [weight_in(run, weight) for run, weight in zip([third, first] * 2, "cdxx", strict=True)] == list("cdcd")


@pytest.mark.parametrize("retry", [False, True])
def test_a_finished_output_refuses_other_records_from_stdin(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, retry: bool
) -> None:
    def piped(text: str) -> int:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        return map_records("builtins:abs", "-", tmp_path / "out", pool=client, batch=2, retry_failed=retry and done).records

    done = False
    done = piped("bad\n-1\n-2\n") == 3
    for text in ("-7\n-1\n-2\n", "bad\n-1\n-3\n", "bad\n-1\n-2\n-3\n", "bad\n-1\n", ""):
        with pytest.raises(UserError, match="stdin has other records.*--restart"):
            piped(text)
    assert piped("bad\n-1\n-2") == 3 and results(tmp_path / "out") == [1, 2]


def test_a_function_without_a_result_is_mentioned(client: Client, pool: Path, tmp_path: Path) -> None:
    (tmp_path / "in.jsonl").write_text("0\n0\n")
    for function, out in (("time:sleep", "nothing"), ("builtins:repr", "texts")):
        _, err = command(tmp_path, function, "in.jsonl", "--out", out, "--dir", str(pool))
        assert ("are null" in err) == (out == "nothing")


@pytest.mark.newer
def test_times_from_pandas_and_spark_reach_the_function(client: Client, tmp_path: Path, capfd: Any) -> None:
    import pyarrow as pa
    from pyarrow.parquet import write_table

    (folder := tmp_path / "in").mkdir()
    nested = pa.struct({"spans": pa.list_(pa.duration("ns")), "times": pa.map_(pa.string(), pa.time64("ns"))})
    row = {"at": 1001, "more": {"spans": [10**9], "times": [("a", 0)]}}
    write_table(pa.Table.from_pylist([row], pa.schema({"at": pa.timestamp("ns"), "more": nested})), folder / "0.parquet")
    write_table(pa.table({"at": [datetime(9999, 12, 31)]}), folder / "1.parquet", flavor="spark")
    map_records(fn("same"), folder, tmp_path / "out", pool=client)
    first = {"at": "1970-01-01T00:00:00.000001", "more": {"spans": ["PT1S"], "times": [["a", "00:00:00"]]}}
    assert results(tmp_path / "out") == [first, {"at": "9999-12-31T00:00:00"}]
    assert capfd.readouterr().err.count("lose their nanoseconds") == 1
    (folder / "2.parquet").touch()
    with pytest.raises(UserError, match="2.parquet cannot be read"):
        map_records(fn("same"), folder, tmp_path / "out", pool=client, restart=True)


def test_a_map_names_the_records_that_it_waits_for(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.batch.flow.PATIENCE_S", 0.1)
    monkeypatch.setattr("plesio.batch.flow.say", (gate := tmp_path / "gate").write_text)
    map_records(fn("held"), make(tmp_path / "in.jsonl", 40, gate=str(gate)), tmp_path / "out", pool=client)
    assert "the results 0 to 39" in gate.read_text()


def test_a_map_says_that_it_ignores_the_options_of_a_task(client: Client, tmp_path: Path, capfd: Any) -> None:
    (file := tmp_path / "with_options.py").write_text("import plesio\n@plesio.task(timeout_s=2)\ndef same(x): return x")
    map_records(f"{file}:same", make(tmp_path / "in.jsonl", 1), tmp_path / "out", pool=client)
    assert "ignores the options of `@plesio.task` (timeout_s)" in capfd.readouterr().err


@pytest.mark.parametrize("name", ["out/part-00000.jsonl", "out/dead.jsonl", "links"])
def test_a_restart_does_not_delete_its_own_input(client: Client, tmp_path: Path, name: str) -> None:
    out = tmp_path / "out"
    (tmp_path / "in.jsonl").write_text('4\n"no number"\n')
    map_records("math:sqrt", tmp_path / "in.jsonl", out, pool=client)
    (tmp_path / "links").mkdir()
    (tmp_path / "links" / "a.jsonl").symlink_to(out / "part-00000.jsonl")
    with pytest.raises(UserError, match="is inside the output"):
        map_records("builtins:repr", tmp_path / name, out, pool=client, restart=True)
    assert results(out) == [2.0] and len(dead(out)) == 1


@pytest.mark.parametrize("count", [10, 300_000], ids=["shorter", "as long"])
def test_a_map_does_not_finish_if_its_input_is_written_again(
    client: Client, tmp_path: Path, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, position = tmp_path / "in.txt", Input.position
    source.write_text("old\n" * 300_000)
    os.utime(source, (0, 0))
    pending = ["new\n" * count]

    def rewrite(self: Input, records: int) -> Any:
        if pending:
            source.write_text(pending.pop())
        return position(self, records)

    monkeypatch.setattr(Input, "position", rewrite)
    with pytest.raises(UserError, match="in.txt was written while plesio read it"):
        map_records("builtins:sorted", source, tmp_path / "out", pool=client, batched=True, batch=20_000)
    assert '"end"' not in (tmp_path / "out" / "manifest.jsonl").read_text() and "new" not in results(tmp_path / "out")


def test_a_retry_does_not_read_an_input_that_was_written_during_its_setup(client: Client, tmp_path: Path) -> None:
    source, out = tmp_path / "in.jsonl", tmp_path / "out"
    source.write_text('4\n"x"\n9\n')
    os.utime(source, (0, 0))
    map_records("math:sqrt", source, out, pool=client)

    def connect() -> Any:
        source.write_text("1\n100\n1\n")
        return contextlib.nullcontext(client)

    with pytest.raises(UserError, match="in.jsonl was written while"):
        map_records("math:sqrt", source, out, pool=connect, retry_failed=True)
    assert results(out) == [2.0, 3.0]


@pytest.mark.slow
def test_a_map_and_a_task_warn_of_a_variable_that_the_running_pool_lacks(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text("import os\ndef factor(x): return os.environ.get('FACTOR', '1')\n")
    (tmp_path / "app.py").write_text("import job, plesio\nwith plesio.connect() as x: x.submit(job.factor, 0).result()\n")
    make(tmp_path / "in.jsonl", 1)
    with background.plesio(tmp_path, f"up --workers 1 --listen 127.0.0.1:{free_port()}", "listens on", FACTOR="2"):
        for words in ("app.py", "-m plesio map job.py:factor in.jsonl --out out --restart"):
            for factor in "27":
                ran = subprocess.run(
                    [sys.executable, *words.split()], cwd=tmp_path, env=os.environ | {"FACTOR": factor},
                    capture_output=True, text=True, timeout=120, check=True,
                )  # fmt: skip
                assert ("reads the environment variable FACTOR" in ran.stderr) == (factor == "7"), ran.stderr
