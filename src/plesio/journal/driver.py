"""Runs a core: code that decides, but does no I/O. The core's facts are journaled before its effects are carried out."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from typing import Any, Protocol

from plesio.core.failure_detector import Heartbeats, StallGuard
from plesio.errors import InternalError
from plesio.journal.journal import Batch, Journal
from plesio.journal.lease import Candidate

MIN_PAUSE_S, MAX_PAUSE_S = 0.005, 0.25  # the shortest and the longest time between two calls of `tick_due`


class CoreState[Durable](Protocol):
    """The state of a core. After a restart, `durable` is restored from the journaled facts; the rest is forgotten."""

    durable: Durable

    def heartbeats(self) -> Iterable[Heartbeats]:
        """Return the heartbeats of all processes that the coordinator watches."""


class CoreDriver[Durable, Stimulus, Fact, Effect]:
    """Runs a core for a coordinator, real or simulated. Owned by the coordinator's event loop.

    If a coordinator is killed before it carries out all effects, the next one derives missing effects from the facts.
    `wake_s`: returns the time at which the core needs its next Tick, or None if it needs none.
    """

    def __init__(
        self,
        handle: Callable[[Any, float, Sequence[Stimulus]], tuple[list[Fact], list[Effect]]],
        wake_s: Callable[[Any, float], float | None],
        state: CoreState[Durable],
        journal: Journal[Fact, Durable],
        now_s: Callable[[], float],
    ) -> None:
        self.state = state
        self.journal = journal
        self._handle = handle
        self._wake_s = wake_s
        self._now_s = now_s
        self._stalls = StallGuard()
        self._tick_s: float | None = None
        self._waits_s: list[float] = []  # when each open `waiting` block began

    async def open(self, unix_s: float, candidate: Candidate | None = None, history: bool = True) -> list[Batch[Fact]]:
        """Become the journal's leader and load the durable state. Return the batches of facts after the last snapshot.

        With a shared store, this waits as `candidate` while another coordinator leads. It then reads the batches
        a second time, unless `history` is false.
        """
        if self.journal.store.shared:
            candidate = candidate or Candidate(f"{socket.gethostname()}, pid {os.getpid()}")
            self.state.durable = await self.journal.take_over(candidate)
            return await self.journal.since((await self.journal.store.head()).snapshot_seq) if history else []
        self.state.durable, batches = await self.journal.open(f"pid-{os.getpid()}", unix_s)
        return batches

    async def handle(self, stimuli: Sequence[Stimulus], unix_s: float) -> tuple[list[Fact], list[Effect]]:
        """Pass the stimuli to the core, and commit its facts as one transaction. Return the facts and the effects.

        The caller then carries out the effects. If `handle` raises, the process must end, because its state contains facts
        that the journal lacks.
        """
        await self.confirm_lead()
        facts, effects = self._handle(self.state, self.check_stall(), stimuli)
        if facts:
            with self.waiting():
                await self.journal.commit(unix_s, facts)
        return facts, effects

    async def confirm_lead(self) -> None:
        """Wait until the lease is confirmed. Raises Fenced, because a displaced leader must not answer from its state."""
        if self.journal.lease is not None:
            with self.waiting():
                await self.journal.lease.confirm()

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Measure a wait for the store. The core gets no heartbeats meanwhile, so it must not blame the peers for it."""
        self._waits_s.append(began_s := self._now_s())
        try:
            yield
        finally:
            self._waits_s.remove(began_s)

    def waited_s(self) -> float:
        """Return for how long the coordinator has been waiting for the store; 0 if it does not wait."""
        return self._now_s() - min(self._waits_s) if self._waits_s else 0.0

    def check_stall(self) -> float:
        """Return the current time. After a stall of this process, also postpone its peers' heartbeat deadlines."""
        now_s = self._now_s()
        self._stalls.check(now_s, self.state.heartbeats())
        return now_s

    def pause_s(self) -> float:
        """Store the time of the core's next Tick. Return how many seconds the coordinator may sleep before `tick_due`."""
        now_s = self._now_s()
        self._tick_s = self._wake_s(self.state, now_s)
        return MAX_PAUSE_S if self._tick_s is None else min(MAX_PAUSE_S, max(MIN_PAUSE_S, self._tick_s - now_s))

    def tick_due(self) -> bool:
        """Return whether the core needs a Tick now."""
        now_s = self._now_s() if self._waits_s else self.check_stall()
        if self._waits_s and now_s - self._waits_s[0] > MAX_PAUSE_S:
            return False
        return self._tick_s is not None and now_s >= self._tick_s


async def run_until(stopping: asyncio.Event, *loops: Coroutine[Any, Any, None]) -> None:
    """Run endless coroutines until `stopping` is set. If one of them raises, stop all and raise its exception."""
    tasks = [asyncio.create_task(work) for work in (stopping.wait(), *loops)]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
    for task in done:
        task.result()


def run_inline[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never waits, such as a call of a store on this machine, and return its result."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    raise InternalError("simulations need a store that answers without waiting; use MemoryStore or SqliteStore")
