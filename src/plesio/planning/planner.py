"""Simulates the settings that a run could have on a cluster, and ranks them by the time for a number of tokens."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from plesio.errors import UserError
from plesio.planning.quality import LEVELS, Level, QualityRisk, risk_of
from plesio.planning.simulation.network import bits_per_s
from plesio.planning.simulation.prices import bits_of
from plesio.planning.simulation.run import ClusterSimulation, spec_of
from plesio.planning.simulation.scenario import ClusterScenario, FaultSettings, LearnerGroup
from plesio.training.groups.messages import COPIES
from plesio.training.strategies.barrier import Bounded, Free
from plesio.training.strategies.presets import SparseLoCo

MEDIAN_ERROR, HIGH_ERROR = 0.015, 0.106  # of tokens per second; HIGH_ERROR is the 95th percentile; see bench_planner.py
TIE = 0.03  # plans that differ by less are equally fast, as far as the planner knows
WARM_CYCLES, CYCLES = 2, 16  # in a cycle, each learner pushes the whole model about once
EVERY = (8, 32, 128, 496)


class RunPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The prediction for one choice of settings.

    `every` is the mean number of local steps between two exchanges. `bytes`, `energy_j` and `price` are totals of the run;
    `price` is None if no machine has a price. `learner_bytes` and `synchronizer_bytes` are the memory of these processes,
    with Adam, on a CPU, and without activations.
    """

    strategy: str
    codec: str
    learners: int
    every: float
    seconds: float
    tokens_per_s: float
    utilisation: float
    bytes: float
    learner_bytes: float
    synchronizer_bytes: float
    energy_j: float
    price: float | None
    risk: QualityRisk

    @property
    def options(self) -> str:
        """The options of `plesio run`."""
        return shlex.join(["--strategy", self.strategy, "--codec", self.codec])


def predict(scenario: ClusterScenario, tokens: float, seed: int = 0) -> RunPlan:
    """Predict a run on `tokens` tokens: simulate a few rounds of the scenario's strategy and codec, and extrapolate."""
    spec = spec_of(scenario := replace(scenario, start_rounds=0, duration_s=1e12))
    strategy, count = spec.schedule.phases[-1].strategy, spec.learners
    in_cycle = strategy.fragments * (count if isinstance(strategy.barrier, Free | Bounded) else 1)
    cycles = CYCLES * (4 if strategy.sends == "gradient" else 1)

    reliable = tuple(replace(group, mtbf_s=None) for group in scenario.learners)
    short = replace(
        scenario, rounds=(WARM_CYCLES + cycles) * in_cycle, learners=reliable, faults=FaultSettings(), changes=()
    )
    result = (simulation := ClusterSimulation(short, seed, WARM_CYCLES * in_cycle)).run()
    cycle_s, state = result.simulated_s / (WARM_CYCLES + cycles), simulation.prices.state(strategy.kind != "local")
    kept = _share_with_faults(scenario, cycle_s, len(state))
    seconds = tokens / max(kept * result.tokens_per_s, 1e-9)
    pushes, model_bytes = list(result.pushes.values()), simulation.prices.model_bytes
    every = strategy.fragments * sum(n * steps for n, steps in pushes) / sum(n for n, _ in pushes)
    bits, steps = bits_of(spec.uplink, 8 * scenario.bytes_per_parameter), tokens / scenario.tokens_per_step / count
    held_bytes = count * simulation.prices.payload_bytes(spec.uplink, 1 / strategy.fragments)
    idle_watts = sum(x.idle_watts for x in scenario.machines)  # a machine that is down draws only these
    return RunPlan(
        strategy=scenario.strategy, codec=spec.uplink, learners=count, every=every, seconds=seconds,
        tokens_per_s=kept * result.tokens_per_s, utilisation=kept * result.goodput, bytes=result.bytes_per_s * seconds,
        learner_bytes=COPIES * model_bytes, synchronizer_bytes=5 * model_bytes + held_bytes,
        energy_j=(idle_watts + kept * (result.watts - idle_watts)) * seconds,
        price=sum(x.price for x in scenario.machines) * seconds / 3600 or None,
        risk=risk_of(strategy, bits, every if strategy.self_paced else strategy.every, count, steps),
    )  # fmt: skip


