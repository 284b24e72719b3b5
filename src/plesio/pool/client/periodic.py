"""Periodic tasks: a thread of the client submits them."""

from __future__ import annotations

import atexit
import functools
import math
import sys
import threading
import time
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

from plesio.errors import LeaseLost, PlesioError, TaskFailed, UserError
from plesio.pool.client import forks, notices
from plesio.pool.client.arguments import check_keywords, refuse_key, seconds_of, with_references
from plesio.pool.client.functions import name_of, recipe_of
from plesio.pool.client.future import Future
from plesio.pool.client.locks import held_here
from plesio.pool.core.options import RECIPE_OPTIONS
from plesio.pool.core.submissions import find_recipe_problem
from plesio.pool.exceptions import reported
from plesio.pool.worker.functions import call_problem, find_in
from plesio.values import Ref, encode_call

CLOCK_S = 1.0  # the thread reads the clock at least this often, because the clock may be set
SET_BACK_S = 60.0  # a schedule follows a clock that is set back by more than this; otherwise it waits
LOCKS_S = 5.0  # a schedule checks this often whether its program still holds the locks under which it began
SLOW_S = 30.0  # the client tells the user if a task that is older than this causes a start to be skipped
OPTIONS = (*RECIPE_OPTIONS, "key", "delay_s", "block", "on_durable", "kwargs")  # those of Client.submit


def timetable(every_s: float | None, cron: str | None) -> tuple[Callable[[], float], Callable[[float], float]]:
    """Return a clock, and a function that maps a time on this clock to the next start time. Raises UserError."""
    if cron is None and every_s is not None and 0 < (period_s := seconds_of(every_s, "every_s")) < math.inf:
        if held_here():  # the lock's next holder must keep the rhythm; otherwise frequent restarts would prevent all starts
            return time.time, lambda now_s: now_s + period_s - now_s % period_s
        first_s = time.monotonic()
        return time.monotonic, lambda now_s: now_s + period_s - (now_s - first_s) % period_s
    if not isinstance(cron, str) or every_s is not None:
        raise UserError("a schedule needs either every_s, which is a positive number of seconds, or cron, which is a text")
    from cronsim import CronSim, CronSimError

    def next_s(now_s: float) -> float:
        """An hour repeats at the end of summer time. As in cron, only a schedule with `*` as its hour runs in both."""
        found: list[float] = []
        near_change = time.localtime(now_s - 3600).tm_gmtoff != time.localtime(now_s + 3600).tm_gmtoff
        for start in CronSim(cron, datetime.fromtimestamp(now_s) - timedelta(hours=near_change)):
            first_s, repeated_s = start.timestamp(), start.replace(fold=1).timestamp()
            if first_s < repeated_s > now_s and cron.split()[-4].startswith("*"):
                found.append(repeated_s)
            if first_s > now_s:
                return min([first_s, *found])
        raise StopIteration

    try:
        next_s(time.time())
    except (CronSimError, StopIteration) as error:
        raise UserError(
            f"cron={cron!r} is not valid ({error}); write minute, hour, day, month and weekday, such as '30 6 * * MON'"
        ) from None
    return time.time, next_s


