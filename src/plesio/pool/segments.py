"""Keep track of the shared memory segments that contain large arguments and results, and delete those that no task needs.

Clients and slots on other machines reach the segments through the coordinator, see transfers/.
"""

from __future__ import annotations

import contextlib
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

from plesio.errors import SegmentGone, ValueRefused
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import LARGE_VALUE, client_of, task_id
from plesio.pool.core.state import DurablePool
from plesio.values import Shares, segments
from plesio.values.layout import NO_SEGMENT, PREFIX

FOLDER = "segments"  # a folder inside the pool's folder
LIMIT_BYTES = 1 << 60  # the limit for all segments together; it is so high that only the disk's size matters
UNNAMED_S = 3600.0  # how long the pool keeps a segment that no task names, because its task may still arrive


def shares_in(folder: str | Path) -> Shares:
    """Return the shared memory segments of the pool in this folder."""
    return Shares(Path(folder) / FOLDER, LIMIT_BYTES)


def segments_of(values: Iterable[bytes]) -> list[str]:
    """Return the names of the segments of these encoded values. Skip invalid values."""
    names: list[str] = []
    for data in values:
        if data[:1] == LARGE_VALUE and not data.startswith(NO_SEGMENT, PREFIX.size):
            with contextlib.suppress(ValueRefused):
                names += segments(data)
    return names


class Segments:
    """Records which segment each task uses. The coordinator owns it, and calls `update` after each batch of stimuli.

    Several tasks can use one segment: the copies of a topic's message, and tasks with the same key.
    """

    def __init__(self, shares: Shares) -> None:
        self.shares = shares
        self.args: dict[int, str] = {}  # task id -> the segment that contains its arguments
        self.results: dict[int, str] = {}
        self.users: Counter[str] = Counter()  # segment -> how often `args` and `results` name it
        # Segments with results that a client other than the task's submitter may still fetch.
        self.lent: set[str] = set()

    def recover(self, pool: DurablePool) -> None:
        """After a restart, find out which segments the tasks use."""
        for task in pool.tasks.records.values():
            self._add(self.args, task.id, task.args)
            self._add(self.results, task.id, task.result)

    def sweep(self) -> None:
        """Delete the old segments that no task names, and the files that are kept for reuse."""
        try:
            if self.shares.folder.exists():
                self.shares.sweep(self.users, UNNAMED_S)
        except OSError as error:  # the pool can go on, and tries again later
            print(f"cannot clean up {self.shares.folder}: {error}", file=sys.stderr, flush=True)

    def sync(self, stimuli: Sequence[s.Stimulus]) -> None:
        """Make the segments of new tasks and results survive a power failure. Call it before they are journaled."""
        for stimulus in stimuli:
            if isinstance(stimulus, (s.Submit, s.Publish, s.Finished)):
                for name in segments_of(stimulus.results if isinstance(stimulus, s.Finished) else stimulus.args):
                    with contextlib.suppress(SegmentGone):  # a repeated message can name a deleted segment
                        self.shares.sync(name)

    def update(
        self, pool: DurablePool, stimuli: Sequence[s.Stimulus], facts: Sequence[f.AnyFact], effects: Sequence[e.Effect]
    ) -> None:
        """Update the tables after a commit. Delete segments that no task needs any more."""
        unused: list[str] = []
        for fact in facts:
            self._apply(fact, unused)
        for stimulus in stimuli:
            if isinstance(stimulus, s.Finished):
                for id, data in zip(stimulus.ids, stimulus.results, strict=False):
                    # The pool may have ignored the result. If the task has not ended, the slot sends the result again.
                    if data[:1] == LARGE_VALUE and (id not in pool.tasks.records or pool.tasks.records[id].ended):
                        unused += segments_of([data])
        for effect in effects:
            if isinstance(effect, e.DeclineTasks):
                self._keep_postponed(effect, stimuli)
            elif (self.results or unused) and isinstance(effect, e.SendResults):
                self._lend(pool, effect)
        if unused:
            self.release(unused)

    def release(self, names: Iterable[str]) -> None:
        """Delete each of these segments unless a task names it. Leave lent segments to `sweep`."""
        for name in set(names):
            if name in self.users:
                continue
            if name in self.lent:
                self.lent.remove(name)
                continue
            with contextlib.suppress(ValueRefused, OSError):  # peers can send invalid names; `sweep` tries again
                self.shares.drop([name])

    def _apply(self, fact: f.AnyFact, unused: list[str]) -> None:
        if isinstance(fact, f.TasksSubmitted):
            for n, data in enumerate(fact.args, fact.first) if segments_of(fact.args) else ():
                self._add(self.args, task_id(fact.client, n), data)
        elif isinstance(fact, f.TasksDone):
            for id, data in zip(fact.ids, fact.results, strict=True) if segments_of(fact.results) else ():
                self._add(self.results, id, data)
            self._remove(self.args, fact.ids, unused)
        elif isinstance(fact, f.Published):
            for _, first in fact.copies:
                for n, data in enumerate(fact.args, first):
                    self._add(self.args, task_id(0, n), data)
        elif isinstance(fact, (f.TasksCancelled, f.TasksForgotten)):
            self._remove(self.args, fact.ids, unused)
            self._remove(self.results, fact.ids, unused)

    def _keep_postponed(self, declined: e.DeclineTasks, stimuli: Sequence[s.Stimulus]) -> None:
        """Keep the segments of tasks that wait for room in a queue. Their client repeats them every few seconds."""
        for group in stimuli:
            if isinstance(group, (s.Submit, s.Publish)) and 0 <= declined.first - group.first < len(group.args):
                for name in segments_of(group.args):
                    self.shares.touch(name)

    def _lend(self, pool: DurablePool, sent: e.SendResults) -> None:
        for id, data in zip(sent.ids, sent.results, strict=True):
            if data[:1] == LARGE_VALUE and pool.sessions.get(client_of(id)) != sent.session:
                for name in segments_of([data]):
                    self.lent.add(name)
                    self.shares.touch(name)

    def _add(self, table: dict[int, str], id: int, data: bytes) -> None:
        if data[:1] == LARGE_VALUE:
            for name in segments_of([data]):
                table[id] = name
                self.users[name] += 1

    def _remove(self, table: dict[int, str], ids: Iterable[int], unused: list[str]) -> None:
        for id in ids if table else ():
            if name := table.pop(id, ""):
                self.users[name] -= 1
                if not self.users[name]:
                    del self.users[name]
                    unused.append(name)
