"""Reading records of each format, from the start and from the position where an earlier run stopped."""

from __future__ import annotations

import csv
import gzip
import io
import json
import os
import re
import struct
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from plesio.batch import records
from plesio.batch.folders import partition_columns
from plesio.batch.inputs import Input, Position, find
from plesio.batch.output import Header, Output
from plesio.data import open_source
from plesio.errors import UserError

ROWS = [{"id": i, "text": f"line {i}\nand 'more', \"quoted\""} for i in range(25)]
START = Position()
PLAIN = [f"line {i}" for i in range(25)]


def make(folder: Path, name: str) -> Path:
    """Write the rows in the format that the name shows."""
    path = folder / name
    if name.endswith(".csv"):
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, ["id", "text"])
            writer.writeheader()
            writer.writerows(ROWS)
    elif name.endswith(".parquet"):
        import pyarrow
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), path, row_group_size=10)
    elif name.endswith(".txt"):
        path.write_text("\n".join(PLAIN))
    else:
        text = "\n \n".join(map(json.dumps, ROWS)).encode()
        path.write_bytes(gzip.compress(text) if name.endswith(".gz") else text)
    return path


def read(source: Input, start: Position = START, count: int = 4) -> list[Any]:
    """Return all records from `start` on, as a user's function gets them."""
    raws = [raw for chunk in source.read(start, count) for raw in chunk]
    return [records.READERS[source.form](raw) for raw in records.unpack(source.form, records.pack(source.form, raws))]


def expected(name: str) -> list[Any]:
    if name.endswith(".csv"):
        return [{"id": str(row["id"]), "text": row["text"]} for row in ROWS]
    return list(PLAIN) if name.endswith(".txt") else ROWS


@pytest.mark.parametrize("name", ["a.jsonl", "a.ndjson", "a.jsonl.gz", "a.csv", "a.parquet", "a.txt"])
def test_every_format_can_be_read_from_any_position(name: str, tmp_path: Path) -> None:
    path = make(tmp_path, name)
    assert read(find(str(path))) == read(find(f"file://{path}")) == expected(name)
    source, number = find(str(path)), 0
    for chunk in source.read(Position(), 7):
        number += len(chunk)
        assert len(chunk) <= 7
        assert read(find(str(path)), Position(number, source.offset)) == expected(name)[number:]
    assert number == 25


