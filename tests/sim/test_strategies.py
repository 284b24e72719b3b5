"""The properties of ALGORITHMS section 1. Simulated runs train in float64, and a tape records their steps and rounds."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import torch
from torch import Tensor, nn

from plesio.records import Contribution, Version
from plesio.sim.training.cluster import Cluster
from plesio.sim.training.tensors import Script, TensorCluster
from plesio.training.core import facts as f
from plesio.training.learner.replica import Replica
from plesio.training.regions import sums
from plesio.training.regions.sums import RegionalWork
from plesio.training.strategies import outer
from plesio.training.strategies.base import Outer
from plesio.training.strategies.text import Every, parse
from plesio.training.tensors.flat import unpack_state

pytestmark = pytest.mark.usefixtures("one_thread")
LR, EQUAL, UNEQUAL = 0.05, (0.1, 0.1, 0.1), (0.1, 0.13, 0.3)
START = torch.linspace(-1, 1, 12, dtype=torch.float64)


def loss_of(theta: Tensor, learner: int, step: int) -> Tensor:
    """Each step of each learner has its own batch. `theta`: (12,)."""
    x = torch.randn(5, 3, generator=torch.Generator().manual_seed(1000 * learner + step), dtype=torch.float64)
    return ((x @ theta.view(4, 3).T).tanh() - x[:, :1]).square().mean()


def gradient(theta: Tensor, learner: int, step: int) -> Tensor:
    return torch.func.grad(loss_of)(theta, learner, step)  # type: ignore[no-any-return]


def alone(learner: int, steps: int, theta: Tensor = START, first: int = 0) -> Tensor:
    for step in range(first, first + steps):
        theta = theta - LR * gradient(theta, learner, step)
    return theta


class Tape:
    """A finished run. `before`: for each learner, its parameters before each step. `rounds`: the pushes of each round."""

    def __init__(
        self, strategy: str, speeds: tuple[float, ...], steps: int = 150, codec: str = "none", delay_s: float = 0.0,
        optimizer: Any = torch.optim.SGD, every: Every = None, prepare: Callable[[TensorCluster], None] = lambda _: None,
    ) -> None:  # fmt: skip
        self.models: list[Any] = []
        self.before: list[list[Tensor]] = []
        self.rounds: list[list[Contribution]] = []
        self.closed: list[f.RoundClosed] = []
        self.optimizer = optimizer
        script = Script(self._make, self._train, lambda model: 0.0, evaluates=False)
        self.cluster = cluster = TensorCluster(script, 0, parse(strategy, every, 0), speeds, steps, codec, delay_s)
        cluster.reference._FACTS = cluster.reference._FACTS | {f.RoundClosed: self._record}
        prepare(cluster)
        cluster.run()
        self.result = unpack_state(cluster.disk[cluster.reference.snapshot][1].data)[1]

    def _make(self) -> tuple[list[nn.Module], list[torch.optim.Optimizer]]:
        model = nn.Linear(3, 4, bias=False, dtype=torch.float64)
        model.weight.data.copy_(START.view(4, 3))
        self.models.append(model)
        self.before.append([])
        return [model], [self.optimizer(model.parameters(), lr=LR)]

    def _train(self, models: list[Any], optimizers: list[torch.optim.Optimizer], _: Any) -> float:
        learner = self.models.index(models[0])
        optimizers[0].zero_grad()
        torch.autograd.backward(loss_of(models[0].weight, learner, len(self.before[learner])))
        self.before[learner].append(models[0].weight.detach().flatten().clone())
        optimizers[0].step()
        return 1.0

    def _record(self, reference: Any, fact: f.RoundClosed) -> None:
        reference._closed(fact)
        self.rounds.append([reference.accepted[push] for push in fact.pushes])
        self.closed.append(fact)

    def early(self, steps: int = 30) -> Tensor:
        """Return all learners' parameters before their first steps: (learners, steps, 12)."""
        return torch.stack([torch.stack(own[:steps]) for own in self.before])


