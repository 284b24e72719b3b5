"""Warnings about tasks, and about lost or stuck workers. `plesio up` prints them, because no client may be there."""

from __future__ import annotations

import math
from collections.abc import Iterator

from plesio.core.refusals import printable, printable_lines
from plesio.pool.core.hangs import SAY_S, explain_stuck
from plesio.pool.core.retention import DISPLACED, FREED
from plesio.pool.core.transaction import PoolState, VolatilePool

AGAIN_S = 600.0  # the least time between two equal warnings
MAX_WARNINGS = 20  # of one kind within AGAIN_S
LOST = "the worker {} has ended or does not answer, so its tasks go back to the queue; see `plesio tasks workers`"
UNIMPORTABLE = (
    "a task of {} has failed, because no worker can import it; perhaps its name is wrong, its code was edited, or its "
    "module raises an error. "
    "`plesio tasks dead` shows the reason, and `plesio tasks retry` runs the task with the present code"
)


class HostWarnings:
    """Remembers which warnings a coordinator has printed. Owned by its event loop."""

    def __init__(self) -> None:
        self._told_of_displaced = False
        self._freed_s = -math.inf  # when the warning FREED was last due
        self._look_s = -math.inf  # when `of_stuck_slots` looks at the slots next
        self._warned_s: dict[str, dict[str, float]] = {}  # by warning, then by the name of the function or worker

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
        if fn and not fn.startswith("plesio."):  # a map or a run reports the failures of plesio's own tasks
            yield from self._unless_repeated(UNIMPORTABLE, fn, volatile.ticked_s)
        while volatile.lost_nodes:
            yield from self._unless_repeated(LOST, volatile.lost_nodes.pop(), volatile.ticked_s)
        while volatile.for_host:
            yield from self._unless_repeated("{}", volatile.for_host.popleft(), volatile.ticked_s, 1000)

    def of_stuck_slots(self, state: PoolState) -> Iterator[str]:
        """Yield a warning if tasks wait for slots that seem stuck."""
        if state.volatile.ticked_s >= self._look_s:
            found = next(explain_stuck(state), None)
            self._look_s = state.volatile.ticked_s + (AGAIN_S if found else SAY_S)
            if found:
                yield printable(f"tasks wait, because {found[1]}", 1000)

    def _unless_repeated(self, warning: str, name: str, now_s: float, length: int = 200) -> Iterator[str]:
        recent = {x: at_s for x, at_s in self._warned_s.get(warning, {}).items() if now_s - at_s < AGAIN_S}
        self._warned_s[warning] = recent
        if name not in recent and len(recent) < MAX_WARNINGS:
            recent[name] = now_s
            yield warning.format(printable_lines(name[:length]).replace("\n", " "))
