"""Tells from a script's code why it asks for a loader's length: to plan its training, or to average over all samples.

A loop that trains gets a part of the batches, but a loop that only reads gets all. Scripts often ask before the loop.
"""

from __future__ import annotations

import dis
import functools
import re
import sys
from types import CodeType, FrameType

from plesio.processes import logs
from plesio.training.prepared.place import variable

REORDERED = (
    "a loop has read a prepared DataLoader without training. plesio had expected it to train, so the loop got all samples, "
    "but not in the DataLoader's order. If that order matters, put `with torch.no_grad():` around the whole loop"
)
SHORT_LENGTH = (
    "the script has got one learner's share as the length of a prepared DataLoader or of its data set. Then a loop has read "
    "all samples without training. If a mean divides by that length, it is too high; ask for the length after the loop, "
    "or evaluate on a DataLoader that run.prepare(...) has not got"
)
PLANS = re.compile(r"backward|^step$|optim|sched|LR|^train.|^fit$")  # names in a function that trains, or prepares that
EVALUATES = frozenset({"eval", "no_grad", "inference_mode"})


class ReadingWarnings:
    """Warns once of each way in which a loop that only reads may have been misled. Owned by its loader."""

    def __init__(self) -> None:
        self.gave_share = False  # whether the script has got a share as the length, perhaps in order to evaluate
        self._told: set[str] = set()

    def after_reading(self) -> None:
        if self.gave_share:
            self.warn_once(SHORT_LENGTH)

    def warn_once(self, text: str) -> None:
        if text not in self._told:
            self._told.add(text)
            logs.warn(text)


def asking_frame() -> FrameType:
    """Return the innermost frame outside of plesio and tqdm."""
    frame = sys._getframe(1)
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] in ("plesio", "contextlib", "tqdm"):
        frame = frame.f_back
    return frame


def trains(code: CodeType) -> bool:
    """Return whether this is a function that calls `backward`."""
    return code.co_name != "<module>" and "backward" in code.co_names


@functools.lru_cache(maxsize=256)
def evaluates(code: CodeType, has_gradients: bool) -> bool:
    """Return whether this is a function with a loop that evaluates, and with no sign of training."""
    if code.co_name == "<module>" or any(map(PLANS.search, code.co_names)):
        return False
    steps = list(dis.get_instructions(code))
    if any(x.opname == "LOAD_GLOBAL" and x.argval == "train" for x in steps):
        return False
    return any(x.opname == "FOR_ITER" for x in steps) and not (has_gradients and EVALUATES.isdisjoint(code.co_names))


def arguments(frame: FrameType) -> list[object]:
    """Return the present values of a function's parameters."""
    code = frame.f_code
    return [variable(frame, name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]


@functools.lru_cache(maxsize=256)
def divides(code: CodeType, offset: int) -> bool:
    """Return whether the value of the instruction at `offset` becomes a divisor, as in `total / (len(loader) * size)`."""
    above = 0  # how many values lie above it on the stack
    for step in (x for x in dis.get_instructions(code) if x.offset > offset):
        if step.opname == "BINARY_OP":
            if above < 2 and step.argrepr.startswith("/"):
                return above == 0
            above = max(0, above - 1)
        elif step.opname.startswith("LOAD_"):
            above += dis.stack_effect(step.opcode, step.arg)
        elif above or step.opname not in ("PRECALL", "CALL"):  # such a call is `len` or `float`
            return False
    return False
