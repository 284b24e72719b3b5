"""Plan the faults of each seed: which faults, at which progress of the run, against which processes.

Four consecutive seeds (0 to 3, 4 to 7, ...) form a block. Together they have every kind of fault once. Each seed has three
faults: one of the four kinds that take long, and two of the other kinds. Seeds 0 to 3 train with the default strategy, and
the next twelve with one strategy each.
In addition, the script of one learner hangs for ever near the end of each run.
"""

from __future__ import annotations

import random

import msgspec

from chaos.hanging import HANGS
from plesio import registry

LEARNERS = 3
KINDS = (
    "kill learner",
    "kill synchronizer",
    "kill coordinator",
    "stop learner",  # suspend it with SIGSTOP, and let it continue later
    "stop synchronizer",
    "stop coordinator",
    "several at once",  # kill two to four processes
    "reset in a chunk",  # break a connection while it transfers a part of a large message
    "all and resume",  # kill all processes, then call `plesio resume`
    "joiner killed while it pulls state",
    "newcomer that restarts twice",
    "stale generation comes back",  # a suspended learner continues after it was given up or replaced
)
BLOCK = 4  # how many consecutive seeds together have every kind of fault
SHORT, LONG = KINDS[:-BLOCK], KINDS[-BLOCK:]
STRATEGIES = (*["decoupled"] * BLOCK, *registry.STRATEGIES)  # of seed 0, 1, ...
PROGRESS = ((0.02, 0.15), (0.25, 0.4), (0.5, 0.62))  # in which part of the run the first, second and third fault comes
LATE = 0.93  # share of the run after which a late fault comes: so late that other learners then run out of work
HANG_AT = 0.85


class PlannedFault(msgspec.Struct, frozen=True):
    """One fault of a schedule."""

    kind: str
    at: float  # the fault comes when this share of the run's tokens is merged
    victims: tuple[str, ...] = ()  # names of the processes that are killed or suspended
    lasts_s: float = 0.0  # how long a process is suspended, or how long a new learner runs until it is killed
    where: float = 0.0  # the fault comes when this share of a chunk or of the model's state is transferred
    way: str = ""  # which variant of `kind`, e.g. 'up' or 'down' for the direction of a chunk


class FaultSchedule(msgspec.Struct, frozen=True):
    """The faults of one seed, in order."""

    seed: int
    strategy: str
    faults: tuple[PlannedFault, ...]
    learners: int = LEARNERS  # at the start

    @property
    def newcomers(self) -> int:
        """How many learners join early in the run, and stay. With more learners, the same data make fewer rounds."""
        return sum(fault.kind.startswith("newcomer") or fault.way in ("process", "replaced") for fault in self.faults)


def schedule(seed: int) -> FaultSchedule:
    """Return the schedule of a seed."""
    block, member = divmod(seed, BLOCK)
    deal = random.Random(f"kinds {block}")
    short, long = deal.sample(SHORT, len(SHORT)), deal.sample(LONG, len(LONG))
    kinds = [long[member], *short[2 * member : 2 * member + 2]]
    rng = random.Random(f"schedule {seed}")
    if kinds[0] == "all and resume":  # shuffle, or the run would always be resumed before its other faults
        rng.shuffle(kinds)
    late = block % 2 == 1
    faults = [_fault(rng, kind, progress, late) for kind, progress in zip(kinds, PROGRESS, strict=True)]
    suspended = {name for fault in faults if fault.at == LATE for name in fault.victims}
    victim = rng.choice([name for i in range(LEARNERS) if (name := f"learner-{i}") not in suspended])
    faults.append(PlannedFault("hang", HANG_AT, (victim,), way=HANGS[seed % 2]))
    strategy = STRATEGIES[seed % len(STRATEGIES)]
    return FaultSchedule(seed, strategy, tuple(sorted(faults, key=lambda fault: fault.at)))


def _fault(rng: random.Random, kind: str, progress: tuple[float, float], late: bool) -> PlannedFault:
    at = round(rng.uniform(*progress), 3)
    lasts_s, where = round(rng.uniform(1.0, 4.0), 2), round(rng.uniform(0.1, 0.9), 2)
    learner = f"learner-{rng.randrange(LEARNERS)}"
    verb, _, target = kind.partition(" ")
    if verb in ("kill", "stop"):
        victim = learner if target == "learner" else target
        return PlannedFault(kind, at, (victim,), lasts_s if verb == "stop" else 0.0)
    if kind == "several at once":
        processes = [f"learner-{i}" for i in range(LEARNERS)] + ["coordinator", "synchronizer"]
        return PlannedFault(kind, at, tuple(sorted(rng.sample(processes, rng.randint(2, 4)))))
    if kind == "reset in a chunk":
        return PlannedFault(kind, at, where=where, way=rng.choice(("up", "down")))
    if kind == "joiner killed while it pulls state":
        return PlannedFault(kind, at, where=where, way=rng.choice(("process", "machine")))
    if kind == "newcomer that restarts twice":
        return PlannedFault(kind, at, lasts_s=round(0.1 * lasts_s, 2))
    if kind == "stale generation comes back":
        return PlannedFault(kind, LATE, (learner,), way="silent") if late else PlannedFault(kind, at, way="replaced")
    return PlannedFault(kind, at)
