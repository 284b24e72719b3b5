"""`plesio map --retry-failed`: read the dead records again, and put their new results into the parts, in order.

The changed files are written to a temporary folder. Renaming that folder commits them all at once. If the command is
killed before that, the output is unchanged. If it is killed after that, the next command moves the remaining files.
"""

from __future__ import annotations

import itertools
import json
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from plesio import permissions
from plesio.batch import records
from plesio.batch.folders import MANIFEST, part_name
from plesio.batch.inputs import Input, Position
from plesio.batch.output import DEAD, RETRIED, End, Output, install_retried, parts_in, sync
from plesio.batch.spans import InputSpan
from plesio.errors import UserError

Outcome = bytes | dict[str, Any]  # a record's result as a line, or its row for dead.jsonl


def dead_indices(output: Output) -> list[int]:
    """Return the input indices of the dead records. Raises UserError if dead.jsonl does not fit the manifest."""
    path, completed = output.folder / DEAD, output.completed
    try:
        with path.open("rb") as file:
            indices = [int(json.loads(line)["index"]) for line in file]
    except (FileNotFoundError, ValueError, LookupError, TypeError):
        raise _changed(path) from None
    if len(indices) != completed.dead or path.stat().st_size != completed.dead_bytes or indices != sorted(indices):
        raise _changed(path)
    return indices


def read_records(source: Input, indices: list[int], batch: int, end: Position) -> Iterator[list[Any]]:
    """Yield the raw records with these indices, one in each list. Raises UserError if the input lacks one of them.

    `end`: the position after the input's last record.
    """
    if source.name == "-":  # only the end of stdin shows whether it has the same records
        chosen, piped = set(indices), itertools.chain.from_iterable(source.read_again(end, batch))
        yield from [[raw] for index, raw in enumerate(piped) if index in chosen]
        return
    if source.form in records.WHOLE:
        yield from ([source.read_file(index)] for index in indices)
        return
    raws = enumerate(itertools.chain.from_iterable(source.read(Position(), batch)))
    for wanted in indices:
        found = next(([raw] for index, raw in raws if index == wanted), None)
        if found is None:
            raise UserError(f"the input ends before record {wanted}; give the same input as in the first run")
        yield found


def outcomes_of(span: InputSpan) -> Iterator[Outcome]:
    """Yield the outcome of each record of a finished span."""
    rows = {row["index"]: row for row in map(json.loads, span.dead)}
    lines = iter(span.out.split(b"\n"))
    for index in range(span.first, span.first + span.count):
        yield rows[index] if index in rows else next(lines) + b"\n"


def merge(output: Output, indices: list[int], outcomes: Iterator[Outcome]) -> None:
    """Replace the dead records of a locked output by their new outcomes. `indices`: see `dead_indices`."""
    staging = output.folder / f"{RETRIED}.tmp"
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir()
    try:
        _write_files(output, staging, iter(indices), outcomes)
        for path in (*staging.iterdir(), staging):
            sync(path)
        staging.rename(output.folder / RETRIED)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    sync(output.folder)
    install_retried(output.folder)


def _write_files(output: Output, staging: Path, indices: Iterator[int], outcomes: Iterator[Outcome]) -> None:
    entries: list[object] = [output.completed.header]
    with (staging / DEAD).open("wb") as dead:
        for part in parts_in(output.folder):
            still_dead, name = 0, part_name(part.number)
            if retried := set(itertools.islice(indices, part.dead)):
                covered = range(part.next.records - part.records, part.next.records)
                with (staging / name).open("wb") as file:
                    for index, outcome in _merged(output.folder / name, covered, retried, outcomes):
                        if isinstance(outcome, bytes):
                            file.write(outcome)
                        else:
                            dead.write(msgspec.json.encode(outcome | {"index": index}) + b"\n")
                            still_dead += 1
                    part = msgspec.structs.replace(part, size_bytes=file.tell())
            entries.append(msgspec.structs.replace(part, dead=still_dead, dead_bytes=dead.tell()))
    entries.append(End(output.completed.records))
    (staging / MANIFEST).write_bytes(b"".join(msgspec.json.encode(entry) + b"\n" for entry in entries))


def _merged(path: Path, covered: range, retried: set[int], outcomes: Iterator[Outcome]) -> Iterable[tuple[int, Outcome]]:
    """Yield (index, outcome) for each record of a part. Raises UserError if the part lacks lines or has too many."""
    if not permissions.exists(path):
        raise _changed(path)
    with path.open("rb") as file:
        if sum(1 for _ in file) != len(covered) - len(retried) or not all(index in covered for index in retried):
            raise _changed(path)
        file.seek(0)
        for index in covered:
            yield index, next(outcomes if index in retried else file)


def _changed(path: Path) -> UserError:
    return UserError(f"{path} was changed or removed after the map; restore it, or compute all records again with --restart")
