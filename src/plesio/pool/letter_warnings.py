"""Warnings about dead letters, which `plesio up` prints because the programs that submitted the tasks may have ended."""

from __future__ import annotations

import math
from collections.abc import Iterator

from plesio.core.refusals import printable_lines
from plesio.pool.core.retention import DISPLACED
from plesio.pool.core.transaction import VolatilePool

AGAIN_S = 600.0  # the least time between two warnings of functions that cannot be imported
UNIMPORTABLE = (
    "a task of {} has failed, because no worker can import it; perhaps its name is wrong, or its code was edited. "
    "`plesio tasks dead` shows the reason, and `plesio tasks retry` runs the task with the present code"
)


class LetterWarnings:
    """Remembers which warnings a coordinator has printed. Owned by its event loop."""

    def __init__(self) -> None:
        self._told_of_displaced = False
        self._unimportable_s = -math.inf

    def take(self, volatile: VolatilePool) -> Iterator[str]:
        """Yield the warnings that are due, and clear `volatile.unimportable`."""
        if volatile.displaced_letters and not self._told_of_displaced:
            self._told_of_displaced = True
            yield DISPLACED
        fn, volatile.unimportable = volatile.unimportable, ""
        # a map or a run reports the failures of plesio's own tasks
        if fn and not fn.startswith("plesio.") and volatile.ticked_s - self._unimportable_s >= AGAIN_S:
            self._unimportable_s = volatile.ticked_s
            yield UNIMPORTABLE.format(printable_lines(fn[:200]).replace("\n", " "))
