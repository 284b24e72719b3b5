"""The formulas agree with simulations, with sampled numbers, and with the published table."""

from __future__ import annotations

import inspect
import math
import random
import runpy
from pathlib import Path
from statistics import mean
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plesio.errors import UserError
from plesio.planning import bandwidth_for, cost, published, sweep
from plesio.sim import World
from plesio.sim.links import SharedLink

EXAMPLE = runpy.run_path(str(Path(__file__).parents[2] / "examples/event_simulation.py"))
FORMULAS = [x for name, x in vars(cost).items() if hasattr(x, "__wrapped__") and not name.startswith("_")]


def test_the_published_table_is_reproduced_with_a_factor_from_one_row() -> None:
    assert published.fit_payload_factor([x / 100 for x in range(70, 101)]) == published.PAYLOAD_FACTOR
    off = [steps for method in published.METHODS for steps in published.steps_off(method)]
    assert off.count(0) >= 22 and max(map(abs, off)) <= 1


def test_other_models_need_more_bandwidth_the_more_they_send() -> None:
    model = {"params": 7e9, "layers": 32, "step_s": 0.7, "every": 30}
    needs = [bandwidth_for(0.95, method, **model) for method in published.METHODS]
    assert needs == sorted(needs, reverse=True) and needs[0] > 20 * needs[-1]
    assert bandwidth_for(0.95, "diloco", **model | {"every": 500}) < needs[1] < bandwidth_for(0.99, "diloco", **model)
    with pytest.raises(UserError, match="write 0.95 for 95 %"):
        bandwidth_for(95, "diloco", **model)


@pytest.mark.parametrize(("servers", "load"), [(1, 0.5), pytest.param(4, 0.6, marks=pytest.mark.slow)])
def test_a_simulated_queue_waits_as_erlang_says_and_keeps_littles_law(servers: int, load: float) -> None:
    world, queue = EXAMPLE["queue_with_servers"](load * servers, 1.0, servers, 600_000 * servers)
    waited_s = queue.waited_s / queue.taken
    assert waited_s == pytest.approx(cost.erlang_wait_s(load * servers, 1.0, servers), rel=0.01)
    assert queue.mean_length() == pytest.approx(cost.little_length(queue.taken / world.now_s, waited_s), rel=1e-9)


@given(st.floats(1, 1e10), st.integers(1, 4), st.integers(2, 9), st.floats(1e6, 1e11), st.floats(0, 0.2))
def test_simulated_all_reduces_take_the_time_of_their_formulas(
    size_bytes: float, levels: int, nodes: int, bits_per_s: float, latency_s: float
) -> None:
    ring, tree = (size_bytes, nodes, bits_per_s, latency_s), (size_bytes, 2**levels, bits_per_s, latency_s)
    assert EXAMPLE["ring_s"](*ring) == pytest.approx(cost.ring_all_reduce_s(*ring), rel=1e-9)
    assert EXAMPLE["tree_s"](*tree) == pytest.approx(cost.tree_all_reduce_s(*tree), rel=1e-9)


def test_transfers_share_a_link_and_follow_its_speed() -> None:
    world, ends_s = World(0), []
    link = SharedLink(world, 8.0)
    link.send(1, lambda: ends_s.append(world.now_s))
    link.send(4, lambda: ends_s.append(world.now_s))
    world.at(3.0, link.set_speed, 0.0)
    world.at(13.0, link.set_speed, 16.0)
    world.run()
    assert ends_s == [2.0, 14.0]


def test_the_formulas_for_stragglers_agree_with_samples() -> None:
    rng = random.Random(0)

    def slowest(draw: object) -> float:
        return mean(max(draw() for _ in range(8)) for _ in range(20_000))  # type: ignore[operator]

    assert slowest(lambda: rng.expovariate(0.5)) == pytest.approx(cost.slowest_exponential_s(2.0, 8), rel=0.02)
    assert slowest(lambda: 2 * rng.paretovariate(4)) == pytest.approx(cost.slowest_pareto_s(2.0, 4, 8), rel=0.02)
    assert slowest(lambda: 3 if rng.random() < 0.1 else 1) == pytest.approx(
        cost.slowest_markov_s(1, 3, 0.01, 0.09, 8), rel=0.02
    )
    assert 1.1 < slowest(lambda: rng.gauss(1, 0.1)) < cost.slowest_normal_s(1, 0.1, 8)


def test_the_textbook_examples_and_identities_hold() -> None:
    assert (cost.response_time_s(100, 10), cost.recovery_share(10, 100), cost.efficiency(10, 2)) == (10, 0.1, 0.05)
    assert cost.transfer_s(1e6, 4096, 100e9) == pytest.approx(0.328, abs=1e-3) == cost.server_transfer_s(4096, 10**6, 100e9)
    assert cost.kingman_wait_s(0.8, 2.0) == pytest.approx(cost.erlang_wait_s(0.4, 2.0, 1))
    assert cost.hierarchical_all_reduce_s(1e9, 8, 1, 1e12, 1e9) == cost.ring_all_reduce_s(1e9, 8, 1e9)
    best_s = cost.checkpoint_interval_s(10, 3600)
    assert min((0.9, 1, 1.1), key=lambda x: cost.checkpoint_waste(10, x * best_s, 3600)) == 1
    with pytest.raises(UserError, match="ring_all_reduce_s: bits_per_s=-5 must be above 0"):
        cost.ring_all_reduce_s(1, 2, -5)


@pytest.mark.parametrize("formula", FORMULAS, ids=lambda x: x.__name__)
def test_each_formula_has_a_table_and_a_plot(formula: object) -> None:
    needed = [name for name, x in inspect.signature(formula).parameters.items() if x.default is x.empty]  # type: ignore[arg-type]
    given = {name: ((1.0, 2.0),) if name == "phases" else 0.1 if name == "arrivals_per_s" else 2 for name in needed}
    varied = "size_bytes" if "phases" in given else needed[-1]
    found = sweep(formula, **given | {varied: [2, 3, 4]} | ({"utilisation": 0.5} if "utilisation" in given else {}))  # type: ignore[arg-type]
    assert len(repr(found).splitlines()) == 4 and all(math.isfinite(row[found.name]) for row in found.rows)
    assert "polyline" in found.plot() and ElementTree.fromstring(found.html()) is not None


@pytest.mark.parametrize("every", [100, [50, 100]])
def test_a_sweep_over_text_is_plotted_only_along_a_number(every: int | list[int]) -> None:
    given = {"utilisation": 0.9, "params": 1e9, "layers": 24, "step_s": 0.1}
    html = sweep(bandwidth_for, method=["diloco", "streaming"], every=every, **given).html()
    assert "streaming" in html and ("<svg" in html) == isinstance(every, list)
