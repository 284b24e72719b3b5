"""The task that prepares the batch of one unit. It gives the same result on every machine and at every attempt."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

from plesio.batch.inputs import find
from plesio.data.source import Source, open_source
from plesio.pool.worker.functions import Functions

FUNCTION = "plesio.data.stage:prepare_unit"

_functions = Functions()


@functools.lru_cache(maxsize=1024)
def _own_stamp(name: str, format: str, learners_stamp: str) -> str:
    """Look at the files once for each stamp of a learner. Equal copies on several machines have different stamps."""
    return find(name, format).stamp()


@functools.lru_cache(maxsize=8)
def _open_source(name: str, format: str, stamp: str) -> Source:
    """Return the open source. `stamp` changes with the files, so that a later run on this worker opens them again."""
    return open_source(name, format)


def prepare_unit(name: str, format: str, prepare: str, samples: Iterable[int], seed: int, stamp: str = "") -> Any:
    """Call the function `prepare` with `seed` and the records whose numbers are in `samples`. Return its result."""
    source = _open_source(name, format, _own_stamp(name, format, stamp))
    return _functions.get_for_task(prepare)(source.__getitems__(samples), seed)
