"""Optimizers and models in the style of other libraries: wrappers as in Opacus and timm, and the layers of Keras 3."""

from __future__ import annotations

import copy
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load
from torch import Tensor, nn
from torch.optim import SGD, Adam, Optimizer

from plesio.errors import UserError
from plesio.integrations.lightning import _validation_period
from plesio.training.launch.supervisor import Supervisor
from plesio.training.learner.momentum import warning_for
from plesio.training.learner.replica import Replica
from plesio.training.prepared.checkpoints import KeepState, steps_taken
from plesio.training.prepared.objects import sort
from plesio.training.run import Run
from plesio.training.strategies.presets import DiLoCo, Sync
from tests.unit.training.test_model_files import Learner, files_of, train
from tests.unit.training.test_user_optimizers import History, Lookahead


class Private(Optimizer):
    """Like DPOptimizer of Opacus: it skips Optimizer.__init__, and replaces the gradients before the inner step."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.original_optimizer = optimizer
        for parameter in self.param_groups[0]["params"]:
            parameter.summed_grad = None

    state = property(lambda self: self.original_optimizer.state)  # type: ignore[assignment]
    param_groups = property(lambda self: self.original_optimizer.param_groups)  # type: ignore[assignment]

    def step(self, closure: Any = None) -> Any:
        for parameter in self.param_groups[0]["params"]:
            parameter.grad = torch.full_like(parameter, 7.0)
        return self.original_optimizer.step()

    def state_dict(self) -> Any:
        return self.original_optimizer.state_dict()

    def load_state_dict(self, state_dict: Any) -> None:
        self.original_optimizer.load_state_dict(state_dict)


class SavedLookahead(Lookahead):
    """Saves its own state and that of the inner optimizer, in a format of its own."""

    def state_dict(self) -> Any:
        return {"fast": self.optimizer.state_dict(), "slow": super().state_dict()}

    def load_state_dict(self, state_dict: Any) -> None:
        super().load_state_dict(state_dict["slow"])
        self.optimizer.load_state_dict(state_dict["fast"])
        self.param_groups = self.optimizer.param_groups


def take_steps(model: nn.Module, optimizer: Optimizer, steps: int) -> None:
    for _ in range(steps):
        model(torch.ones(1, 2)).sum().backward()
        optimizer.step()


@pytest.mark.parametrize("wrap", [Private, SavedLookahead])
def test_a_late_learner_keeps_the_runs_state_inside_a_wrapper(wrap: Any) -> None:
    model = nn.Linear(2, 1)
    optimizer = wrap(inner := Adam(model.parameters()))
    Replica([model], [optimizer], None)
    take_steps(model, optimizer, 1)
    checkpoint = copy.deepcopy(optimizer.state_dict())
    take_steps(model, optimizer, 4)
    KeepState(lambda: True).watch([model], [optimizer])
    optimizer.load_state_dict(checkpoint)
    assert inner.state[model.bias]["step"] == 5 and steps_taken([optimizer]) == 5


@pytest.mark.parametrize("wrap", [Private, Lookahead])
def test_a_script_that_trains_alone_counts_the_steps_of_a_wrapper(wrap: Any) -> None:
    model, run = nn.Linear(2, 1), Run(None, first=True)
    take_steps(*run.prepare(model, wrap(Adam(model.parameters()))), 3)
    assert run.step == 3


def test_a_learner_pushes_the_gradient_with_the_wrappers_noise() -> None:
    model = nn.Linear(2, 1)
    replica = Replica([model], [optimizer := Private(SGD(model.parameters(), lr=0.1))], None)
    replica.set_kind("replicated")
    model(torch.ones(1, 2)).sum().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)  # the learner keeps the gradient from before this call
    optimizer.step()
    assert replica.take_gradient()[0].flat.tolist() == [7.0] * 3


def test_the_summary_says_that_the_epsilon_of_opacus_is_wrong(capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Linear(2, 1)
    Replica([model], [inner := SGD(model.parameters(), lr=0.1)], None)
    assert not capsys.readouterr().err
    Replica([model], [Private(inner).original_optimizer], None)
    supervisor: Any = SimpleNamespace(learners=[SimpleNamespace(name="a", warnings=capsys.readouterr().err.splitlines())])
    supervisor.launcher = SimpleNamespace(secrets=())
    (warning,) = Supervisor.lasting_warnings(supervisor)
    assert "epsilon" in warning and "no privacy guarantee" in warning


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("settings", [{}, {"d": 1e-6, "k": 0}], ids=["plain", "Prodigy"])
def test_the_summary_says_that_a_late_learner_has_lost_its_step_size(settings: dict[str, float], is_late: bool) -> None:
    model = nn.Linear(2, 1)
    replica = Replica([model], [SGD([{"params": model.parameters(), **settings}], lr=1.0)], None)
    text = warning_for(replica.optimizers, DiLoCo(), 2, is_late)
    supervisor: Any = SimpleNamespace(learners=[SimpleNamespace(name="a", warnings=[text])])
    supervisor.launcher = SimpleNamespace(secrets=())
    assert len(Supervisor.lasting_warnings(supervisor)) == bool(settings and is_late)


class KerasLayer(nn.Module):
    """Its statistics and its seed are frozen parameters. Only the lists of Keras tell that `spread` is no weight."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(6, 6)
        self.spread, self.running_var, self.seed, self.quantized = (
            nn.Parameter(torch.ones(2, dtype=dtype), requires_grad=False)
            for dtype in (torch.float32, torch.float32, torch.int32, torch.int8)
        )
        self._non_trainable_variables = [SimpleNamespace(value=x) for x in (self.spread, self.quantized)]
        self._seed_generators = [SimpleNamespace(state=SimpleNamespace(value=self.seed))]

    def forward(self, x: Tensor) -> Any:
        self.spread.mul_(0.5), self.running_var.mul_(0.5), self.seed.add_(1)
        return self.table(x)