def _share_with_faults(scenario: ClusterScenario, cycle_s: float, state_bytes: int) -> float:
    """Estimate (speed with faults) / (speed without faults). A short simulation would have too few faults, or none.

    After a crash, a learner waits for the repair, downloads the model, and has lost its work of the current cycle.
    `cycle_s`: the time in which each learner pushes the whole model about once.
    """
    faults, shares = scenario.faults, []
    for machine in scenario.machines:
        per_s, crashes = scenario.faults_per_s(machine), faults.kind == "crash"
        away_s = faults.repair_s + crashes * 8 * state_bytes / bits_per_s(scenario.link_mbps(machine))
        in_cycle = min(500.0, crashes * per_s * cycle_s)
        if faults.kind == "elastic":  # solves share = 1 / (1 + per_s * away_s * share)
            shares.append(2 / (1 + math.sqrt(1 + 4 * per_s * away_s)))
        else:
            shares.append((in_cycle / math.expm1(in_cycle) if in_cycle else 1.0) / (1 + per_s * away_s))
    hub_per_s = sum(1 / x for x in (faults.coordinator_mtbf_s, faults.synchronizer_mtbf_s) if x)
    return sum(shares) / len(shares) / (1 + hub_per_s * faults.restart_s)


def choices() -> Iterator[tuple[str, str]]:
    """Yield each (strategy, codec) that the planner tries. The simpler ones come first, and win ties."""
    yield from (("sync", "none"), ("sync", "int8"), ("async(overlap=1, scaling=inverse)", "int8"))
    for codec in ("int8", "int4"):
        yield "decoupled", codec
        for every in EVERY:
            forms = ("diloco(every={})", "decoupled(every={})", "streaming(every={}, fragments=4)")
            yield from ((form.format(every), codec) for form in forms)
    yield from ((f"sparseloco(every={every})", SparseLoCo().codec) for every in EVERY[1:3])


def subsets(scenario: ClusterScenario) -> Iterator[ClusterScenario]:
    """Yield the cluster without the machine with the slowest link, with half of its machines, and with one."""
    machines = sorted(scenario.machines, key=lambda x: (-scenario.link_mbps(x), x.step_s))
    for count in sorted({len(machines) - 1, len(machines) // 2, 1} - {0, len(machines)}, reverse=True):
        kept: list[LearnerGroup] = [replace(machine, count=1) for machine in machines[:count]]
        yield replace(scenario, learners=tuple(kept))


def rank(plans: Sequence[RunPlan], most_risk: Level = "medium") -> list[RunPlan]:
    """Return the plans by time, but with the recommended one first.

    That is the safest and smallest of the fastest plans whose risk is at most `most_risk`. Raises UserError if none is.
    """
    allowed = [plan for plan in plans if LEVELS.index(plan.risk.level) <= LEVELS.index(most_risk)]
    if not allowed:
        raise UserError(f"no plan has a risk of at most {most_risk!r}; allow a higher one")
    fastest_s = min(plan.seconds for plan in allowed)
    fast = (plan for plan in allowed if plan.seconds <= (1 + TIE) * fastest_s)
    best = min(fast, key=lambda plan: (LEVELS.index(plan.risk.level), plan.learners, len(plan.risk.reasons)))
    return [best, *sorted((plan for plan in plans if plan is not best), key=lambda plan: plan.seconds)]


def plan(scenario: ClusterScenario, tokens: float, most_risk: Level = "medium", fewer: bool = True) -> list[RunPlan]:
    """Predict all `choices` for a cluster, and `rank` them. `fewer`: whether to try the best ones on fewer machines."""

    def predicted(cluster: ClusterScenario, settings: Iterable[tuple[str, str]]) -> list[RunPlan]:
        return [
            predict(replace(cluster, strategy=strategy, codec=codec, every=None), tokens) for strategy, codec in settings
        ]

    settings = [(x, codec) for x, codec in choices() if scenario.topology == "star" or not x.startswith("async")]
    found = predicted(scenario, settings)
    fastest = [min((x for x in found if x.risk.level == level), key=lambda x: x.seconds, default=None) for level in LEVELS]
    again = [settings[found.index(x)] for x in fastest if x is not None]
    return rank(
        found + [x for cluster in (subsets(scenario) if fewer else ()) for x in predicted(cluster, again)], most_risk
    )
