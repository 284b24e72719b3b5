"""Let a pool prepare the data of each unit before a learner needs them. A unit is a group of records for one learner.

The prepared data of a unit are its batch. If the learner needs a batch that no slot of the pool has begun, the learner
prepares it. So a busy pool never slows a learner down. It does no harm if the pool prepares a batch twice, or never.
"""

from __future__ import annotations

import contextlib
import hashlib
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from plesio.core.refusals import printable_lines
from plesio.data import stage
from plesio.data.source import Source
from plesio.errors import PlesioError
from plesio.pool.client.functions import name_of
from plesio.pool.core import options
from plesio.pool.worker import context

if TYPE_CHECKING:
    from plesio.pool.client import Client, Future
    from plesio.training import Run, Unit

AHEAD = 8  # how many units the pool prepares ahead
CHECK_S = 0.05  # seconds between two checks whether a slot still works on the batch that a learner needs


def batches(
    run: Run,
    source: Source,
    unit_size: int,
    prepare: Callable[[list[Any], int], Any],
    *,
    client: Client | None = None,
    ahead: int = AHEAD,
    steps: int = 1,
    epochs: int | None = None,
    seed: int = 0,
    priority: int | None = None,
) -> Iterator[tuple[Unit, Any]]:
    """Yield pairs (unit, batch) for this learner. The batch is what prepare(records of the unit, seed of the unit) returns.

    A unit has up to `unit_size` records, and goes to one learner. `steps` and `epochs` mean the same as in `run.units`.
    The records are shuffled in each epoch, in an order that `seed` determines. The seed of a unit is the same
    on every machine and at every attempt.

    `prepare`: a function at the top of a module that the workers can import. If it fails on the pool, a message on stderr
    says so, and this process prepares the batch. If it fails in this process, its exception is raised.
    `client`: the pool that prepares batches (`plesio.connect()`); without it, this process prepares them.
    `ahead`: how many units the pool prepares before this learner needs them.
    `priority`: the priority of the tasks that prepare batches. By default it is the run's priority.
    """
    hosting = context.pool()
    if priority is None:
        priority = hosting.priority if hosting is not None else 0
    feed = Feed(source, prepare, client, ahead, seed, priority)
    try:
        for unit in run.units(len(source), unit_size, steps=steps, epochs=epochs, seed=seed):
            feed.look_ahead([unit, *run.upcoming(ahead)])
            yield unit, feed.batch(unit)
    finally:
        feed.close()


class Feed:
    """The batches that a pool prepares for one learner. Owned by the function `batches`."""

    def __init__(
        self, source: Source, prepare: Callable[[list[Any], int], Any], client: Client | None, ahead: int, seed: int,
        priority: int,
    ) -> None:  # fmt: skip
        self.source, self.prepare, self.client = source, prepare, client
        self.ahead, self.seed, self.priority = ahead, seed, priority
        self.in_flight: dict[tuple[int, int], Future] = {}  # (epoch, index) of a unit -> its task
        self.warned = False

    def look_ahead(self, units: list[Unit]) -> None:
        """Submit tasks for `units`, at most `self.ahead` at a time. Cancel the tasks of units that are not in `units`."""
        if self.client is None:
            return
        wanted = {(unit.epoch, unit.index): unit for unit in units}
        unwanted = [key for key in self.in_flight if key not in wanted]
        self._cancel([self.in_flight.pop(key) for key in unwanted])
        for key, unit in wanted.items():
            if key not in self.in_flight and len(self.in_flight) < self.ahead:
                self.in_flight[key] = self._submit(unit)

    def _submit(self, unit: Unit) -> Future:
        assert self.client is not None
        return self.client.submit(
            stage.FUNCTION, self.source.name, self.source.format, name_of(self.prepare), unit.samples,
            self.seed_of(unit), self.source.stamp, priority=self.priority,
        )  # fmt: skip

    def seed_of(self, unit: Unit) -> int:
        """Return the seed for a unit's preparation, which is the same on every machine."""
        text = f"{self.seed} {unit.epoch} {unit.index}".encode()
        return int.from_bytes(hashlib.blake2b(text, digest_size=4).digest())

    def batch(self, unit: Unit) -> Any:
        """Return the unit's batch. If no slot has begun it, or if its task failed, prepare it in this process."""
        future = self.in_flight.pop((unit.epoch, unit.index), None)
        if future is None or not self._succeeds(future):
            return self.prepare(self.source.__getitems__(unit.samples), self.seed_of(unit))
        return future.result()

    def _succeeds(self, future: Future) -> bool:
        """Wait while a slot works on the task, and return whether it succeeded. If no slot has begun it, cancel it."""
        assert self.client is not None
        while not future.done():
            try:
                future.exception(CHECK_S)
            except TimeoutError:
                if self.client.ask("task", options.name_of(future.id))["state"] != "leased":
                    self._cancel([future])
                    return False
        error = future.exception()
        if error is not None and not self.warned:
            self.warned = True
            reason = printable_lines(str(getattr(error, "message", error)).strip().rpartition("\n")[2])
            print(f"plesio: the pool could not prepare a batch ({reason}), so this learner prepares it", file=sys.stderr)
        return error is None

    def _cancel(self, futures: list[Future]) -> None:
        assert self.client is not None
        if names := [options.name_of(future.id) for future in futures if not future.done()]:
            self.client.cancel(names)

    def close(self) -> None:
        """Cancel all tasks."""
        if self.client is not None:
            with contextlib.suppress(PlesioError):  # If the pool has ended, its tasks have ended, too.
                self._cancel(list(self.in_flight.values()))
