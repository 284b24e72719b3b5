"""Explains what goes wrong if a script relies on `len(loader)`, and a fast learner gets more batches than that."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

from plesio.processes import logs
from plesio.training.protocol import NOT_TRAINED

GUARD = (
    "the script has left its loop after len(loader) batches, as with `if i >= len(loader): break`. So all learners "
    "take equally many steps from now on. If a learner dies, no other learner takes over its batches. "
    f"{NOT_TRAINED} then. Remove the limit, and let the DataLoader end the loop"
)
TABLE = (
    "This learner got more batches in this epoch than len(loader), because it was faster than another one. If the script "
    "reads a table at `epoch * len(loader) + i`, read it at `min(run.step, len(table) - 1)` instead"
)


def explain_index_error() -> None:
    """If this process has recorded an IndexError as the reason of its end, add TABLE to the record."""
    if log := os.environ.get(logs.LOG_VARIABLE):
        path = Path(f"{log}.error")
        with contextlib.suppress(OSError, ValueError):
            error = json.loads(path.read_text())
            if error["type"] == "IndexError":
                path.write_text(json.dumps({**error, "hint": TABLE}) + "\n")