def same(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and float((one - other).abs().max()) < 1e-12


def test_sync_is_one_learner_on_the_joined_batch() -> None:
    tape, theta = Tape("sync", UNEQUAL), START
    for step in range(30):
        assert all(same(own[step], theta) for own in tape.before)
        theta = theta - LR * torch.func.grad(lambda x, s=step: sum(loss_of(x, i, s) for i in range(3)) / 3)(theta)


@pytest.mark.parametrize("bound", [0, 1, 3])
def test_no_learner_finishes_more_than_the_bound_and_one_step_before_another(bound: int) -> None:
    widest = 0
    for seed in range(25):
        cluster = Cluster(seed, parse(f"stale(s={bound})"), learners=2 + seed % 4, units=1000)
        cluster.network.draw_delivery = lambda rng=cluster.world.rng: (rng.choice((0.001, 0.01, 0.2)), 1)  # type: ignore[misc]
        for _ in range(3000):
            events = cluster.world.events
            cluster.world.run(1e9, lambda cluster=cluster, events=events: cluster.world.events > events)  # type: ignore[misc]
            done = [learner.push_log.seq for learner in cluster.learners.values()]
            widest = max(widest, max(done, default=0) - min(done, default=0))
        assert min(done) > 5
    assert widest == bound + 1


def test_stale_with_a_bound_of_0_is_bulk_synchronous() -> None:
    tape, theta = Tape("stale(s=0)", UNEQUAL), START
    for step in range(30):
        assert all(same(own[step], theta) for own in tape.before)
        theta = theta - LR * sum(gradient(theta, learner, step) for learner in range(3))


@pytest.mark.parametrize(
    ("settings", "strength", "factor"),
    [
        ("", 0.0, lambda missed: 1.0),
        ("scaling=inverse", 0.0, lambda missed: 1 / max(1, missed)),
        ("compensation=20, scaling=sqrt", 20.0, lambda missed: (1 + missed) ** -0.5),
    ],
)
def test_a_parameter_server_computes_what_its_log_says(settings: str, strength: float, factor: Any) -> None:
    tape, thetas, stalest = Tape(f"async({settings})", (0.1, 0.3)), [START], 0
    for push in itertools.chain(*tape.rounds):
        learner, missed, base = int(push.contributor[-1]), len(thetas) - 1 - push.seen, thetas[push.seen]
        assert same(tape.before[learner][push.seq - 1], base)
        g = gradient(base, learner, push.seq - 1)
        thetas.append(thetas[-1].add(g + strength * g * g * (thetas[-1] - base), alpha=-LR * factor(missed)))
        stalest = max(stalest, missed)
    assert stalest > 1 and same(tape.result, thetas[-1]) and (settings or torch.equal(tape.result, thetas[-1]))


@pytest.mark.parametrize(
    "strategy", ["async", "async(compensation=20, scaling=inverse)", "async(scaling=sqrt)", "stale", "localsgd(every=4)"]
)
def test_one_learner_is_sequential(strategy: str) -> None:
    assert same(Tape(strategy, (0.1,), 40).result, alone(0, 40))


@pytest.mark.parametrize("codec", ["none", "int8(4)"])
def test_elastic_exchanges_keep_the_sum_of_all_models(codec: str) -> None:
    def lossless_down(cluster: TensorCluster) -> None:
        cluster.spec = msgspec.structs.replace(cluster.spec, downlink="none")

    tape = Tape("elastic(every=4)", UNEQUAL, codec=codec, delay_s=0.15, prepare=lossless_down)
    trained = sum(gradient(x, i, step) for i, own in enumerate(tape.before) for step, x in enumerate(own))
    models = torch.stack([model.weight.detach().flatten() for model in tape.models])
    assert same(models.sum(0) + tape.result, 4 * START - LR * trained)
    assert (models - tape.result).norm(dim=1).max() < (tape.result - START).norm() / 3, "the models stay together"


def test_diloco_at_its_limit_is_sync_but_only_with_sgd() -> None:
    limit = "diloco(every=1, lr=1, momentum=0)"
    assert same(Tape(limit, UNEQUAL).early(), Tape("sync", UNEQUAL).early())
    assert not same(*(Tape(x, UNEQUAL, optimizer=torch.optim.AdamW).early() for x in (limit, "sync")))


@pytest.mark.parametrize("fragments", [1, 2])
def test_streaming_takes_a_step_of_nesterov_for_each_fragment(fragments: int) -> None:
    tape, steps = Tape(f"streaming(4, {fragments}, overlap=0, mix=0.25, lr=0.7, momentum=0.9)", UNEQUAL), 4 // fragments
    theta, momentum, local, anchors = START.clone(), 0 * START, START.repeat(3, 1), START.repeat(3, 1)
    for number in range(8):
        local = torch.stack([alone(i, steps, local[i], number * steps) for i in range(3)])
        part = slice(number % fragments * 12 // fragments, (number % fragments + 1) * 12 // fragments)
        delta = (anchors - local)[:, part].mean(0)
        momentum[part] = 0.9 * momentum[part] + delta
        theta[part] -= 0.7 * (delta + 0.9 * momentum[part])
        anchors[:, part] = local[:, part] = 0.25 * local[:, part] + 0.75 * theta[part]
        assert same(tape.early(40)[:, (number + 1) * steps], local)


def test_streaming_with_one_fragment_and_no_overlap_is_diloco() -> None:
    streaming = Tape("streaming(every=4, fragments=1, overlap=0, lr=0.7, momentum=0.9)", UNEQUAL)
    assert same(streaming.early(), Tape("diloco(every=4)", UNEQUAL).early())


def test_streaming_with_a_mix_of_1_is_training_alone() -> None:
    tape = Tape("streaming(every=4, fragments=2, mix=1)", UNEQUAL, delay_s=0.05)
    assert same(tape.early()[:, 29], torch.stack([alone(learner, 29) for learner in range(3)]))


def test_a_streaming_learner_takes_exactly_overlap_steps_while_a_slow_merge_is_under_way() -> None:
    tape = Tape("streaming(every=8, fragments=2, overlap=3)", EQUAL, delay_s=0.5)
    assert [same(tape.before[0][step], alone(0, step)) for step in (6, 7)] == [True, False]


def test_decoupled_with_all_learners_and_a_plain_mean_is_streaming() -> None:
    settings = "every=6, fragments=3, overlap=1, lr=0.7, momentum=0.9"
    decoupled, streaming = (Tape(x, EQUAL, delay_s=0.2) for x in (f"decoupled(k=3, {settings})", f"streaming({settings})"))
    assert same(decoupled.early(), streaming.early())


def test_a_slow_learner_pushes_each_fragment_in_time() -> None:
    tape = Tape("decoupled(every=6, fragments=3)", (0.1, 0.1, 0.1, 0.3), 900)
    slow = [push for pushes in tape.rounds for push in pushes if push.contributor == "learner-3"]
    assert len(slow) > 30 and max(sum(map(len, push.begun)) for push in slow) <= 2 * (2 * 3 + 3)


def test_sparseloco_that_sends_everything_is_diloco_without_momentum() -> None:
    sparse = Tape("sparseloco(every=4)", UNEQUAL, codec="ef(topk(1)+none, 0)")
    assert same(sparse.early(), Tape("diloco(every=4, lr=1, momentum=0)", UNEQUAL).early())


def test_the_arrivals_of_a_round_with_delayed_momentum_are_one_step_of_nesterov() -> None:
    rule, deltas = Outer(0.7, 0.9), torch.randn(3, 4, 12, dtype=torch.float64)
    theta, momentum, merged = START.clone(), 0 * START, torch.zeros((), dtype=torch.float64)
    expected, expected_momentum = START.clone(), 0 * START
    for arrivals in deltas:
        for delta in arrivals:
            outer.delayed_step(rule, theta, momentum, delta / 4, 4, 1 / 4, merged)
        expected_momentum = 0.9 * expected_momentum + arrivals.mean(0)
        expected -= 0.7 * (arrivals.mean(0) + 0.9 * expected_momentum)
        assert same(theta, expected)


def test_momentum_at_each_arrival_would_apply_equal_deltas_too_often() -> None:
    b, g, m = 0.9, START.flip(0), START.sin()
    theta, momentum = 0 * START, m.clone()
    for _ in range(4):
        outer.step(Outer(0.7, b), theta, momentum, g.clone(), 1)
    assert same(theta, -0.7 * ((4 + 4 * b + 3 * b**2 + 2 * b**3 + b**4) * g + b**2 * (1 + b + b**2 + b**3) * m))


def test_with_asyncdiloco_a_slower_learner_takes_fewer_steps_and_nobody_waits() -> None:
    tape = Tape("asyncdiloco(every=16)", (0.1, 0.1, 0.3), 600)
    pushes = [push for pushes in tape.rounds[3:-6] for push in pushes]
    assert {(push.contributor, push.steps) for push in pushes} == {("learner-0", 16), ("learner-1", 16), ("learner-2", 5)}
    assert {factor for closed in tape.closed[3:-6] for factor in closed.factors} == {1 / 3}


@pytest.mark.parametrize("learners", [1, 4, 16])
def test_a_radial_merge_keeps_the_length_that_a_mean_loses(learners: int) -> None:
    deltas = torch.randn(learners, 2, 10_000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    merged = outer.radial_mean(((x.flatten(), 1 / learners) for x in deltas), [10_000] * 2, [False, True]).view(2, -1)
    assert float(merged[0].norm()) == pytest.approx(float(deltas[:, 0].norm(dim=1).mean()), rel=1e-12)
    assert same(merged[1], deltas[:, 1].mean(0)) and float(merged[1].norm()) == pytest.approx(100 / learners**0.5, rel=0.03)


@pytest.mark.parametrize(("dtype", "value"), [(torch.float32, 1e-40), (torch.float16, 1e-7)])
def test_a_radial_merge_takes_a_delta_that_is_nearly_zero(dtype: torch.dtype, value: float) -> None:
    delta = torch.full((1,), value, dtype=dtype)
    assert torch.equal(outer.radial_mean([(delta, 1.0)], [1], [False]), delta)


def test_the_learners_of_one_region_are_an_asynchronous_parameter_server_for_deltas() -> None:
    tape = Tape("sync", (0.1,), 1)
    learners = [Replica(*tape._make(), None) for _ in range(3)]
    region, server, pulled = RegionalWork(learners[0].layout), START.clone(), [START] * 3
    for replica in learners:
        replica.keep_state()
        replica.set_kind("local")
    for turn, number in enumerate([0, 1, 0, 2, 2, 1, 0, 0, 2]):
        replica, trained = learners[number], alone(number, 3, pulled[number], 3 * turn)
        replica.layout.scatter(trained, replica.parameters)
        shift = region.share(number, Version(1, 0), replica.unmerged_work(()), range(3))
        replica.shift(sums.encode(shift, "none").to_bytes(), ())
        server = pulled[number] = server - (pulled[number] - trained) / 3
        assert same(replica.parameters[0].detach().flatten(), server)
    assert same(START - sum(replica.take_delta().flat for replica in learners) / 3, server), "no work is pushed twice"


@pytest.mark.parametrize("strategy", ["sync", "async", "stale(s=0)", "sync until rounds=4; async until rounds=9; sync"])
@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.Adagrad, torch.optim.SparseAdam])
def test_sparse_gradients_travel_as_rows_and_give_the_result_of_plain_torch(strategy: str, optimizer: Any) -> None:
    def make() -> tuple[list[nn.Module], list[torch.optim.Optimizer]]:
        torch.manual_seed(0)
        model = nn.ModuleList([nn.Linear(4, 4), nn.Embedding(5000, 4, sparse=True), nn.Linear(4, 1)]).double()
        if optimizer is torch.optim.SparseAdam:
            return [model.requires_grad_(False)], [optimizer(model[1].requires_grad_().parameters(), lr=LR)]
        return [model], [optimizer(model.parameters(), lr=LR)]

    def train(models: list[Any], optimizers: list[torch.optim.Optimizer], unit: Any) -> float:
        optimizers[0].zero_grad()
        models[0][2](models[0][0](models[0][1](torch.tensor([7, 7, unit[1], 4999 - unit[1]])))).square().mean().backward()
        optimizers[0].step()
        return 1.0

    cluster = TensorCluster(Script(make, train, lambda _: 0.0, False), 0, parse(strategy), (0.1,), 20, "none")
    sizes: list[int] = []
    cluster.world.before_event = lambda: sizes.extend(
        len(data.data) for learner in cluster.learners.values() for _, data in learner.pushes.values()  # type: ignore[attr-defined]
    )
    cluster.run()
    models, optimizers = make()
    for index in range(20):
        train(models, optimizers, (0, index))
    found = unpack_state(cluster.disk[cluster.reference.snapshot][1].data)[2]
    assert all(same(found[f"param.{name}"], x.detach()) for name, x in models[0].named_parameters() if x.requires_grad)
    assert 0 < max(sizes) < 1000


def test_every_auto_follows_a_link_that_becomes_slow_and_recovers() -> None:
    def vary_link(cluster: TensorCluster) -> None:
        cluster.spec = msgspec.structs.replace(cluster.spec, moves_codec=True)
        for at_s, delay_s in ((15.0, 1.2), (45.0, 0.0)):
            cluster.world.at(at_s, cluster.network.delays_s.update, {"bulk": delay_s})

    tape = Tape("eager", (0.1, 0.1), 1300, "int8", every="auto", prepare=vary_link)
    found = [(pushes[0].codec, fact.codec, pushes[0].steps) for pushes, fact in zip(tape.rounds, tape.closed, strict=True)]
    phases = [(codecs, [x[2] for x in own]) for codecs, own in itertools.groupby(found[:-2], lambda x: x[0])]
    assert [codec for codec, _ in phases] == ["int8", "int4", "int8"] and {x[1] for x in found} == {"int8", "int4"}
    assert phases[0][1][3] < 12 < 24 < max(phases[1][1]) and phases[2][1][-1] < 12
    assert tape.cluster.world.now_s < 1.05 * 65 + 2, "no learner has waited for the link"
