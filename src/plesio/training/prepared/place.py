"""Tells where a script is: before or after its loop over a loader, and in which iteration of the loops around it."""

from __future__ import annotations

import dis
import functools
import inspect
import os
import sys
import traceback
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any
from zlib import crc32

import numpy as np

_PYTHON = (os.path.dirname(os.__file__) + os.sep, "<frozen ")


def _calls() -> Iterator[tuple[CodeType, int]]:
    """Yield the functions that run now, innermost first, each with the offset of its current instruction."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        yield frame.f_code, frame.f_lasti
        frame = frame.f_back


class ScriptPlace:
    """The place in the script at which this object was made: an instruction in each function that ran then."""

    def __init__(self) -> None:
        self._offsets = {id(code): (code, offset) for code, offset in reversed(list(_calls()))}

    def is_ahead(self) -> bool:
        """Return whether the script is before this place again, in the innermost function that both have in common."""
        return next(
            (offset < self._offsets[id(code)][1] for code, offset in _calls() if id(code) in self._offsets), False
        )


def is_library(frame: FrameType) -> bool:
    """Return whether this frame runs code of an installed package, of plesio, or of Python itself."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return "-packages" in frame.f_code.co_filename or package == "plesio" or frame.f_code.co_filename.startswith(_PYTHON)


def is_for_loop() -> bool:
    """Return whether a `for` statement asks for a batch now. A generator's loop does not count, because it may cycle."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in ("plesio", "contextlib", "tqdm"):
            is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR
            return not is_generator and frame.f_code.co_code[frame.f_lasti] == dis.opmap["FOR_ITER"]
    return False


def loop_counters() -> list[tuple[str, int]]:
    """Return (name, value) for the integer variables of the user's `for` loops that run now, innermost first.

    Without such a loop, return the variables `epoch` and `self.epoch`. Without these, too, return the first variables of
    loops with several, as with `enumerate`. A name also says to which loop it belongs.
    """
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe()) if not is_library(frame)]
    single: list[tuple[str, Any]] = []
    several: list[tuple[str, Any]] = []
    for frame in frames:
        for n, (name, body, unpacks) in reversed(list(enumerate(_loops(frame.f_code)))):
            if frame.f_lasti in body:
                (several if unpacks else single).append((f"{frame.f_code.co_name} {n} {name}", variable(frame, name)))
    return _integers(single) or _integers(_epochs(frames)) or _integers(several)


def _epochs(frames: list[FrameType]) -> list[tuple[str, Any]]:
    found = [("epoch", variable(frame, "epoch")) for frame in frames]
    return found + [("self.epoch", getattr(variable(frame, "self"), "__dict__", {}).get("epoch")) for frame in frames]


def _integers(found: list[tuple[str, Any]]) -> list[tuple[str, int]]:
    return [(name, int(value)) for name, value in found if type(value) is int or issubclass(type(value), np.integer)]


def call_path() -> str:
    """Return the lines of the user's code that run now, and the texts in the variables of its `for` loops.

    They tell the phases of a script apart, if these use the same loop.
    """
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe()) if not is_library(frame)]
    values = (variable(frame, name) for frame in frames for name, body, _ in _loops(frame.f_code) if frame.f_lasti in body)
    return f"{crc32(repr([*(x.f_lineno for x in frames), *(x for x in values if type(x) is str)]).encode()):x}"


@functools.cache
def _loops(code: CodeType) -> list[tuple[str, range, bool]]:
    """Return for each `for` loop: its first variable, the offsets of its body, and whether it has several variables."""
    steps, found = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"], []
    for loop, first, second in zip(steps, steps[1:], steps[2:], strict=False):
        store = second if first.opname == "UNPACK_SEQUENCE" else first
        if loop.opname == "FOR_ITER" and store.opname.startswith("STORE_"):
            name = store.argval[0] if isinstance(store.argval, tuple) else store.argval
            found.append((name, range(store.offset, loop.argval), store is second))
    return found


def variable(frame: FrameType, name: str) -> Any:
    """Return the value of a variable in this frame, or None."""
    return frame.f_locals.get(name, frame.f_globals.get(name))
