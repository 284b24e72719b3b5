"""Find the files of an input folder, and the columns that are in the names of its subfolders."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import msgspec

from plesio.errors import UserError
from plesio.processes import logs

MANIFEST, PART_NAME = "manifest.jsonl", re.compile(r"part-(\d{5,})\.jsonl")  # in the output of a map; see output.py
HIDDEN = (".", "_")  # files and folders whose names begin like this are no input; see `list_files` for an exception
SIDE_FILES = {"", ".json", ".jsonl", ".ndjson", ".csv", ".tsv", ".txt", ".parquet", ".gz"}  # such as _errors.jsonl
TABLE_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}
PARTITIONS = re.compile(r"(/[^/=]*=[^/]*)+$")  # such as /year=2026/lang=de
NULL = "__HIVE_DEFAULT_PARTITION__"
INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")  # without leading zeros, and within 64 bits


def list_files(fs: Any, folder: str) -> list[str]:
    """Return the sorted paths of all files below `folder` that are not hidden. `fs`: None for files on this machine.

    A file such as _DSC1.JPG counts if the other files have its extension, and this extension is not in SIDE_FILES.
    """
    found = [x for x in (_walk(folder) if fs is None else fs.find(folder)) if not _is_hidden(os.path.relpath(x, folder))]
    plain = {path for path in found if not os.path.basename(path).startswith("_")}
    extensions = set(map(_extension, plain or found)) - SIDE_FILES
    return sorted(path for path in found if path in plain or _extension(path) in extensions)


def _is_hidden(path: str) -> bool:
    *parents, name = path.split("/")
    return name.startswith(".") or any(parent.startswith(HIDDEN) for parent in parents)


def _extension(path: str) -> str:
    return os.path.splitext(path)[1].lower()


def _walk(folder: str) -> Iterator[str]:
    """Yield the files below `folder`. Follow links to folders, but read no folder twice. Raises UserError."""

    def refuse(error: OSError) -> None:
        raise UserError(f"{error.filename} cannot be read: {error.strerror}; make it readable, or move it away") from error

    tops, seen, root = [folder], set[str](), Path(folder).resolve()
    for top in tops:  # links come last, so that a folder with two names is read under its own
        for path, subfolders, files in os.walk(top, onerror=refuse):
            if (real := os.path.realpath(path)) in seen:
                subfolders.clear()
                continue
            seen.add(real)
            subfolders[:] = sorted(name for name in subfolders if not name.startswith(HIDDEN))
            links = (link for name in subfolders if os.path.islink(link := os.path.join(path, name)))
            tops += [link for link in links if not root.is_relative_to(os.path.realpath(link))]
            yield from (os.path.join(path, name) for name in files)


def only_results(fs: Any, paths: list[str]) -> list[str]:
    """Of each output folder of `plesio map`, keep only the parts. Raises UserError if such a map is not finished."""
    outputs = {os.path.dirname(path) for path in paths if os.path.basename(path) == MANIFEST and _is_of_map(fs, path)}
    return [x for x in paths if os.path.dirname(x) not in outputs or PART_NAME.fullmatch(os.path.basename(x))]


def _is_of_map(fs: Any, path: str) -> bool:
    with open(path, "rb") if fs is None else fs.open(path, "rb") as file:
        if not (first := file.read(32)).startswith(b'{"type":"map","id":'):
            return False
        if not (lines := (first + file.read()).splitlines())[-1].startswith(b'{"type":"end"'):
            raise UserError(f"{os.path.dirname(path)} is the output of a map that is not finished; finish that map first")
    warn_of_changed_parts(fs, os.path.dirname(path), lines)
    return True


def refuse_tables(fs: Any, folder: str, paths: list[str]) -> None:
    """Raise UserError if these Parquet files belong to a table whose log decides which of their rows are valid."""
    parents = {folder, *map(os.path.dirname, paths)}
    for table in sorted({PARTITIONS.sub("", os.path.realpath(x) if fs is None else x) for x in parents} | {folder}):
        for log, kind in TABLE_LOGS.items():
            if (os.path if fs is None else fs).isdir(os.path.join(table, log)):
                raise UserError(
                    f"{table} is a {kind} table, so its files can also hold deleted and outdated rows; export the table "
                    "to plain Parquet files, and read those"
                )


def part_name(number: int) -> str:
    """Return the file name of a part."""
    return f"part-{number:05}.jsonl"


def warn_of_changed_parts(fs: Any, folder: str, manifest: list[bytes]) -> None:
    """Warn if a part that these lines of a map's manifest list is missing, or has another size."""
    if fs is None:
        sizes = {entry.name: entry.stat().st_size for entry in os.scandir(folder) if entry.is_file()}
    else:
        sizes = {os.path.basename(entry["name"]): entry["size"] for entry in fs.ls(folder, detail=True)}
    changed = []
    for part in (msgspec.json.decode(line) for line in manifest if line.startswith(b'{"type":"part"')):
        name = part_name(part["number"])
        if name not in sizes or part.get("size_bytes") not in (None, sizes[name]):
            changed.append(name)
    if changed:
        shown = ", ".join(changed[:3]) + (f" and {len(changed) - 3} more" if changed[3:] else "")
        logs.warn(
            f"warning: {folder} may lack results, because something has deleted or changed {shown}; to compute all parts "
            "again, run the map that wrote them with --restart"
        )


def partition_columns(paths: list[str], root: str) -> list[dict[str, Any]]:
    """Return each file's columns from folder names such as `lang=de`. A column with only plain integers gets ints."""
    names = (os.path.relpath(path, root).split("/")[:-1] for path in paths)
    pairs = [[tuple(map(unquote, name.split("=", 1))) for name in parts if "=" in name] for parts in names]
    texts = {key for file in pairs for key, value in file if value != NULL and not INTEGER.fullmatch(value)}
    return [{key: None if x == NULL else x if key in texts else int(x) for key, x in file} for file in pairs]


def with_columns(row: dict[str, Any], columns: dict[str, Any]) -> dict[str, Any]:
    """Add the partition's columns to a row, unless the file has them itself."""
    for key, value in columns.items():
        row.setdefault(key, value)
    return row