def test_a_folder_with_files_of_one_format_gives_their_records_in_the_order_of_names(tmp_path: Path) -> None:
    for name in ("b.jsonl", "a.jsonl", "sub/c.jsonl", ".hidden.jsonl"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(f'"{name}1"\n"{name}2"')
    found = read(find(str(tmp_path)))
    assert found == [f"{name}{i}" for name in ("a.jsonl", "b.jsonl", "sub/c.jsonl") for i in (1, 2)]
    assert read(find(str(tmp_path)), Position(3)) == found[3:]


@pytest.mark.parametrize("other", ["b.csv", "b.md"])
def test_a_folder_with_different_kinds_of_files_needs_a_format(tmp_path: Path, other: str) -> None:
    for name in ("a.jsonl", other, "c.jsonl"):
        (tmp_path / name).write_text("1\n2\n")
    with pytest.raises(UserError, match=f"such as a.jsonl and {other}; .* keep only one kind .* --format to files"):
        find(str(tmp_path))
    assert len(read(find(str(tmp_path), "files"))) == 3


def test_the_records_of_a_folder_without_a_known_format_are_its_files(tmp_path: Path) -> None:
    (tmp_path / "one.png").write_bytes(b"1")
    (tmp_path / "two.jpg").write_bytes(b"22")
    found = read(find(str(tmp_path)))
    assert found == [{"path": "one.png", "data": b"1"}, {"path": "two.jpg", "data": b"22"}]
    assert read(find(str(tmp_path)), Position(1)) == found[1:]
    (tmp_path / "one.png").unlink()
    (tmp_path / "two.jpg").rename(tmp_path / "two.txt")
    assert read(find(str(tmp_path))) == ["22"]
    assert read(find(str(tmp_path), "files")) == [{"path": "two.txt", "data": b"22"}]


def test_a_remote_file_is_read_like_a_local_one(tmp_path: Path) -> None:
    import fsspec

    with fsspec.open("memory://there/in.jsonl", "wb") as file:
        file.write(make(tmp_path, "a.jsonl").read_bytes())
    assert read(find("memory://there/in.jsonl")) == read(find("memory://there")) == ROWS
    assert read(find("memory://there/in.jsonl"), Position(20)) == ROWS[20:]


def test_stdin_is_jsonl_unless_a_format_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    for format, data, found in (("", b'{"a": 1}\n2', [{"a": 1}, 2]), ("text", b"x\n\ny\n", ["x", "", "y"])):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        assert read(find("-", format)) == found
    with pytest.raises(UserError, match="cannot be read as parquet"):
        find("-", "parquet")


def test_a_row_that_does_not_fit_the_header_is_unreadable_but_the_others_are_not(tmp_path: Path) -> None:
    path = tmp_path / "in.csv"
    path.write_text("a,b\n1,2\n3\n\n4,5\n")
    source = find(str(path))
    raws = [raw for chunk in source.read(Position(), 10) for raw in chunk]
    assert raws == [{"a": "1", "b": "2"}, ["3"], {"a": "4", "b": "5"}]
    with pytest.raises(ValueError, match="the row has 1 fields"):
        records.READERS[source.form](raws[1])


def test_the_fingerprint_changes_with_the_input(tmp_path: Path) -> None:
    path = make(tmp_path, "a.jsonl")
    before = find(str(path)).fingerprint()
    assert find(str(path)).fingerprint() == before
    path.write_bytes(path.read_bytes().replace(b"line 3", b"line X"))
    changed = find(str(path)).fingerprint()
    path.write_bytes(path.read_bytes() + b"{}\n")
    assert len({before, changed, find(str(path)).fingerprint()}) == 3


@pytest.mark.parametrize(
    ("name", "format", "message"),
    [
        ("missing.jsonl", "", "does not exist"),
        ("what.bin", "", "set --format"),
        ("what.bin", "xml", "is unknown; choose one of: jsonl"),
        ("empty", "", "has no files to read"),
        ("nothing://there", "", "cannot be opened"),
    ],
)
def test_an_unusable_input_is_refused_with_the_reason(name: str, format: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "what.bin").touch()
    (tmp_path / "empty").mkdir()
    with pytest.raises(UserError, match=message):
        find(name if "://" in name else str(tmp_path / name), format)


def test_reading_parquet_without_pyarrow_names_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = make(tmp_path, "a.parquet")
    monkeypatch.setitem(__import__("sys").modules, "pyarrow", None)
    with pytest.raises(UserError, match=r"plesio\[data\]"):
        read(find(str(path)))


@pytest.mark.parametrize("name", ["a.txt", "a.csv", "a.jsonl.gz"])
def test_the_fraction_that_was_read_grows_to_one(tmp_path: Path, name: str) -> None:
    source = find(str(make(tmp_path, name)))
    fractions = [source.fraction() or 0.0 for _ in source.read(START, 10)]
    assert fractions == sorted(fractions) and source.fraction() == 1.0


@pytest.mark.parametrize("format", ["text", "csv"])
def test_stdin_continues_only_after_the_same_records(monkeypatch: pytest.MonkeyPatch, format: str) -> None:
    def piped(data: bytes) -> Any:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"n\n" * (format == "csv") + data)))
        return find("-", format)

    source = piped(b"1\n2\n3\n4\n")
    start = source.position(len(next(source.read(Position(), 3))))
    assert list(piped(b"1\n2\n3\n4\n").read(start, 2)) in ([[b"4\n"]], [[{"n": "4"}]])
    for data in (b"1\n7\n3\n4\n", b"1\n2\n"):
        with pytest.raises(UserError, match="stdin has other records"):
            next(piped(data).read(start, 2))


@pytest.mark.parametrize("delimiter", ",;\t")
def test_the_header_of_a_csv_file_shows_its_delimiter(tmp_path: Path, delimiter: str) -> None:
    path = tmp_path / "in.csv"
    path.write_text('\ufeffid|text\n1|"a\nb,;"\n'.replace("|", delimiter), encoding="utf-8")
    assert read(find(str(path))) == [{"id": "1", "text": "a\nb,;"}]


def test_a_tsv_file_is_known_by_its_name(tmp_path: Path) -> None:
    (tmp_path / "in.tsv").write_text("id\ttext\n1\ta, b\n")
    assert read(find(str(tmp_path / "in.tsv"))) == [{"id": "1", "text": "a, b"}]


