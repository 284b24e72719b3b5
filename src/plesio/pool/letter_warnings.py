"""Warnings about dead letters, which `plesio up` prints because the programs that submitted the tasks may have ended."""

from __future__ import annotations

import math
from collections.abc import Iterator

from plesio.core.refusals import printable_lines
from plesio.pool.core.retention import DISPLACED, FREED
from plesio.pool.core.transaction import VolatilePool

AGAIN_S = 600.0  # the least time between two equal warnings
MAX_WARNINGS = 20  # for different functions within AGAIN_S
UNIMPORTABLE = (
    "a task of {} has failed, because no worker can import it; perhaps its name is wrong, its code was edited, or its "
    "module raises an error. "
    "`plesio tasks dead` shows the reason, and `plesio tasks retry` runs the task with the present code"
)


class LetterWarnings:
    """Remembers which warnings a coordinator has printed. Owned by its event loop."""

    def __init__(self) -> None:
        self._told_of_displaced = False
        self._freed_s = -math.inf  # when the warning FREED was last due
        self._warned_s: dict[str, float] = {}  # by function

    def take(self, volatile: VolatilePool) -> Iterator[str]:
        """Yield the warnings that are due, and clear their flags in `volatile`."""
        if volatile.displaced_letters and not self._told_of_displaced:
            self._told_of_displaced = True
            yield DISPLACED
        has_freed, volatile.freed_inputs = volatile.freed_inputs, False
        if has_freed and volatile.ticked_s - self._freed_s >= AGAIN_S:
            self._freed_s = volatile.ticked_s
            yield FREED
        fn, volatile.unimportable = volatile.unimportable, ""
        if not fn or fn.startswith("plesio."):  # a map or a run reports the failures of plesio's own tasks
            return
        self._warned_s = {name: at_s for name, at_s in self._warned_s.items() if volatile.ticked_s - at_s < AGAIN_S}
        if fn not in self._warned_s and len(self._warned_s) < MAX_WARNINGS:
            self._warned_s[fn] = volatile.ticked_s
            yield UNIMPORTABLE.format(printable_lines(fn[:200]).replace("\n", " "))