def check_call(submit: Callable[..., Future], fn: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Future | None:
    """Raise UserError if `submit` would fail with these arguments, or if they do not fit the function.

    If this program has not imported the function, a worker checks it. Return the Future of that check.
    """
    refuse_key("schedule", options)
    keywords = {name: value for name, value in options.items() if name not in OPTIONS} | (options.get("kwargs") or {})
    while isinstance(fn, functools.partial):
        args, keywords, fn = (*fn.args, *args), fn.keywords | keywords, fn.func
    given = {name: options[name] for name in RECIPE_OPTIONS if options.get(name) is not None}
    recipe = recipe_of(fn, given)
    if problem := find_recipe_problem(recipe, seconds_of(options.get("delay_s") or 0)):
        raise UserError(problem)
    encode_call(*with_references((args, keywords), lambda future: Ref(future.id)))
    if isinstance(fn, str):
        module, _, path = fn.rpartition(":")
        if module not in sys.modules:
            where = {name: given[name] for name in ("queue", "requires") if name in given}
            return submit(call_problem, fn, len(args), list(keywords), **where)
        fn = find_in(sys.modules[module], path)
    else:
        check_keywords(fn, len(args), keywords, given)
    if problem := call_problem(fn, len(args), list(keywords)):
        raise UserError(problem)
    return None


class PeriodicTask:
    """A function that runs again and again. `Client.schedule` makes it. `latest`: the newest task's Future, or None."""

    def __init__(
        self, fn: Any, submit: Callable[[], Future], clock: Callable[[], float], next_s: Callable[[float], float]
    ) -> None:
        self.latest: Future | None = None
        self._submit, self._clock, self._next_s = submit, clock, next_s
        self._name = name_of(fn.func if isinstance(fn, functools.partial) else fn)
        self._check: Future | None = None
        self._awaited = False
        self._locks = held_here()
        self._lost: LeaseLost | None = None
        self._slow_s = math.inf  # from this time on, a skipped start is reported
        self._stopped = threading.Event()
        self.thread = threading.Thread(target=self._run, name="plesio-schedule", daemon=True)

    def start(self, check: Future | None) -> None:
        # Starts the thread. `check`: what `check_call` has returned.
        if check is not None:
            self._check, check.submitted_by = check, None  # the client's end must not wait for the check
            check.add_done_callback(self._print_problem)
        atexit.register(self.end_with_client)
        self.thread.start()

    def _print_problem(self, check: Future) -> None:
        if check.exception() is None and check.result():
            notices.say(f"the periodic task {self._name} will fail: {check.result()}")

    def end_with_client(self) -> None:
        # Stops the schedule, and tells the user if the program has probably forgotten `wait`.
        forgotten = self.latest is None and not (self._awaited or self._stopped.is_set())
        if forgotten and self.thread.is_alive() and not forks.program_has_failed():
            notices.say(
                f"the periodic task {self._name} never ran, because its schedule ends with its client; "
                "to keep the program alive, write client.schedule(...).wait()"
            )
        self.stop()

    def stop(self) -> None:
        """Submit no more tasks. A task that was already submitted still runs."""
        self._stopped.set()
        atexit.unregister(self.end_with_client)
        if self._check is not None:
            self._check.cancel()

    def wait(self) -> None:
        """Wait until the schedule has stopped. This keeps a program alive that has nothing else to do.

        Raises LeaseLost if the schedule began under a lock, and has stopped because the program has lost that lock.
        """
        self._awaited = True
        self.thread.join()
        if self._lost is not None:
            raise self._lost

    def _run(self) -> None:
        due_s, check_s = self._next_s(now_s := self._clock()), time.monotonic() + LOCKS_S
        while not self._stopped.wait(min(CLOCK_S, due_s - self._clock())):
            before_s, now_s = now_s, self._clock()
            if before_s - now_s > SET_BACK_S:
                due_s = self._next_s(now_s)
                notices.say(f"the clock was set back, so the periodic task {self._name} may repeat some of its starts")
            is_due = now_s >= due_s
            if is_due or time.monotonic() >= check_s:
                self._check_locks()
                check_s = time.monotonic() + LOCKS_S
            if is_due and not self._stopped.is_set():
                self._start_task()
                due_s = self._next_s(self._clock())

    def _check_locks(self) -> None:
        """Stop if a lock is lost, because its next holder probably has the same schedule. A release does not count."""
        for held in (x for x in self._locks if not x.released):
            try:
                held.check()
            except PlesioError as error:  # after any other error, `submit` fails, too
                if isinstance(error, LeaseLost) and not (held.released or self._stopped.is_set()):
                    self._lost = LeaseLost(f"the schedule of {self._name} has stopped, because it has lost {held!r}")
                    notices.say(str(self._lost))
                    self.stop()

    def _start_task(self) -> None:
        if self.latest is None or self.latest.done():
            try:
                self.latest, self._slow_s = self._submit(), time.monotonic() + SLOW_S
            except PlesioError as error:
                if not self._stopped.is_set():
                    notices.say(f"a periodic task was not submitted: {error}")
            else:
                self.latest.add_done_callback(_print_failure)
        elif time.monotonic() >= self._slow_s:
            self._slow_s = math.inf
            notices.say(
                f"the periodic task {self._name} is skipped until task {self.latest.name} has ended; "
                "if this task hangs, cancel it, and give the schedule a timeout_s"
            )


def _print_failure(future: Future) -> None:
    error = future.exception()
    if isinstance(error, TaskFailed) and not future.cancelled():
        notices.say(f"periodic task {future.name} failed ({reported(error).kind}): {reported(error).message}")