def test_a_quote_that_is_never_closed_does_not_swallow_the_later_rows(tmp_path: Path) -> None:
    (tmp_path / "in.csv").write_text('id,text\n1,a\n2,"b\n3,c\n')
    with pytest.raises(UserError, match="row that begins in line 3"):
        read(find(str(tmp_path / "in.csv")))


@pytest.mark.parametrize(("name", "error"), [("b.csv", UserError), ("b.txt", ValueError), ("b.jsonl", ValueError)])
def test_a_file_in_latin_1_gets_advice_on_how_to_convert_it(tmp_path: Path, name: str, error: type[Exception]) -> None:
    (tmp_path / name).write_text('"name"\n"café"\n', encoding="latin-1")
    with pytest.raises(error, match=r"caf\\xe9.* is not UTF-8; .*iconv -f latin1") as raised:
        read(find(str(tmp_path)))
    assert error is ValueError or name in str(raised.value)  # a line fails alone, but a CSV file fails as a whole


@pytest.mark.parametrize("encoding", ["utf-16", "utf-32"])
@pytest.mark.parametrize("kind", ["txt", "jsonl", "csv"])
def test_a_file_in_a_wide_encoding_is_refused_as_a_whole(tmp_path: Path, kind: str, encoding: str) -> None:
    (tmp_path / f"a.{kind}").write_text("1\n2\n")
    (tmp_path / f"b.{kind}").write_text("1\n2\n", encoding=encoding)
    with pytest.raises(UserError, match=f"b.{kind} cannot be read: .*iconv -f {encoding} "):
        read(find(str(tmp_path)))


def test_links_to_folders_are_followed_and_no_folder_is_read_twice(tmp_path: Path) -> None:
    for name in ("disk/2024", "data/2025", "other"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "a.txt").write_text(name)
    links = {"data/2024": "../disk/2024", "data/0": "2025", "data/z": "2024"}
    for name, target in (links | {"data/up": "..", "disk/2024/back": "../../data"}).items():
        (tmp_path / name).symlink_to(target)
    assert read(find(str(tmp_path / "data"))) == ["disk/2024", "data/2025"]


def test_only_the_results_of_a_finished_map_are_an_input(tmp_path: Path) -> None:
    output = Output(tmp_path / "out", 1)
    output.resume(Header("", "f", False, "in", "jsonl", ""), False)
    output.begin()
    output.write(b'{"a":1}\n', [b'{"index":1}\n'], 2, Position(2))
    with pytest.raises(UserError, match="not finished"):
        find(str(tmp_path / "out"))
    output.end()
    output.close()
    (tmp_path / "manifest.jsonl").write_text('{"audio": "a.wav"}')
    assert read(find(str(tmp_path))) == [{"audio": "a.wav"}, {"a": 1}]


def test_partitioned_parquet_gets_the_columns_in_its_folder_names(tmp_path: Path) -> None:
    import pyarrow.parquet

    rows = [{"x": 1, "lang": "1", "year": 2024}, {"x": 2, "lang": None, "year": -1}, {"x": 3, "lang": "a/b", "year": None}]
    pyarrow.parquet.write_to_dataset(pyarrow.Table.from_pylist(rows), tmp_path, ["lang", "year"])
    assert read(find(str(tmp_path))) == list(open_source(str(tmp_path))) == rows  # type: ignore[call-overload]


def test_quotes_that_join_the_rows_of_a_tsv_file_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "in.tsv").write_text('id\ttext\n1\t"a\n2\tb"\n')
    assert len(read(find(str(tmp_path / "in.tsv")))) == 1 and "lines 2 to 3" in capsys.readouterr().err
    assert read(find(str(tmp_path / "in.tsv"), "plain-tsv")) == [{"id": "1", "text": '"a'}, {"id": "2", "text": 'b"'}]


@pytest.mark.parametrize(
    ("name", "text", "record"),
    [("a.jsonl", '{"a":1}', {"a": 1}), ("a.txt", "a", "a"), ("a.csv", "sep=|\r\na|b\r\n1|2", {"a": "1", "b": "2"})],
)
def test_marks_at_the_beginning_of_a_windows_file_are_no_data(tmp_path: Path, name: str, text: str, record: Any) -> None:
    (tmp_path / name).write_text(text, encoding="utf-8-sig", newline="")
    assert read(find(str(tmp_path / name))) == [record]


