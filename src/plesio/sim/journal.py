"""The journal of a simulated coordinator: the real `Journal` writes it, but into memory instead of a file."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from plesio import sealed
from plesio.journal.driver import run_inline
from plesio.journal.fold import Fold
from plesio.journal.journal import Journal
from plesio.journal.memory import MemoryStore


class SimJournal[Fact, State](MemoryStore):
    """A store in memory that outlives its coordinator, as a disk does. `on_commit`: called with the facts of each commit."""

    def __init__(self, fold: Fold[Fact, State], on_commit: Callable[[list[Fact]], None]) -> None:
        super().__init__()
        self._fold = fold
        self.on_commit = on_commit
        self.point: Callable[[str], None] = lambda where: None  # called before and after each commit; may raise Killed

    async def append(self, epoch: int, expected_seq: int, blob: bytes) -> int:
        self.point("before commit")
        seq = await super().append(epoch, expected_seq, blob)
        facts: Any = self._fold.decode_facts(blob[sealed.START :])[1]
        self.on_commit(facts)
        self.point("after commit")
        return seq

    def fold(self) -> State:
        """Return the state that a restarted coordinator would load."""
        return run_inline(Journal(self, self._fold).load())[0]
