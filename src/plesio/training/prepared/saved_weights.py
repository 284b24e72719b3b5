"""Recognizes weights that the script has saved during this run, even if it loads them without its optimizer's state.

Weights have no room for a bookmark. So each learner writes their checksum and the bookmark into a file next to its log.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from plesio.processes.logs import LOG_VARIABLE
from plesio.training.prepared.bookmarks import Bookmark

SUFFIX = ".saved"
VALUES = 64  # the checksum covers this many values of each parameter
_COUNTER = re.compile(r"epoch|step|iter", re.IGNORECASE)


def checksum(tensors: Iterable[Any]) -> str:
    """Return a checksum of a model's parameters. It ignores parameters that have no values here, such as sharded ones."""
    plain = (x for x in tensors if type(x) in (Tensor, nn.Parameter) and x.is_floating_point() and not x.is_meta)
    parts = [x.detach().reshape(-1)[:VALUES].float() for x in plain if x.layout == torch.strided]
    values = torch.cat([part.to(parts[0].device) for part in parts]).cpu().numpy().tobytes() if parts else b""
    return hashlib.blake2b(values, digest_size=12).hexdigest()


def has_counter(saved: Any) -> bool:
    """Return whether an object for `torch.save` holds the number of an epoch or of a step."""
    return isinstance(saved, Mapping) and any(isinstance(n, int) and _COUNTER.search(str(key)) for key, n in saved.items())


def record(checksums: Iterable[str], bookmark: Bookmark, counted: bool) -> None:
    """Record that the script saves weights with these checksums. `counted`: see `has_counter`."""
    if log := os.environ.get(LOG_VARIABLE):
        with suppress(OSError), open(log + SUFFIX, "a", encoding="ascii") as file:  # a full disk must not end the training
            file.writelines(f"{x} {bookmark.run} {bookmark.epoch} {bookmark.steps} {counted:d}\n" for x in checksums)


def find(checksums: Iterable[str], run: str) -> tuple[Bookmark, bool] | None:
    """Return what a learner on this machine has recorded for such weights in this run. A counted record has priority."""
    log, wanted, found = os.environ.get(LOG_VARIABLE), set(checksums), []
    for path in Path(log).parent.glob("*" + SUFFIX) if log else ():
        with suppress(OSError, ValueError):
            rows = (line.split() for line in path.read_text("ascii").splitlines())
            found += [(x[4] == "1", int(x[2]), int(x[3])) for x in rows if len(x) == 5 and x[0] in wanted and x[1] == run]
    if not found:
        return None
    counted, epoch, steps = max(found)
    return Bookmark(run, epoch, steps), counted