@pytest.mark.parametrize("strategy", [Sync(), DiLoCo(every=3)], ids=lambda s: s.name)
@pytest.mark.parametrize("optimized", ["trainable", "floats", "all"])
def test_the_statistics_of_keras_are_merged_without_outer_momentum(strategy: Any, optimized: str) -> None:
    learners = [Learner(seed, KerasLayer()) for seed in range(2)]
    for learner in learners if optimized != "trainable" else ():
        parameters = [p for p in learner.models[0].parameters() if optimized == "all" or p.is_floating_point()]
        learner.replica = Replica(learner.models, [Adam(parameters)], None)
    state, steps = load(files_of(train(learners, strategy))["model.safetensors"]), 2 * strategy.every
    KerasLayer().load_state_dict(state, strict=True)
    assert state["spread"].tolist() == state["running_var"].tolist() == [0.5**steps] * 2
    assert state["seed"].tolist() == [1 + steps] * 2 and "quantized" not in learners[0].replica.base_buffers


def test_any_optimizer_may_have_parameters_that_never_get_a_gradient() -> None:
    model = KerasLayer()
    replica = Replica([model], [optimizer := History([model.seed, model.table.weight], lr=0.1)], None)
    replica.set_kind("replicated")
    model(torch.tensor([1])).sum().backward()
    optimizer.step()
    assert replica.take_gradient()[0].flat.sum() == 6 and replica.optimizers.adopt(Adam(model.parameters()))


def test_refusals_name_the_parameter_and_the_library() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).double())
    with pytest.raises(UserError, match=r"several dtypes \('0.weight' has torch.float32, '1.weight' has torch.float64\)"):
        Replica([model], [Adam(model.parameters())], None)
    adam = type("Adam", (type("Optimizer", (), {}),), {"__module__": "keras"})
    with pytest.raises(UserError, match=r"cannot use keras\.Adam, because it is no subclass of torch's Optimizer"):
        sort([model, adam()], first=True)


@pytest.mark.parametrize(("batches", "validated"), [(20, [12, 20]), (24, [12, 24]), (40, [12, 36, 40]), (5, [5])])
def test_lightning_with_half_an_epoch_as_its_interval_validates_the_last_batch(batches: int, validated: list[int]) -> None:
    periods = {n: _validation_period(0.5, 24, n - 1, n == batches) for n in range(1, batches + 1)}
    assert [n for n, period in periods.items() if n % period == 0 or (n, period) == (batches, float("inf"))] == validated
