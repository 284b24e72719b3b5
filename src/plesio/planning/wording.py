"""The texts that `plesio simulate` and `plesio plan` print."""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec.structs import replace

from plesio.planning import planner
from plesio.planning.planner import RunPlan
from plesio.planning.serving import ServePlan
from plesio.planning.simulation.prices import Prices
from plesio.planning.simulation.results import SimulationResult
from plesio.planning.simulation.run import spec_of
from plesio.planning.simulation.scenario import ClusterScenario
from plesio.planning.sweeps import text_table
from plesio.training.reports.charts import short
from plesio.training.reports.log import plural
from plesio.training.reports.report import duration

TOPOLOGIES = {
    "two-level": "This assumes a regional synchronizer in each site; docs/guides/regions.md shows how to start them.",
    "ring": "plesio's learners form no ring, so this shows only what an all-reduce would take.",
    "tree": "plesio's learners form no tree, so this shows only what an all-reduce would take.",
}


def _amount(value: float, unit: str) -> str:
    return f"{value / 1e12:,.0f} T{unit}" if value >= 1e14 else short(value) + ("" if value >= 1000 else " ") + unit


def _time(seconds: float) -> str:
    return duration(seconds) if seconds < 72 * 3600 else f"{seconds / 86400:,.1f} days"


def _stated_error(serves_whole_models: bool) -> str:
    """`serves_whole_models`: whether a parameter server sends versions without a codec."""
    if serves_whole_models:
        return "For a parameter server without a codec, such predictions were up to 68% too high."
    errors = f"{planner.MEDIAN_ERROR:.1%} in the median, and {planner.HIGH_ERROR:.0%} at the 95th percentile"
    return (
        f"Real runs differed from such predictions by {errors}. They had three learners with steps of a fixed length, "
        "no start rounds, and no faults. Short runs, and learners that share a machine, can differ much more."
    )


def describe_simulation(scenario: ClusterScenario, result: SimulationResult) -> str:
    phases, price = spec_of(scenario).schedule.phases, sum(machine.price for machine in scenario.machines)
    pushes = "; ".join(
        f"{count:,} with {codec}, of {steps:.3g} steps each" for codec, (count, steps) in result.pushes.items()
    )
    rows = [
        ("tokens/s", f"{result.tokens_per_s:,.0f}, after the first round at {_time(result.start_s)}"),
        ("utilisation", f"{result.utilisation:.1%} of the learners' time is computing"),
        ("goodput", f"{result.goodput:.1%} of the learners' capacity reaches the model"),
        ("rounds", f"{result.rounds:,}, with {result.participants:.3g} learners on average"),
        ("pushes", pushes),
        ("staleness", f"{result.staleness_mean:.2f} versions on average, {result.staleness_max} at most"),
        ("bytes", f"{_amount(result.up_bytes, 'B')} up, {_amount(result.down_bytes, 'B')} down"),
        ("energy", _amount(result.energy_j / 3600, "Wh")),
        *[("price", f"{price * result.simulated_s / 3600:,.2f}")] * bool(price),
        ("faults", f"{result.faults:,}"),
    ]
    notes = (
        "The run begins with synchronous rounds; `start_rounds = 0` leaves them out." * phases[0].may_end_early,
        TOPOLOGIES.get(scenario.topology), _stated_error(phases[-1].strategy.kind == "served" and result.codec == "none"),
    )  # fmt: skip
    head = f"{plural(result.learners, 'learner')} for {_time(result.simulated_s)} of simulated time"
    return f"{head}\n{text_table(rows[0], rows[1:])}\n" + "\n".join(filter(None, notes))


def _own_work(scenario: ClusterScenario) -> list[str]:
    """Return a sentence about plesio's work in an exchange, if this is only assumed."""
    if scenario.costs.encode_s is not None:
        return []
    prices = Prices(scenario, spec_of(replace(scenario, strategy="sync", codec="none", every=None)))  # these change no time
    seconds = prices.encode_s + prices.merge_s + prices.decode_s + prices.apply_s
    return [f"An exchange is assumed to cost {seconds:.2g} s of CPU time beside its transfer; --probe measures it."]


def describe_plans(scenario: ClusterScenario, tokens: float, plans: Sequence[RunPlan], top: int) -> str:
    """`plans`: the result of `planner.rank`. Shows the first `top`, and the fastest one without any risk."""
    best, machines = plans[0], scenario.machines
    shown = [*plans[:top], *[plan for plan in plans[top:] if plan.risk.level == "none"][: best.risk.level != "none"]]
    heads = [
        "strategy",
        "codec",
        "learners",
        "H",
        "time",
        "busy",
        "traffic",
        "energy",
        "price" if best.price else "",
        "risk",
    ]
    rows = [
        (
            x.strategy, "top-k, 2 bits" if "topk" in x.codec else x.codec, x.learners, f"{x.every:.0f}", _time(x.seconds),
            f"{x.utilisation:.0%}", _amount(x.bytes, "B"), _amount(x.energy_j / 3600, "Wh"),
            f"{x.price:,.2f}" if x.price else "", x.risk.level,
        )
        for x in shown
    ]  # fmt: skip
    slowest_mbps, has_faults = min(map(scenario.link_mbps, machines)), any(map(scenario.faults_per_s, machines))
    alone_s = tokens / scenario.tokens_per_step * min(x.step_s for x in machines)
    lines = [
        f"{short(tokens)} tokens, {short(scenario.parameters)} parameters, {plural(len(machines), 'machine')}, "
        f"steps of {min(x.step_s for x in machines):.3g} s and {scenario.tokens_per_step:,} tokens"
        + (f"; the slowest link has {round(slowest_mbps, 1):,g} Mbit/s" if slowest_mbps < math.inf else ""),
        "", text_table(heads, rows),
        f"The first row is the safest plan within {planner.TIE:.0%} of the fastest allowed one."
        + " The last row is the fastest one without a risk." * (len(shown) > top), "",
        f"Recommended, with {plural(best.learners, 'learner')} in all: plesio run {best.options}",
        f"Its risk for the loss is {best.risk.level}: {'; '.join(best.risk.reasons)}.",
        f"Memory without activations: up to {_amount(best.learner_bytes, 'B')} for a learner, and "
        f"{_amount(best.synchronizer_bytes, 'B')} for the synchronizer.",
        f"Without plesio, the fastest machine alone would take {_time(alone_s)}.", *_own_work(scenario),
        *filter(None, [TOPOLOGIES.get(scenario.topology)]),
        *["Faults are only estimated here; `plesio simulate FILE --strategy ... --codec ...` plays them out."] * has_faults,
        _stated_error(False),
    ]  # fmt: skip
    return "\n".join(lines)


def describe_serving(plans: Sequence[ServePlan], per_s: float, latency_s: float) -> str:
    rows = [
        (x.replicas, x.max_batch, "int8" if x.int8 else "as they are", f"{x.median_s:.3g} s", f"{x.high_s:.3g} s",
         f"{x.load:.0%}", _amount(x.weight_bytes, "B") if x.weight_bytes else "?")
        for x in plans
    ]  # fmt: skip
    table = text_table(["replicas", "batch", "weights", "median", "95 %", "load", "memory each"], rows)
    return (
        f"{per_s:g} requests per second, 95 % answered within {latency_s:g} s\n\n{table}\n\n"
        f"Recommended: plesio serve MODEL {plans[0].options}\n"
        "This assumes short prompts, and a machine or a GPU for each replica. Its error has not been measured."
    )
