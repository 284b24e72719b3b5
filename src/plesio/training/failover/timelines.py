"""Lets a run's leader notice that a replica of its database was promoted, and that another machine leads there.

A promotion raises PostgreSQL's timeline. A leader on a timeline above 1 keeps rewriting a file with that number.
A file that does not change proves nothing, because the database may have been restored into a new server since.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import threading
from collections.abc import Callable

from plesio.errors import StoreError
from plesio.training.remote.files import RemoteFiles
from plesio.training.remote.owners import BEAT_S, FOLDER

NAME = re.compile(r"timeline-(\d{1,10})")
TWO_PRIMARIES = (
    "a replica of the database was promoted, and another machine leads the run there, so this one ends. "
    "The database has two primaries; stop the former one"
)


def wait_for_other_leader(files: RemoteFiles, timeline: Callable[[], int], ended: threading.Event) -> bool:
    """Return True once another leader is alive on a higher timeline, or False once `ended` is set.

    `timeline`: returns the timeline of this machine's database; 0 while this machine does not lead.
    """
    before: tuple[int, dict[str, bytes | None]] = 0, {}
    while not ended.wait(BEAT_S):
        if not (own := timeline()):
            before = 0, {}
            continue
        with contextlib.suppress(StoreError):  # the uploads report an outage
            if own > 1:
                files.write(f"{FOLDER}/timeline-{own}", secrets.token_bytes(8))
            higher = (x[0] for x in map(NAME.fullmatch, files.sizes(FOLDER)) if x and int(x[1]) > own)
            now = {name: files.read(f"{FOLDER}/{name}") for name in higher}
            has_changed = any(x and before[1].get(name) not in (None, x) for name, x in now.items())
            if has_changed and before[0] == own == timeline():
                return True
            before = own, now
    return False
