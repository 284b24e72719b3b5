"""A follower's messages: the reason for a wait, and warnings of a missing `update` and of a blocked event loop."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

from plesio.core.refusals import as_note
from plesio.training.followers.messages import Stream, WeightsLabel
from plesio.training.followers.shared import SharedWeights

SAY_S = 5.0  # after waiting this long, a follower prints the reason
BLOCKED_S = 1.0  # a follower warns when its waits have blocked an event loop for this long in total
UNUSED_S = 30.0  # the time between two checks of `warn_if_unused`
BLOCKS = (
    "waiting for a version at {} blocks the event loop, so no other coroutine runs; "
    "write `async for version in follower:`, or `await follower.wait_async()`"
)
UNUSED = (
    "warning: the models still have version {} of {}, although version {} has arrived. They change only when the program "
    "calls the follower's update(); call it regularly. If you need only the first version, close the follower"
)


def say(text: str) -> None:
    """Print a message for the user."""
    print(as_note(text), file=sys.stderr, flush=True)


def pauses(done: Callable[[], object], timeout_s: float | None, reason: Callable[[], str]) -> Iterator[float]:
    """Yield the seconds to sleep, until `done` returns true or the time is over. After SAY_S, print each new reason."""
    began_s, said = time.monotonic(), ""
    while not done() and (waited_s := time.monotonic() - began_s) < (math.inf if timeout_s is None else timeout_s):
        if waited_s > SAY_S and said != (text := reason()):
            say(said := text)
        yield min(0.05, 0.001 + waited_s / 8)


def warn_if_unused(used: threading.Event, shared: SharedWeights, stream: Stream, loaded: WeightsLabel, run: str) -> None:
    """Warn once if a newer version has arrived, but the program has not asked for one. Return when `used` is set."""
    while not used.wait(UNUSED_S):
        with contextlib.suppress(OSError, ValueError):  # the follower is closing, or the program has closed stderr
            if (label := shared.label(stream)) and label.version != loaded.version:
                return say(UNUSED.format(loaded.version.number, run, label.version.number))


class BlockedLoop:
    """Adds up the time for which one follower's waits block an event loop, and warns once."""

    def __init__(self) -> None:
        self._left_s = BLOCKED_S

    def add(self, seconds: float) -> None:
        """Record that the calling thread sleeps for this long."""
        if asyncio._get_running_loop() is not None and (place := _calling_coroutine()):
            self._left_s -= seconds
            if self._left_s < 0:
                self._left_s = math.inf
                say(BLOCKS.format(place))


def _calling_coroutine() -> str:
    """Return the file and line of the innermost coroutine. Return '' in a notebook's cell, or if it belongs to plesio."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        if frame.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
            is_ours = frame.f_globals.get("__name__", "").startswith("plesio.")
            return "" if is_ours else f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return ""
