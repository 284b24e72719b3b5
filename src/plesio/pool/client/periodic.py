"""Periodic tasks: a thread of the client submits them."""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable
from datetime import datetime

from plesio.errors import PlesioError, TaskFailed, UserError
from plesio.pool.client.future import Future

CLOCK_S = 1.0  # the thread reads the clock at least this often, because the clock may be set


def timetable(every_s: float | None, cron: str | None) -> tuple[Callable[[], float], Callable[[float], float]]:
    """Return a clock, and a function that maps a time on this clock to the next start time. Raises UserError."""
    if cron is None and every_s is not None and 0 < every_s < math.inf:
        first_s = time.monotonic()
        return time.monotonic, lambda now_s: now_s + every_s - (now_s - first_s) % every_s
    if cron is None or every_s is not None:
        raise UserError("a schedule needs either every_s, which is a positive number of seconds, or cron")
    from cronsim import CronSim, CronSimError

    def next_s(now_s: float) -> float:
        starts = (start.timestamp() for start in CronSim(cron, datetime.fromtimestamp(now_s)))
        return next(start_s for start_s in starts if start_s > now_s)  # an hour repeats at the end of summer time

    try:
        next_s(time.time())
    except (CronSimError, StopIteration) as error:
        raise UserError(
            f"cron={cron!r} is not valid ({error}); write minute, hour, day, month and weekday, such as '30 6 * * MON'"
        ) from None
    return time.time, next_s


class PeriodicTask:
    """A function that runs again and again. `Client.schedule` makes it. `latest`: the newest task's Future, or None."""

    def __init__(
        self, submit: Callable[[], Future], clock: Callable[[], float], next_s: Callable[[float], float]
    ) -> None:
        self.latest: Future | None = None
        self._submit, self._clock, self._next_s = submit, clock, next_s
        self._stopped = threading.Event()
        self.thread = threading.Thread(target=self._run, name="plesio-schedule", daemon=True)

    def stop(self) -> None:
        """Submit no more tasks. A task that was already submitted still runs."""
        self._stopped.set()

    def wait(self) -> None:
        """Wait until the schedule has stopped. This keeps a program alive that has nothing else to do."""
        self.thread.join()

    def _run(self) -> None:
        due_s = self._next_s(self._clock())
        while not self._stopped.wait(min(CLOCK_S, due_s - self._clock())):
            if self._clock() < due_s:
                continue
            if self.latest is None or self.latest.done():
                try:
                    self.latest = self._submit()
                except PlesioError as error:
                    if not self._stopped.is_set():
                        print(f"plesio: a periodic task was not submitted: {error}", file=sys.stderr)
                else:
                    self.latest.add_done_callback(_print_failure)
            due_s = self._next_s(self._clock())


def _print_failure(future: Future) -> None:
    error = future.exception()
    if isinstance(error, TaskFailed) and not future.cancelled():
        print(f"plesio: periodic task {future.name} failed ({error.kind}): {error.message}", file=sys.stderr)
