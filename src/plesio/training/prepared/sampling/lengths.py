"""Tells from a script's code why it asks for a loader's length: to plan its training, or to average over all samples.

A loop that trains gets a part of the batches, but a loop that only reads gets all. Scripts often ask before the loop.
"""

from __future__ import annotations

import dis
import functools
import itertools
import re
import sys
from collections.abc import Iterable
from types import CodeType, FrameType

import torch

from plesio.processes import logs
from plesio.training.prepared.place import is_library, variable
from plesio.training.protocol import WRONG_MEAN

TWO_ITERATORS = (
    "the script takes batches from two iterators of one loader, as in `zip(loader, loader)`. Learners share only the first "
    "iterator. The second one can give all of them the same batches, and never reach the rest of the data. If the script "
    "trains with both, make a second DataLoader, and pass it to `run.prepare`, too"
)
REORDERED = (
    "a loop has read a prepared DataLoader without training. plesio had expected it to train, so the loop got all samples, "
    "but not in the DataLoader's order. If that order matters, put `with torch.no_grad():` around the whole loop"
)
SHORT_LENGTH = (
    "the script has got one learner's share as the length of a prepared DataLoader or of its data set. Then a loop has read "
    f"all samples without training. {WRONG_MEAN}, it is too high; ask for the length after the loop, "
    "or evaluate on a DataLoader that run.prepare(...) has not got"
)
WHOLE_SIZE = (
    "before the training, `len(loader.dataset)` of a further DataLoader was the size of all its data, because it looked "
    f"like held-out data. But each learner trains only on a share of it. {WRONG_MEAN}, it is too low; ask for the length "
    "after the loop. Compute a schedule from `len(loader)`"
)
# Names in a function that trains, or prepares that.
PLANS = re.compile(r"backward|^step$|optim|sched|LR|^_?train(?!$|ing$)|_train$|^fit$")
NO_GRADIENTS = frozenset({"no_grad", "inference_mode"})
VARIABLES = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME")
LOOP_ENDS = ("JUMP", "END_FOR", "POP_ITER")
COMPREHENSION_ENDS = ("LIST_APPEND", "MAP_ADD", "SET_ADD", "LIST_EXTEND", "DICT_UPDATE", "SET_UPDATE")


class ReadingWarnings:
    """Warns once of each way in which a wrong guess about a loop may have misled the script. Owned by its loader."""

    def __init__(self) -> None:
        self.gave_share = False  # whether the script has got a share as the length, perhaps in order to evaluate
        self.gave_whole = False  # whether it has got the size of all data, because the loader looked held out
        self._told: set[str] = set()

    def after_training(self) -> None:
        self.gave_share = False
        if self.gave_whole:
            self.warn_once(WHOLE_SIZE)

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


def evaluated(frame: FrameType, in_training_mode: bool) -> list[object]:
    """Return the values of the variables over which this function loops only to evaluate; [] if it has no such loop."""
    return [variable(frame, name) for name in _evaluated(frame.f_code, torch.is_grad_enabled(), in_training_mode)]


@functools.lru_cache(maxsize=256)
def _evaluated(code: CodeType, has_gradients: bool, in_training_mode: bool) -> tuple[str, ...]:
    if code.co_name == "<module>" or any(map(PLANS.search, code.co_names)):
        return ()
    steps, found = [x for x in dis.get_instructions(code) if x.opname != "EXTENDED_ARG"], list[str]()
    for at, (head, loop) in enumerate(itertools.pairwise(steps)):
        if loop.opname != "FOR_ITER":
            continue
        if "train" in (before := _names(steps[:at])):
            break
        is_inside = not (in_training_mode or NO_GRADIENTS.isdisjoint(code.co_names))
        if not has_gradients or before & NO_GRADIENTS or is_inside:
            found += _header(steps[:at], head)
    return tuple(found)


def evaluated_next(frame: FrameType) -> list[object]:
    """Return the values of the variables over which the frame's next loop runs, if that loop only evaluates."""
    return [variable(frame, name) for name in _evaluated_next(frame.f_code, frame.f_lasti)]


@functools.lru_cache(maxsize=256)
def _evaluated_next(code: CodeType, offset: int) -> tuple[str, ...]:
    steps = [x for x in dis.get_instructions(code) if x.offset > offset and x.opname != "EXTENDED_ARG"]
    for at, (head, loop) in enumerate(itertools.pairwise(steps)):
        if loop.opname == "FOR_ITER" and steps[at + 2].opname != "TO_BOOL":  # Python inlines `all` and `any` as loops
            names = _names(x for x in steps if x.offset < loop.argval)  # up to the loop's end
            evaluates = names & NO_GRADIENTS and "train" not in names and not any(map(PLANS.search, names))
            last = [x.opname for x in steps if x.offset < loop.argval and not x.opname.startswith(LOOP_ENDS)][-1]
            if evaluates or last not in COMPREHENSION_ENDS:
                return _header(steps[:at], head) if evaluates else ()
    return ()


def _names(steps: Iterable[dis.Instruction]) -> set[str]:
    """Return the global names and the attributes that these instructions read."""
    return {x.argval for x in steps if x.opcode in dis.hasname and x.opname.startswith("LOAD_")}


def _header(before: list[dis.Instruction], head: dis.Instruction) -> tuple[str, ...]:
    """Return the variables in the header of a `for` statement. `head`: its last instruction, which follows `before`."""
    found = (x for x in before if _line(x) >= _line(head) and x.opname.startswith(VARIABLES))
    # One instruction can load two variables.
    return tuple(name for x in found for name in ([x.argval] if isinstance(x.argval, str) else x.argval))


def _line(step: dis.Instruction) -> int:
    return (step.positions and step.positions.lineno) or 0


def may_keep(frame: FrameType) -> bool:
    """Return whether the frame is a script's, and may store the value that it reads now, or divide by it."""
    return not (is_library(frame) or _is_only_shown(frame.f_code, frame.f_lasti))


@functools.lru_cache(maxsize=256)
def _is_only_shown(code: CodeType, offset: int) -> bool:
    """Return whether the statement at `offset` neither stores nor divides, as in `print(len(loader))`."""
    for step in (x for x in dis.get_instructions(code) if x.offset > offset):
        is_division = step.opname == "BINARY_OP" and step.argrepr.startswith("/")
        if is_division or step.opname.startswith(("POP_TOP", "STORE_", "RETURN_", "FOR_ITER", "COPY")):  # COPY: `x or 1`
            return step.opname == "POP_TOP"
    return False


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
        elif above or step.opname != "CALL":  # such a call is `len` or `float`
            return False
    return False
