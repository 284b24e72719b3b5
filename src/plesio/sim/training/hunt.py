"""One seed of a hunt in a training run: further kinds of faults, and the check of liveness (I6)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from plesio.records import Version
from plesio.sim.training.cluster import KINDS, Cluster
from plesio.sim.training.content import Content
from plesio.sim.training.learner import HEARTBEAT_S, SimLearner
from plesio.sim.training.stability import StabilityReference
from plesio.training import protocol as m
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.arrivals import Advance, LoadVersion
from plesio.training.core.units import UnitId
from plesio.training.strategies.text import parse

SCHEDULES = [
    parse(text, every=4)
    for text in (
        "sync",
        "sync until rounds=5; decoupled",
        "async",
        "sync until tokens=9; async(overlap=1) until tokens=40; localsgd",
        "decoupled until tokens=30; sync until rounds=30; async until rounds=40; sync",
        "stale(s=1)",
        "stale(s=0) until rounds=8; stale(s=3) until tokens=45; diloco",
        "streaming(fragments=2)",
        "streaming until rounds=9; decoupled(every=6, fragments=3, merge=radial) until tokens=50; async",
        "decoupled(fragments=4)",
        "asyncdiloco",
        "elastic until tokens=30; eager",
        "sparseloco until tokens=20; hierarchical(regional_every=2)",
        "strategy(barrier=bounded(1), fragments=2)",
        "strategy(overlap=8)",
        "decoupled(k=1)",
    )
] + [parse("decoupled")]
UNITS, FAULTS, RATES = 60, 80, (0.02, 0.05, 0.1)
PATIENCE_S = 70.0  # I6: without a new fault, a run makes progress within this time; the first round may wait for 60 s
HANG_S = 2 * PATIENCE_S
PROGRESS = f.RoundClosed, f.VersionCommitted, f.RunFinished


class MeasuringLearner(SimLearner):
    """Reports losses, so that the run's guard has work to do. `loss_of`: returns the loss of a model."""

    loss_of: Callable[[Content], float]

    def _train(self, unit: UnitId, step: int) -> float:
        return self.loss_of(self.content)

    def _advance_to(self, made: m.VersionMade, payload: Any, order: Advance) -> None:
        super()._advance_to(made, payload, order)
        if made.evaluator == self.name and not order.rejoin:
            self._measure(made.version)

    def _load(self, version: Version, content: Content | None, order: LoadVersion) -> None:
        super()._load(version, content, order)
        if order.first and not version.number:
            self._measure(version)

    def _measure(self, version: Version) -> None:
        self._tell(s.LossMeasured(self.name, self.push_log.generation, version, self.loss_of(self.content), 0.001))


class RunHunt(Cluster):
    """A run whose strategy, size and faults follow from its seed. In a third of the runs, some units ruin the model."""

    def __init__(self, seed: int) -> None:
        schedule = SCHEDULES[seed % len(SCHEDULES)]
        super().__init__(
            seed, schedule, 2 + seed % 3, UNITS, 1 + 2 * (seed // 2 % 2), faults=FAULTS, rate=RATES[seed // 7 % 3]
        )
        self.faults.kinds = KINDS | {
            "partition": 2,
            "hang": 0.3,
            "pause coordinator": 0.5,
            "clock jump": 1,
            "old snapshot": 1,
        }
        self.faults.others = {
            "partition": self._partition, "hang": self._hang, "pause coordinator": self._pause_coordinator,
            "clock jump": self._jump_clock, "old snapshot": self._damage_snapshot,
        }  # fmt: skip
        self._bad = frozenset(self.world.rng.sample(range(UNITS), 2) if seed // 3 % 3 == 0 else ())
        self._losses: dict[int, float] = {}  # by the digest of a model
        self._stability = StabilityReference(lambda snapshot: self._loss_of(self.disk[snapshot][1]), self.damaged)
        self._hung: SimLearner | None = None
        self._progress_s = 0.0
        self._say: Callable[[str], None] | None = None
        self.journal.on_commit, self.world.before_event = self._committed, self._before_event

    @property
    def faults_made(self) -> Counter[str]:
        return self.faults.counts

    def narrate(self, say: Callable[[str], None]) -> None:
        self._say, self.faults.say = say, say

    def _make_learner(self, name: str, incarnation: str, step_s: float) -> SimLearner:
        learner = MeasuringLearner(self.world, self.network, name, incarnation, step_s, self.dataset, self.steps)
        learner.loss_of = self._loss_of
        return learner

    def _loss_of(self, model: Content) -> float:
        if model.digest not in self._losses:
            units = {unit[1] for unit, _ in model}
            self._losses[model.digest] = 1.0 - 0.01 * len(units) + 5.0 * len(units & self._bad)
        return self._losses[model.digest]

    def _before_event(self) -> None:
        since_s = max(self._progress_s, self.faults.last_s)
        assert self.world.now_s - since_s <= PATIENCE_S, f"I6: no progress for {PATIENCE_S} s: {self.reference.summary()}"
        self.faults.before_event()

    def _committed(self, facts: list[Any]) -> None:
        for fact in facts if self._say is not None else ():
            self._say(repr(fact))  # type: ignore[misc]
        self.reference.committed(facts, self._stability.check)
        if any(isinstance(fact, PROGRESS) for fact in facts):
            self._progress_s = self.world.now_s

    def _victim(self) -> SimLearner | None:
        healthy = [x for x in self.learners.values() if x.alive and not x.paused]
        return self.world.rng.choice(healthy) if healthy else None

    def _partition(self) -> bool:
        if (victim := self._victim()) is not None:
            self.network.cut_until_s[victim.name] = self.world.now_s + self.world.rng.choice((0.5, 3.0, 12.0))
        return victim is not None

    def _hang(self) -> bool:
        """The script stands still for longer than the run may wait, and its heartbeats go on."""
        if (self._hung is not None and self._hung.alive and self._hung.paused) or (victim := self._victim()) is None:
            return False

        def beat(pause_s: float) -> None:
            if victim.alive and victim.push_log.generation and (process := self.coordinator) is not None:
                # Not over `victim.control`: a real learner's thread would replace a broken connection, and this one cannot.
                process.later(0.0, process.handle, s.Beat(victim.name, victim.push_log.generation, "", pause_s, 0.1))
            self.world.at(4 * HEARTBEAT_S, beat, pause_s + 4 * HEARTBEAT_S) if pause_s < HANG_S else victim.resume()

        self._hung, victim.paused = victim, True
        beat(0.0)
        return True

    def _pause_coordinator(self) -> bool:
        if (process := self.coordinator) is None or process.paused:
            return False
        process.paused = True
        self.world.at(self.world.rng.choice((0.3, 3.0)), process.resume)
        return True

    def _jump_clock(self) -> bool:
        """Move the coordinator's wall clock forward or back. Its monotonic clock follows only the forward jumps."""
        if (process := self.coordinator) is None:
            return False
        by_s = self.world.rng.choice((-3600.0, -1.0, 0.5, 5.0, 3600.0))
        process.skew_s += max(0.0, by_s)
        process.later(0.0, process.handle, s.ClockSet(by_s))
        return True

    def _damage_snapshot(self) -> bool:
        """The synchronizer dies, and finds its newest snapshot damaged. So the run goes on from an older one."""
        state = self.reference.shadow
        if self.damaged or len(state.digests) < 2 or state.snapshot != list(state.digests)[-1]:
            return False
        if self.synchronizer is None or not self.synchronizer.alive:
            return False
        self.damaged.add(state.snapshot)
        self.kill(self.synchronizer)
        return True
