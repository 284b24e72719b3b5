"""Refuses a task whose code reads the command line, if the submitting program has arguments.

A worker does not get these arguments, so the code would silently use its defaults. They can contain secrets, and the
journal would store them. Like `sys.argv`, the state of this file belongs to the process.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Any

from plesio.errors import UserError
from plesio.pool.worker import modules

READS = (
    "{} reads the command line, but workers do not get the arguments of the submitting program, and would use the "
    'defaults; read them only under `if __name__ == "__main__":`, and pass the values to the function as arguments'
)
# Other libraries read the command line only to log it, or to find options of their own.
PARSERS = frozenset({
    "absl", "argparse", "click", "configargparse", "docopt", "draccus", "fire", "getopt", "hydra", "jsonargparse",
    "omegaconf", "optparse", "simple_parsing", "tap", "transformers", "typer", "tyro",
})  # fmt: skip
PLESIO = (os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep, "plesio.")

task_has_arguments: ContextVar[bool] = ContextVar("task_has_arguments", default=False)  # see CodeOrigin
readers: dict[str, str] = {}  # the user's modules that have read the command line during their import -> 'path, line N'
_is_watching = False
modules.on_unload.append(readers.clear)


def has_arguments() -> bool:
    """Has the user given this program arguments? In a task, answer for the submitting program."""
    if _is_watching:
        return task_has_arguments.get()
    if len(sys.argv) < 2 or sys.argv[0].startswith(PLESIO) or os.path.basename(sys.argv[0]) == "plesio":
        return False
    return not ("ipykernel" in sys.modules and sys.argv[1].startswith(("-f", "--f=")))  # a notebook's connection file


def watch() -> None:
    """From now on, notice when the user's code reads this worker's `sys.argv`."""
    global _is_watching
    _is_watching, sys.argv = True, _WatchedArguments(sys.argv)


def begin_task(has_arguments: bool) -> None:
    """Record whether the program that submitted the next task has command-line arguments.

    If an earlier task or import has replaced `sys.argv`, watch the new list.
    """
    task_has_arguments.set(has_arguments)
    if _is_watching and not isinstance(sys.argv, _WatchedArguments):
        watch()


def find_reader(module: str) -> str:
    """Return where this module or one that it imports has read the command line during the import, or ''."""
    used = modules.with_imports([module])
    return next((place for name, place in tuple(readers.items()) if name in used), "")


class _WatchedArguments(list[str]):
    """`sys.argv` of a worker. Its first item is not an argument."""

    def __getitem__(self, index: Any) -> Any:
        if index not in (0, slice(1), slice(0, 1)):
            self._note_read()
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[str]:
        self._note_read()
        return super().__iter__()

    def __contains__(self, item: object) -> bool:
        self._note_read()
        return super().__contains__(item)

    def __len__(self) -> int:
        self._note_read()
        return super().__len__()

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self.copy(),)  # `multiprocessing` sends it to other processes

    def _note_read(self) -> None:
        if super().__len__() > 1:  # the user's code has added arguments of its own
            return
        frames, own = list(_callers(sys._getframe(2))), modules.loaded_names()
        names = [str(frame.f_globals.get("__name__")) for frame in frames]
        if names[0] not in own and names[0].partition(".")[0] not in PARSERS:
            return
        if any(x.f_globals.get("__name__") == "django.conf" for x in _callers(frames[0], to_module=False)):
            return  # Django's settings often look for "test", and `manage.py` always has arguments
        is_import = frames[-1].f_code.co_name == "<module>" and names[-1] != "__main__"
        if (is_import and names[-1] not in own) or own.isdisjoint(names):
            return
        frame = frames[-1] if is_import else next(x for x, name in zip(frames, names, strict=True) if name in own)
        place = f"{frame.f_code.co_filename}, line {frame.f_lineno},"
        if is_import:
            readers.setdefault(names[-1], place)
        if task_has_arguments.get():
            raise UserError(READS.format(place))


def _callers(frame: FrameType | None, to_module: bool = True) -> Iterator[FrameType]:
    """Yield a frame and its callers. `to_module`: only up to the top level of the nearest module."""
    while frame is not None:
        yield frame
        frame = None if to_module and frame.f_code.co_name == "<module>" else frame.f_back
