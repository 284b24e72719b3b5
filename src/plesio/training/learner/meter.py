"""A learner's counters for its metrics: steps, tokens, time in the user's code, and time waiting in plesio."""

from __future__ import annotations

import os
import re
import sys
import threading
import time
import traceback
from collections.abc import Mapping
from typing import Any

import msgspec

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.core import hangs
from plesio.training.protocol import NAME_LENGTH, STACK_LENGTH, VALUES

COPY_S = 1.0  # seconds between two copies of a value from a GPU, because each copy waits for the GPU


def named_values(numbers: object, keywords: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a `log` call as a new dict. `numbers`: its positional argument, if it had one."""
    if not isinstance(numbers, Mapping | None):
        raise UserError(f"log(...) got a {type(numbers).__name__}; name each number, as in log(loss=loss), or pass a dict")
    return {str(name): value for name, value in (numbers or {}).items()} | keywords


def to_number(name: str, value: Any) -> float:
    """Return a logged value as a float. Raises UserError if that is impossible."""
    try:
        return float(value.detach() if hasattr(value, "detach") else value)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UserError(f"log({name}=...) needs a number, but got a {type(value).__name__}: {error}") from error


class LoggedValues:
    """The newest values that the script has logged. Owned by the main thread; other threads may copy `newest`."""

    def __init__(self) -> None:
        self.newest: dict[str, float] = {}
        self._copied_s: dict[str, float] = {}
        self._warned = False
        self._pid = os.getpid()

    def warn_if_forked(self) -> None:
        """Warn once in a forked process, because only the learner's own process sends values to the run."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            logs.warn(
                "run.log(...) was called in a forked process, such as a DataLoader's worker, so its values are lost; "
                "return them with the batch, and log them in the training loop"
            )

    def add(self, name: str, value: Any) -> None:
        """Keep a value: a number, or a tensor with one element. Drop the oldest name if there are more than VALUES."""
        name = re.sub(r"[^\w ./-]", "_", name)[:NAME_LENGTH] or "_"
        device = getattr(value, "device", None)
        if getattr(device, "type", "cpu") != "cpu":
            if time.monotonic() - self._copied_s.get(name, 0.0) < COPY_S:
                return
            self._copied_s[name] = time.monotonic()
        values = {**self.newest, name: to_number(name, value)}
        if len(values) > VALUES:
            del values[next(iter(values))]
            if not self._warned:
                text = f"the script or its trainer has logged more than {VALUES} names; plesio shows the newest"
                print(f"plesio: {text}", file=sys.stderr)
            self._warned = True
        self.newest = values


class ScriptPauses:
    """Measures for how long the script does not call plesio. Owned by the script's thread; other threads may read it."""

    def __init__(self) -> None:
        self.longest_s = 0.0  # the length of the longest pause that has ended
        self._began_s: float | None = None  # None: the script waits in plesio
        self._thread = threading.get_ident()

    def end(self) -> None:
        self.longest_s, self._began_s = max(self.longest_s, self.current_s()), None

    def begin(self) -> None:
        """End the current pause, and begin the next one."""
        self.end()
        self._began_s, self._thread = time.monotonic(), threading.get_ident()

    def current_s(self) -> float:
        began_s = self._began_s
        return 0.0 if began_s is None else time.monotonic() - began_s

    def is_overdue(self) -> bool:
        return self.current_s() >= hangs.deadline_s(self.longest_s)

    def stack(self) -> str:
        """Return the script's stack trace if the script pauses for too long; otherwise ''."""
        if not self.is_overdue() or (frame := sys._current_frames().get(self._thread)) is None:
            return ""
        frames = traceback.extract_stack(frame)
        script = max((i + 1 for i, one in enumerate(frames) if one.name in ("_run_as_main", "_run_code")), default=0)
        lines = "".join(traceback.format_list(frames[script:])).rstrip()
        return f"process {os.getpid()} is here:\n{lines[100 - STACK_LENGTH :]}"


class Meter(msgspec.Struct):
    """Counters of one learner. The connection's thread reads them without a lock."""

    tokens: int = 0
    steps: int = 0
    busy_s: float = 0.0  # seconds that the main thread spent in the user's code
    wait_s: float = 0.0  # seconds that the main thread spent in plesio
    loss: float = float("nan")
    phase: str = "joining"
    backwards: int = 0  # how often gradients were computed since the last step
    epoch: int = 0  # the pass over a prepared loader, counted from 1; 0: there is none
    step_s: float = 0.0  # seconds of one step in the user's code, as a moving average
    push_s: float = 0.0  # the shortest time for which a push of a delta has interrupted the user's loop; 0: unknown
    tokens_per_s: float = 0.0
    logged: LoggedValues = msgspec.field(default_factory=LoggedValues)
    pauses: ScriptPauses = msgspec.field(default_factory=ScriptPauses)
    left_s: float = msgspec.field(default_factory=time.monotonic)  # the time of the last `enter` or `leave`

    @property
    def exchange_steps(self) -> float:
        """How long an exchange interrupts the user's loop, in steps. Applying a version takes twice as long as a push."""
        return 3 * self.push_s / self.step_s if self.step_s else 0.0

    def pause(self) -> tuple[float, float]:
        """Return (current pause, longest pause) for a heartbeat. The first step gets more time, as it may compile code."""
        return self.pauses.current_s(), max(self.pauses.longest_s, 0.0 if self.steps else hangs.SHORTEST_S)

    def enter(self) -> float:
        """Record that the user's code has called plesio. Returns the seconds since the last `enter` or `leave`."""
        now_s = time.monotonic()
        spent_s = now_s - self.left_s
        self.busy_s += spent_s
        self.pauses.begin()
        self.left_s = now_s
        return spent_s

    def leave(self) -> None:
        """Record that plesio returns to the user's code."""
        now_s = time.monotonic()
        self.wait_s += now_s - self.left_s
        self.left_s = now_s

    def step(self, tokens: int, loss: float | None, spent_s: float) -> None:
        """Count one optimizer step. `spent_s`: how many seconds the user's code took for it."""
        self.tokens += tokens
        self.steps += 1
        self.backwards = 0
        if loss is not None:
            self.loss = loss
        self.step_s = spent_s if self.steps == 1 else self.step_s + 0.1 * (spent_s - self.step_s)
        whole_s = self.busy_s + self.wait_s
        self.tokens_per_s = self.tokens / whole_s if whole_s else 0.0
