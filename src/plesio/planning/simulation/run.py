"""Runs a scenario: starts its processes, injects its faults, and adds up the results."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from plesio.errors import UserError
from plesio.planning import cost
from plesio.planning.simulation.hub import TimedCoordinator, TimedSynchronizer
from plesio.planning.simulation.learner import StepTimes, TimedLearner
from plesio.planning.simulation.network import TimedNetwork
from plesio.planning.simulation.prices import Prices
from plesio.planning.simulation.results import SimulationResult, Tally
from plesio.planning.simulation.scenario import ClusterScenario, LinkChange, PreemptionWave, load_scenario
from plesio.sim.world import World
from plesio.training.core import facts as f
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.transaction import RunState
from plesio.training.strategies.codec_advice import codec_fields
from plesio.training.strategies.text import parse

STRATA = 32


def spec_of(scenario: ClusterScenario) -> RunSpec:
    """Return what `plesio run` would start. Raises UserError if the strategy, the codec or the topology do not fit."""
    schedule = parse(scenario.strategy, scenario.every, scenario.start_rounds)
    if scenario.topology != "star" and not all(phase.strategy.adds_pushes for phase in schedule.phases):
        raise UserError(
            f"topology {scenario.topology!r} only adds pushes up, but {scenario.strategy} needs each; choose star"
        )
    if any(phase.strategy.regional_every for phase in schedule.phases):
        raise UserError(
            "the simulator does not support `regional_every`, which the strategy hierarchical uses; "
            "choose the strategy decoupled, with topology = 'two-level'"
        )
    remote = any(group.mbps or group.site for group in scenario.learners)
    codecs, _ = codec_fields(scenario.codec or None, schedule, remote, scenario.every == "auto")
    return RunSpec(run="simulated", learners=len(scenario.machines), schedule=schedule, own_learners=True, **codecs)


def exponential_draws(rng: random.Random) -> Iterator[float]:
    """Yield exponential numbers of mean 1. Each STRATA of them cover the whole distribution, so that means settle early."""
    edges = [1 - index / STRATA for index in range(STRATA + 1)]
    areas = [x * (1 - math.log(x)) if x else 0.0 for x in edges]
    means = [STRATA * (areas[index] - areas[index + 1]) for index in range(STRATA)]
    while True:
        yield from rng.sample(means, STRATA)


class ClusterSimulation:
    """Owns the processes of one simulated run. The measurement begins when `warm_rounds` rounds have closed."""

    def __init__(self, scenario: ClusterScenario, seed: int = 0, warm_rounds: int = 1) -> None:
        self.scenario, self.warm_rounds, self.world = scenario, warm_rounds, World(seed)
        self.prices, self.tally, rng = Prices(scenario, spec_of(scenario)), Tally(self.world), self.world.rng
        self.network = TimedNetwork(self.world, scenario, self.tally.on_sent)
        self.groups = dict(zip(self.network.routes, scenario.machines, strict=True))
        self.times = {
            name: StepTimes(group.step_s * rng.lognormvariate(0, group.speed_spread), group.straggling, rng)
            for name, group in self.groups.items()
        }
        self.state, self.disk, self.silent = RunState(), dict[str, Any](), dict[str, float]()
        self.state.durable.identical = ("simulated",)  # simulated pushes have no content to compare
        self.learners: dict[str, TimedLearner] = {}
        self._down: Counter[str] = Counter()  # by learner: how many faults keep it away now
        self._starts, self._draws = 0, exponential_draws(rng)
        self._began: tuple[float, float, float] | None = None  # (time, steps done, bytes) when the measurement began

    def run(self) -> SimulationResult:
        scenario, world, faults = self.scenario, self.world, self.scenario.faults
        self._start_hub("coordinator")
        self._start_hub("synchronizer")
        for name in self.groups:
            self._start_learner(name)
            self._plan_fault(name)
        for change in scenario.changes:
            world.at(change.at_s, self._change, change, True)
            world.at(change.at_s + change.for_s, self._change, change, False)
        for wave in faults.waves:
            world.at(wave.at_s, self._preempt, wave)
        limit, tally = scenario.rounds or math.inf, self.tally
        if not world.run(scenario.duration_s, lambda: tally.rounds >= limit):
            world.now_s = scenario.duration_s
        return self._result()

    def _start_hub(self, name: str) -> None:
        self._starts += 1
        process: Any
        if name == "coordinator":
            process = self.coordinator = TimedCoordinator(self.network, self.prices, self.state, self.silent, self._on_facts)
        else:
            process = TimedSynchronizer(self.network, self.prices, self.disk, f"s{self._starts}", self.tally.on_merge)
        process.start()

        def crash() -> None:
            self.tally.on_fault(name, self.scenario.faults.restart_s)
            self.network.kill(process)
            self.world.at(self.scenario.faults.restart_s, self._start_hub, name)

        if mtbf_s := getattr(self.scenario.faults, f"{name}_mtbf_s"):
            self.world.at(mtbf_s * next(self._draws), crash)

    def _start_learner(self, name: str) -> None:
        self._starts += 1
        self.learners[name] = TimedLearner(self.network, self.prices, self.tally, name, f"p{self._starts}", self.times[name])
        self.learners[name].start()

    def _plan_fault(self, name: str) -> None:
        faults = self.scenario.faults

        def fail() -> None:
            self._take_down(name, faults.repair_s, faults.kind != "crash", lambda: self._plan_fault(name))

        if per_s := self.scenario.faults_per_s(self.groups[name]):
            if faults.kind == "elastic":  # chips fail only at work, and return so much later that only the mean rate matters
                per_s *= (self.tally.busy_s[name] + 1 / per_s) / (self.world.now_s + 1 / per_s)
            self.world.at(next(self._draws) / per_s, fail)

    def _preempt(self, wave: PreemptionWave) -> None:
        for name in self.world.rng.sample(list(self.groups), round(wave.share * len(self.groups))):
            self._take_down(name, wave.for_s, False, lambda: None)

    def _take_down(self, name: str, seconds: float, stalls: bool, then: Callable[[], None]) -> None:
        """Stall or kill a learner for `seconds`, then call `then`. The coordinator notices only missing heartbeats."""
        learner = self.learners[name]
        if stalls:
            learner.stall(seconds)
        elif learner.alive:
            learner.report_unfinished()
            self.network.kill(learner)

        def repair() -> None:
            self._down[name] -= 1
            if not self._down[name]:
                self.learners[name].resume() if self.learners[name].alive else self._start_learner(name)
            self._note_silence(name)
            then()

        self._down[name] += 1
        self.tally.on_fault(name, seconds)
        self._note_silence(name)
        self.world.at(seconds, repair)

    def _change(self, change: LinkChange, begins: bool) -> None:
        routes = [x for index, x in enumerate(self.network.routes.values()) if index in (change.learners or (index,))]
        for pair in [self.network.sites[change.site]] if change.site else [route.own for route in routes]:
            pair.change(change.mbps, begins)
        for name, cut in self.network.find_cuts().items():
            if cut:
                self.tally.on_fault(name, change.for_s)
            self._note_silence(name)

    def _note_silence(self, name: str) -> None:
        if self._down[name] or self.network.routes[name].is_cut:
            self.silent.setdefault(name, self.world.now_s)
        else:
            self.silent.pop(name, None)
        self.coordinator.do(self.coordinator.handle, s.Tick())

    def _on_facts(self, facts: list[Any]) -> None:
        for fact in facts:
            self.tally.on_fact(fact)
            if self._began is None and isinstance(fact, f.RoundClosed) and self.tally.rounds >= self.warm_rounds:
                self._began = self.world.now_s, self._steps_done(), sum(self.tally.moved_bytes)

    def _steps_done(self) -> float:
        """Return the merged steps, and those that reachable learners will push. So it hardly matters when we count."""
        own = (x for x in self.learners.values() if x.alive and not self.network.routes[x.name].is_cut)
        pending = sum(x.steps_since(self.tally.merged.get((x.name, x.push_log.generation), 0)) for x in own)
        return self.state.durable.steps_merged + pending

    def _result(self) -> SimulationResult:
        scenario, tally, now_s = self.scenario, self.tally, self.world.now_s
        if self._began is None or self._began[0] >= now_s:
            raise UserError(
                f"only {tally.rounds} rounds have closed in {now_s:g} simulated seconds, too few to measure a speed; "
                "raise duration_s, or check the faults and the links' speeds"
            )
        steps_per_s = max(0.0, self._steps_done() - self._began[1]) / (now_s - self._began[0])
        for learner in (learner for learner in self.learners.values() if learner.alive):
            learner.report_unfinished()
        busy_s = tally.busy_s
        phases = [(x.watts - x.idle_watts, busy_s[name]) for name, x in self.groups.items()]
        phases += [(group.idle_watts, now_s) for group in self.groups.values()]
        energy_j = cost.energy_j(phases, sum(tally.moved_bytes), scenario.joules_per_gb / 1e9)
        return SimulationResult(
            simulated_s=now_s, start_s=self._began[0], learners=len(self.groups), codec=self.prices.spec.uplink,
            rounds=tally.rounds, tokens=self.state.durable.tokens_merged,
            tokens_per_s=steps_per_s * scenario.tokens_per_step,
            utilisation=sum(busy_s.values()) / len(self.groups) / now_s,
            goodput=min(1.0, steps_per_s / sum(1 / times.mean_s for times in self.times.values())),
            energy_j=energy_j, watts=energy_j / now_s, events=self.world.events,
            bytes_per_s=(sum(tally.moved_bytes) - self._began[2]) / (now_s - self._began[0]),
            **tally.totals(),
        )  # fmt: skip


def simulate(scenario: ClusterScenario | Mapping[str, Any] | str | Path, seed: int = 0) -> SimulationResult:
    """Simulate a training run. The same seed gives the same result.

    `scenario`: the path of a TOML file, or a dict with the same keys. Raises UserError if the scenario is not valid.
    """
    content = msgspec.to_builtins(scenario) if isinstance(scenario, ClusterScenario) else scenario
    return ClusterSimulation(load_scenario(content), seed).run()
