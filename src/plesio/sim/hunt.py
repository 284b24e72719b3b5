"""Hunts for defects: simulated runs and pools under seeded faults, with the invariants checked after every event."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from plesio.errors import UserError
from plesio.sim.pool.hunt import PoolHunt
from plesio.sim.training.hunt import RunHunt

POOL_EVERY = 5  # one seed in this many is a pool


class HuntResult:
    """What a hunt has done so far. `violation`: the first broken invariant, or ''. `seed`: the last seed that was run."""

    def __init__(self) -> None:
        self.faults: Counter[str] = Counter()
        self.runs = self.events = self.seed = 0
        self.violation = ""

    def add(self, seed: int, say: Callable[[str], None] | None = None) -> None:
        """Run one seed. `say`: gets a line for each fault and each journaled fact."""
        if not __debug__:
            raise UserError("a hunt checks its invariants with `assert`; run Python without -O and PYTHONOPTIMIZE")
        hunt = PoolHunt(seed // POOL_EVERY) if seed % POOL_EVERY == POOL_EVERY - 1 else RunHunt(seed)
        if say is not None:
            hunt.narrate(lambda text: say(f"{hunt.world.now_s:10.4f} s  event {hunt.world.events:<6} {text}"))
        try:
            hunt.run()
        except Exception as error:  # a defect can raise anything
            self.violation = f"{type(error).__name__}: {error}"
        self.faults += hunt.faults_made
        self.runs, self.events, self.seed = self.runs + 1, self.events + hunt.world.events, seed

    def until(self, faults: float, first_seed: int = 0) -> Iterator[None]:
        """Run seeds until this many faults are injected, or an invariant is broken. Yields after each seed."""
        while self.faults.total() < faults and not self.violation:
            self.add(first_seed + self.runs)
            yield


def hunt(faults: float, first_seed: int = 0) -> HuntResult:
    """Return the result of a whole hunt."""
    found = HuntResult()
    for _ in found.until(faults, first_seed):
        pass
    return found
