"""Handles weights that a script changes between `run.prepare` and its first step, as `nn.init` or ActNorm does."""

from __future__ import annotations

import sys
from zlib import crc32

from plesio.processes import logs
from plesio.training.learner.loop import LearnerEngine

DIFFERENT = (
    "the script has changed {!r} between run.prepare(...) and its first step, and not alike in all learners. So their "
    "models stay different, and the training gets worse. Initialize the model before `prepare`. If a layer initializes "
    "itself from its first batch, as ActNorm does, call the model on a batch before `prepare`"
)
UNDONE = (
    "the script has changed {!r} between run.prepare(...) and its first step. This learner has joined a run that had "
    "begun, so it keeps the run's weights instead"
)
SHARED_NAME = "early edits"


class EarlyEdits:
    """Undoes such changes in a learner that joins late. Warns if they differ between learners in synchronous rounds."""

    def __init__(self, engine: LearnerEngine) -> None:
        self._engine, self._edits = engine, engine.participant.edits
        self._late = engine.participant.came_late
        self._sums: dict[str, float] = {}  # the checksums after plesio's last change; empty after the first step
        self._found: tuple[str, int] | None = None  # a changed parameter, and a checksum of the whole model
        if not engine.replica.layout.places:  # the ranks of a learner could disagree
            self._mark()
            engine.replica.on_written, self._edits.on_resume = self._mark, self._check

    def _mark(self) -> None:
        replica = self._engine.replica
        self._sums = self._edits.checksums()
        if self._late and replica.kind != "local":  # with local steps, `anchor` has these values already
            replica.layout.gather(replica.parameters, replica.anchor)

    def _check(self) -> None:
        replica, now = self._engine.replica, self._edits.checksums()
        name = next((x for x in replica.layout.names if now.get(x) != self._sums.get(x)), None)
        if name is not None and self._late:
            replica.layout.scatter(replica.anchor, replica.parameters)
            print(f"plesio: {UNDONE.format(name)}", file=sys.stderr)
        elif name is not None and replica.kind == "replicated":
            self._found = self._found or (name, crc32(repr([now.get(x) for x in replica.layout.names]).encode()))

    def end(self) -> None:
        """Call this before each step of the script."""
        if self._sums:
            self._check()
            self._sums = {}
            self._engine.replica.on_written = self._edits.on_resume = lambda: None

    def compare(self) -> None:
        """Warn if another learner has made other changes. Call this after each step, because it handles messages."""
        if self._found is not None:
            (name, checksum), self._found = self._found, None
            self._engine.share(SHARED_NAME, (float(checksum),))
            first = self._engine.ask_part(SHARED_NAME, 1)
            if first is not None and first.part is None and first.sums != (checksum,):
                logs.warn(DIFFERENT.format(name))
