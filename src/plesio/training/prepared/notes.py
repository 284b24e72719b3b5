"""Notes that learners leave next to their logs, for the learners that are started later on the same machine."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from plesio.processes.logs import LOG_VARIABLE


def add(kind: str, key: Any, value: Any = None) -> None:
    """Add a note. `key` and `value` must be valid for JSON. A full disk is no error."""
    if not sys.is_finalizing() and (log := os.environ.get(LOG_VARIABLE)):
        with suppress(OSError), open(f"{log}.{kind}", "a", encoding="ascii") as file:
            file.write(f"{json.dumps(key)}\t{json.dumps(value)}\n")


def find(kind: str, key: Any) -> list[Any]:
    """Return the values of all notes with this key, from all learners."""
    log, begin, found = os.environ.get(LOG_VARIABLE), f"{json.dumps(key)}\t", []
    for path in _files(Path(log).parent, kind) if log else ():
        with suppress(OSError, ValueError):
            found += [json.loads(x[len(begin) :]) for x in path.read_text("ascii").split("\n")[:-1] if x.startswith(begin)]
    return found


def _files(logs: Path, kind: str) -> Iterator[Path]:
    if logs.parent.name.startswith("joined-"):  # each learner of `plesio join` has a folder of its own
        return logs.parent.parent.glob(f"joined-*/{logs.name}/*.{kind}")
    return logs.glob(f"*.{kind}")