@pytest.mark.parametrize("value", ["01234", "9" * 24])
def test_a_partition_stays_text_if_an_int_would_change_it(value: str) -> None:
    assert partition_columns([f"/d/id={value}/a", "/d/id=1/a"], "/d") == [{"id": value}, {"id": "1"}]


def test_a_deleted_or_shortened_part_of_a_map_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def read_and_resume() -> str:
        find(str(tmp_path))
        Output(tmp_path, 1).resume(header, False)
        return capsys.readouterr().err

    output, header = Output(tmp_path, 1), Header("", "f", False, "in", "jsonl", "")
    output.resume(header, False)
    output.begin()
    for number in range(3):
        output.write(b"1\n2\n", [], 2, Position(2 * number + 2))
    output.end()
    output.close()
    assert read_and_resume() == ""
    (tmp_path / "part-00000.jsonl").unlink()
    (tmp_path / "part-00002.jsonl").write_bytes(b"1\n")
    assert read_and_resume().count("deleted or changed part-00000.jsonl, part-00002.jsonl;") == 2


def test_the_path_of_a_pipe_is_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "rows.csv")
    with pytest.raises(UserError, match="send it to stdin"):
        find(str(tmp_path / "rows.csv"))


@pytest.mark.parametrize("names", [["DSC_1.jpg", "_DSC2.JPG"], ["_DSC2.JPG"], ["a.jsonl"]])
def test_an_underscore_hides_markers_but_no_photos(tmp_path: Path, names: list[str]) -> None:
    (tmp_path / "_temporary").mkdir()
    for name in (*names, "_SUCCESS", "_errors.jsonl", "._DSC2.JPG", "_temporary/a.jpg"):
        (tmp_path / name).touch()
    assert [Path(path).name for path in find(str(tmp_path)).paths] == names


@pytest.mark.parametrize(
    ("text", "row"),
    [
        ("id;price, net\n1;3,50\n", {"id": "1", "price, net": "3,50"}),
        ("id\ta, b, c\n1\t2\n", {"id": "1", "a, b, c": "2"}),
        ("id,a;b\n1,2;3\n", {"id": "1", "a;b": "2;3"}),
        ("id,a;b\n1,2\n", {"id": "1", "a;b": "2"}),
        ('id,"a;b"\n1,"2;3"\n', {"id": "1", "a;b": "2;3"}),
        ("id,\ta\n1,\t2\n", {"id": "1", "\ta": "\t2"}),
    ],
)
def test_a_column_name_may_contain_another_delimiter(tmp_path: Path, text: str, row: dict[str, str]) -> None:
    (tmp_path / "rows.csv").write_text(text)
    assert list(find(str(tmp_path / "rows.csv")).read(START, 5)) == [[row]]


@pytest.mark.parametrize("log", ["_delta_log", ".hoodie"])
@pytest.mark.parametrize("folder", ["", "table", "table/lang=de"])
def test_a_table_whose_files_hold_deleted_rows_is_refused(tmp_path: Path, log: str, folder: str) -> None:
    (file := tmp_path / "table/lang=de/0.parquet").parent.mkdir(parents=True)
    file.touch()
    assert find(str(tmp_path / folder)).paths == [str(file)]
    (tmp_path / "table" / log).mkdir()
    with pytest.raises(UserError, match="export the table"):
        find(str(tmp_path / folder))


def test_an_older_pyarrows_times_before_1970_are_read_right(tmp_path: Path) -> None:
    import pyarrow as pa
    from pyarrow.parquet import write_table

    row, file, half_day_ns = {"at": datetime(1960, 1, 1, 12)}, tmp_path / "old.parquet", 43_200 * 10**9
    write_table(pa.Table.from_pylist([row]), file, flavor="spark", compression="none")
    new, old = struct.pack("<qi", half_day_ns, 2436935), struct.pack("<qi", -half_day_ns, 2436936)  # with the Julian day
    file.write_bytes(re.sub(rb"version \d\d", b"version 21", file.read_bytes().replace(new, old)))
    assert old in file.read_bytes() and list(find(str(file)).read(START, 5)) == [[row]]


def test_plain_text_that_is_read_as_json_gets_advice_on_the_format(tmp_path: Path) -> None:
    (tmp_path / "b.jsonl").write_text("a line of text\n")
    with pytest.raises(ValueError, match="--format text"):
        read(find(str(tmp_path)))
