"""All kinds of optimizers in synchronous rounds: learners compute what one process would, also after a late join."""

from __future__ import annotations

import contextlib
import inspect
import random
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from plesio.errors import ModelMismatch, UserError
from plesio.training.followers import loading
from plesio.training.learner import replica
from plesio.training.learner.replica import Replica
from plesio.training.learner.user_optimizers import UserOptimizers
from plesio.training.prepared.early_edits import ReplayedEdits
from plesio.training.tensors.flat import Layout, unpack_state
from plesio.training.tensors.optimizers import merge_steps
from plesio.training.tensors.updates import Values

LEARNERS, STEPS, JOINS_AT = 2, 8, 5
Iterate = Callable[[nn.Module, Any, Tensor, Tensor, int], None]


class Lookahead(Optimizer):
    """Lookahead as in timm: without a call of Optimizer.__init__, and with the inner optimizer's groups."""

    def __init__(self, optimizer: Optimizer, k: int = 3, alpha: float = 0.5) -> None:
        self.optimizer, self.k, self.alpha = optimizer, k, alpha
        self.param_groups, self.defaults = optimizer.param_groups, optimizer.defaults
        self.state: Any = defaultdict(dict)
        self._optimizer_step_pre_hooks: Any = OrderedDict()
        self._optimizer_step_post_hooks: Any = OrderedDict()
        for group in self.param_groups:
            group["counter"] = 0

    def step(self, closure: Any = None) -> Any:
        loss = self.optimizer.step(closure)
        for group in self.optimizer.param_groups:
            if group["counter"] == 0:
                for fast in group["params"]:
                    state = self.state[fast]
                    if "slow" not in state:
                        state["slow"] = fast.data.clone()
                    state["slow"] += (fast.data - state["slow"]) * self.alpha
                    fast.data.copy_(state["slow"])
            group["counter"] = (group["counter"] + 1) % self.k
        return loss


class SAM(Optimizer):
    """Sharpness-aware minimization as it is commonly written."""

    def __init__(self, params: Any, base: Any, rho: float = 0.05, **settings: Any) -> None:
        super().__init__(params, dict(rho=rho, **settings))
        self.base_optimizer = base(self.param_groups, **settings)
        self.param_groups = self.base_optimizer.param_groups

    @torch.no_grad()
    def first_step(self, zero_grad: bool = False) -> None:
        norm = torch.stack([p.grad.norm() for g in self.param_groups for p in g["params"] if p.grad is not None]).norm()
        for group in self.param_groups:
            for p in group["params"]:
                self.state[p]["old_p"] = p.data.clone()
                p.add_(p.grad * group["rho"] / (norm + 1e-12))
        if zero_grad:
            self.zero_grad()

    @torch.no_grad()
    def second_step(self, zero_grad: bool = False) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                p.data = self.state[p]["old_p"]
        self.base_optimizer.step()
        if zero_grad:
            self.zero_grad()

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        closure = torch.enable_grad()(closure)
        self.first_step(zero_grad=True)
        closure()
        self.second_step()


class History(Optimizer):
    """An own optimizer with lists, None and counters in its state. It fails without parameters, and writes to `.data`."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr, "calls": 0, "name": "history"})

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        norm = torch.cat([p.grad.flatten() for g in self.param_groups for p in g["params"]]).norm()
        self.state["total"] = {"norm": self.state.get("total", {"norm": 0.0})["norm"] + float(norm)}
        for group in self.param_groups:
            group["calls"] += 1
            for p in group["params"]:
                state = self.state[p]
                state.setdefault("last", [])
                state["never"] = None
                state["last"] = [*state["last"][-2:], p.grad.clone()]
                p.data.sub_(group["lr"] / (1 + group["calls"]) * sum(state["last"]) / (1 + self.state["total"]["norm"]))


class Warmed(torch.optim.AdamW):
    """A subclass that calls the step of its base class."""

    def step(self, closure: Any = None) -> Any:
        loss = super().step(closure)
        for group in self.param_groups:
            for p in group["params"]:
                p.data.mul_(0.999)
        return loss


class Langevin(torch.optim.SGD):
    """Adds noise to each step."""

    def step(self, closure: Any = None) -> Any:
        loss = super().step(closure)
        for group in self.param_groups:
            for p in group["params"]:
                p.data.add_(torch.randn_like(p), alpha=0.01)
        return loss


class View(Optimizer):
    """Like the wrapper of Accelerate, it has no state of its own, and steps only when it wants to."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer
        self.calls = 0

    state = property(lambda self: self.optimizer.state)  # type: ignore[assignment]
    param_groups = property(lambda self: self.optimizer.param_groups)  # type: ignore[assignment]

    def step(self, closure: Any = None) -> Any:
        self.calls += 1
        return self.optimizer.step(closure) if self.calls % 2 else None


def model_of(device: str = "cpu") -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3, bias=False)).double().to(device)


def two_groups(model: Any) -> list[dict[str, Any]]:
    return [{"params": [model[2].weight], "lr": 0.03}, {"params": model[0].parameters()}]


MAKERS: dict[str, Callable[[Any], Any]] = {
    "sgd": lambda m: torch.optim.SGD(m.parameters(), lr=0.1),
    "sgd, momentum": lambda m: torch.optim.SGD(two_groups(m), lr=0.1, momentum=0.9, nesterov=True),
    "adam, amsgrad": lambda m: torch.optim.Adam(m.parameters(), lr=0.01, amsgrad=True),
    "adamw, fused": lambda m: torch.optim.AdamW(m.parameters(), lr=0.01, fused=True),
    "adamw, foreach": lambda m: torch.optim.AdamW(two_groups(m), lr=0.01, foreach=True),
    "adamw, tensor rate": lambda m: torch.optim.AdamW(m.parameters(), lr=torch.tensor(0.01), foreach=False),
    "rmsprop": lambda m: torch.optim.RMSprop(m.parameters(), lr=0.01, momentum=0.5, centered=True),
    "adagrad": lambda m: torch.optim.Adagrad(m.parameters(), lr=0.1),
    "nadam": lambda m: torch.optim.NAdam(m.parameters(), lr=0.01),
    "radam": lambda m: torch.optim.RAdam(m.parameters(), lr=0.01),
    "adamax": lambda m: torch.optim.Adamax(m.parameters(), lr=0.01),
    "adadelta": lambda m: torch.optim.Adadelta(m.parameters()),
    "rprop": lambda m: torch.optim.Rprop(m.parameters()),
    "asgd": lambda m: torch.optim.ASGD(m.parameters(), lr=0.01, t0=3),
    "adafactor": lambda m: torch.optim.Adafactor(m.parameters()),
    "lbfgs, one evaluation": lambda m: torch.optim.LBFGS(m.parameters(), lr=0.01, max_iter=1),
    "lbfgs": lambda m: torch.optim.LBFGS(m.parameters(), lr=0.01),
    "lookahead": lambda m: Lookahead(torch.optim.Adam(m.parameters(), lr=0.01)),
    "lookahead, sgd": lambda m: Lookahead(torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.9)),
    "own": lambda m: History(m.parameters(), lr=0.5),
    "subclass": lambda m: Warmed(m.parameters(), lr=0.01),
}


def loss_of(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return nn.functional.mse_loss(model(x), y)


def plain(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    optimizer.zero_grad()
    loss_of(model, x, y).backward()
    optimizer.step()


def with_closure(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = loss_of(model, x, y)
        loss.backward()
        return loss

    optimizer.step(closure)


class Learner:
    """A learner without a network. Its rounds are those of `--strategy sync`."""

    def __init__(self, make: Callable[[Any], Any], state: bytes | None = None, device: str = "cpu") -> None:
        self.model = model_of(device)
        made = make(self.model)
        self.optimizers = made if isinstance(made, list) else [made]
        self.replica = Replica([self.model], self.optimizers, None)
        if state is not None:
            _, flat, tensors = unpack_state(state)
            self.replica.load(flat, tensors)
        self.replica.set_kind("replicated")


def train(make: Callable[[Any], Any], iterate: Iterate, device: str = "cpu") -> tuple[list[Learner], nn.Module]:
    """Train with two learners, one of which is replaced, and alone on the joined batches. Returns all of them."""
    torch.manual_seed(1)
    x, y = (torch.randn(STEPS, LEARNERS, 4, width).double().to(device) for width in (4, 3))
    alone = model_of(device)
    its_optimizer = make(alone)
    for count in range(STEPS):
        iterate(alone, its_optimizer, x[count].flatten(0, 1), y[count].flatten(0, 1), count)
    learners = [Learner(make, None, device)]
    learners += [Learner(make, learners[0].replica.copy_state()(), device) for _ in range(1, LEARNERS)]
    for count in range(STEPS):
        if count == JOINS_AT:
            learners[1] = Learner(make, learners[0].replica.copy_state()(), device)
        for number, learner in enumerate(learners):
            made = learner.optimizers if len(learner.optimizers) > 1 else learner.optimizers[0]
            iterate(learner.model, made, x[count, number], y[count, number], count)
        pushes = [learner.replica.take_gradient() for learner in learners]
        mean = sum(gradient.flat for gradient, _ in pushes) / LEARNERS
        for learner in learners:
            learner.replica.advance(
                "gradient", Values.whole(mean.clone()), b"", merge_steps([step for _, step in pushes], [1.0] * LEARNERS)
            )
    return learners, alone


def plain_state(learner: Learner) -> Any:
    """Return the states of all optimizers, with numbers instead of tensors."""

    def plain(value: Any) -> Any:
        if isinstance(value, Tensor):
            return value.dtype, value.tolist()
        if isinstance(value, dict):
            return {key: plain(part) for key, part in value.items()}
        return [plain(part) for part in value] if isinstance(value, list) else value

    names = {parameter: name for name, parameter in learner.model.named_parameters()}
    found = []
    for optimizer in learner.replica.optimizers.steppers:
        groups = [{k: v for k, v in group.items() if k != "params"} for group in optimizer.param_groups]
        found.append((plain(groups), plain({names.get(k, k): v for k, v in optimizer.state.items() if v})))
    return found


def check(make: Callable[[Any], Any], iterate: Iterate, device: str = "cpu") -> None:
    learners, alone = train(make, iterate, device)
    start = model_of(device).state_dict()
    for name, expected in alone.state_dict().items():
        assert not torch.equal(expected, start[name])
        torch.testing.assert_close(learners[0].model.state_dict()[name], expected, rtol=0, atol=1e-12)
        assert torch.equal(learners[0].model.state_dict()[name], learners[1].model.state_dict()[name])
    assert plain_state(learners[0]) == plain_state(learners[1])


@pytest.mark.parametrize("name", [name for name in MAKERS if name != "lbfgs"])
def test_learners_compute_what_one_process_does_and_a_late_one_has_the_same_state(name: str) -> None:
    check(MAKERS[name], with_closure if name.startswith("lbfgs") else plain)


def sharpness_aware(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    loss_of(model, x, y).backward()
    optimizer.first_step(zero_grad=True)
    loss_of(model, x, y).backward()
    optimizer.second_step(zero_grad=True)


def test_sam_averages_the_gradients_of_its_second_step() -> None:
    learners, _ = train(lambda m: SAM(m.parameters(), torch.optim.SGD, lr=0.1, momentum=0.9), sharpness_aware)
    start = model_of().state_dict()
    for name, value in learners[0].model.state_dict().items():
        assert not torch.equal(value, start[name])
        assert torch.equal(value, learners[1].model.state_dict()[name])


def rate_by_hand(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    """Divide the rate once. A learner that joins later has missed this."""
    if count == 3:
        for group in optimizer.param_groups:
            group["lr"] /= 10
    plain(model, optimizer, x, y, count)


def accumulating(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    """Keep the gradients as zeros instead of None."""
    loss_of(model, x, y).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1e9)
    optimizer.step()
    optimizer.zero_grad(set_to_none=False)


@pytest.mark.parametrize("iterate", [rate_by_hand, accumulating, with_closure])
def test_ordinary_loops(iterate: Iterate) -> None:
    check(lambda m: torch.optim.AdamW(m.parameters(), lr=0.01), iterate)


def test_learners_draw_equal_random_numbers_for_a_step() -> None:
    torch.manual_seed(0)
    learners, _ = train(lambda m: Langevin(m.parameters(), lr=0.1), plain)
    for name, value in learners[0].model.state_dict().items():
        assert torch.equal(value, learners[1].model.state_dict()[name])


def test_a_wrapper_without_a_state_of_its_own_steps_when_its_optimizer_does() -> None:
    learner, steps = Learner(lambda m: View(torch.optim.SGD(m.parameters(), lr=0.1))), []
    learner.replica.optimizers.after_step = lambda *_: steps.append(1)
    for expected in (1, 1, 2):
        loss_of(learner.model, torch.ones(2, 4).double(), torch.ones(2, 3).double()).backward()
        learner.optimizers[0].step()
        assert len(steps) == expected


def two_optimizers(model: nn.Module, optimizers: Any, x: Tensor, y: Tensor, count: int) -> None:
    """One optimizer steps each time, and the other one every second time."""
    optimizers[count % 2].zero_grad()
    loss_of(model, x, y).backward()
    optimizers[count % 2].step()


@pytest.mark.newer
def test_two_optimizers_on_one_model() -> None:
    check(lambda m: [torch.optim.Muon([m[0].weight]), torch.optim.AdamW([m[0].bias, m[2].weight])], two_optimizers)


def second_closure(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    loss_of(model, x, y).backward()
    with_closure(model, optimizer, x, y, count)


@pytest.mark.parametrize("make", [lambda m: SAM(m.parameters(), torch.optim.SGD, lr=0.1), MAKERS["lbfgs"]])
def test_optimizers_that_need_several_gradients_in_one_step_are_refused(make: Any) -> None:
    with pytest.raises(UserError, match="its closure .* use `--strategy localsgd`"):
        train(make, second_closure)


@pytest.fixture
def joined() -> Iterator[Callable[[Callable[[Any], Any]], Learner]]:
    """Return a function that makes a learner. While the test runs, this learner refuses other optimizers."""
    with contextlib.ExitStack() as hooks:

        def join(make: Callable[[Any], Any]) -> Learner:
            learner = Learner(make)
            hooks.enter_context(learner.replica.optimizers.watch_others())
            return learner

        yield join


def second_phase(model: Any, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    """After four steps, a new optimizer trains the model."""
    if count >= 4:
        if not hasattr(model, "second"):
            model.second = torch.optim.Adam(model.parameters(), lr=0.01)
        optimizer = model.second
    plain(model, optimizer, x, y, count)


def test_an_optimizer_that_the_script_makes_later_is_synchronized(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.ExitStack() as hooks:

        class Watching(UserOptimizers):
            def __init__(self, *args: Any) -> None:
                super().__init__(*args)
                hooks.enter_context(self.watch_others())

        monkeypatch.setattr(replica, "UserOptimizers", Watching)
        check(MAKERS["sgd, momentum"], second_phase)


def test_a_learner_can_get_the_step_of_an_optimizer_before_its_script_has_made_it(joined: Any) -> None:
    first, second = joined(MAKERS["sgd"]), joined(MAKERS["sgd"])
    x, y = torch.ones(2, 4).double(), torch.ones(2, 3).double()
    for learner, others in ((first, [second]), (second, [first])):
        second_phase(learner.model, None, x, y, 4)
        gradient, step = learner.replica.take_gradient()
        for each in (learner, *others):
            each.replica.advance("gradient", Values.whole(gradient.flat.clone()), b"", step)
    for name, value in first.model.state_dict().items():
        assert torch.equal(value, second.model.state_dict()[name])


def test_an_optimizer_that_was_not_prepared_is_refused_if_it_trains_frozen_parameters(joined: Any) -> None:
    def frozen(model: Any) -> Any:
        model[0].requires_grad_(False)
        return torch.optim.SGD(model[2].parameters(), lr=0.1)

    learner = joined(frozen)
    learner.model.requires_grad_(True)
    other = torch.optim.SGD(learner.model.parameters(), lr=0.1)
    with pytest.raises(UserError, match="'0.weight', which was frozen .* to the first optimizer, before run.prepare"):
        plain(learner.model, other, torch.ones(2, 4).double(), torch.ones(2, 3).double(), 0)


def test_a_change_of_one_number_in_a_frozen_parameter_is_noticed(joined: Any) -> None:
    def frozen(model: Any) -> Any:
        model[0].requires_grad_(False)
        return torch.optim.SGD(model[2].parameters(), lr=0.1)

    learner = joined(frozen)
    learner.replica.keep_state()
    learner.replica.check_frozen()
    learner.model[0].weight.data.add_(1e3).sub_(1e3)  # like an adapter that is merged for an evaluation
    learner.replica.check_frozen()
    learner.replica.keep_state()
    assert "buffer.=0.weight" not in learner.replica.state_tensors()
    learner.model[0].weight.data[0, 0] += 1
    assert "buffer.=0.weight" in learner.replica.state_tensors()
    with pytest.raises(UserError, match=r"changes the frozen parameter '0\.weight'"):
        learner.replica.check_frozen()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool])
def test_pruning_half_of_a_frozen_mask_is_noticed(dtype: torch.dtype) -> None:
    model = torch.nn.Linear(32, 32)
    model.mask = torch.nn.Parameter(torch.ones(32, 32, dtype=dtype), requires_grad=False)
    replica = Replica([model], [torch.optim.SGD([model.weight, model.bias])], None)
    replica.keep_state()
    model.mask[:16] = 0
    with pytest.raises(UserError, match="changes the frozen parameter"):
        replica.check_frozen()


def test_a_frozen_parameter_that_drifts_slowly_is_noticed() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2).requires_grad_(False), torch.nn.Linear(2, 1))
    replica = Replica([model], [torch.optim.SGD(model[1].parameters())], None)
    replica.keep_state()
    with pytest.raises(UserError, match="changes the frozen parameter"):
        for _ in range(200):
            model[0].weight.data.mul_(1 + 1e-6)
            replica.check_frozen()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_frozen_parameter_may_be_rounded_before_each_push(dtype: torch.dtype, capsys: pytest.CaptureFixture[str]) -> None:
    """With 16 bits, plesio cannot tell that from a small adapter that stays merged, so it warns."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4).requires_grad_(False).to(dtype), torch.nn.Linear(4, 1))
    replica = Replica([model], [torch.optim.SGD(model[1].parameters())], None)
    replica.keep_state()
    weight = model[0].weight.data
    for _ in range(4):
        weight.copy_(weight.nextafter(2 * weight))
        replica.check_frozen()
    assert capsys.readouterr().err.count("has slightly changed the frozen parameter") == (dtype == torch.bfloat16)


def test_a_frozen_embedding_may_limit_the_norms_of_its_rows() -> None:
    model = torch.nn.Sequential(torch.nn.Embedding.from_pretrained(torch.ones(3, 4), max_norm=1), torch.nn.Linear(4, 1))
    replica = Replica([model], [torch.optim.SGD(model[1].parameters())], None)
    replica.keep_state()
    model(torch.tensor([0]))
    assert model[0].weight[0, 0] < 1
    replica.check_frozen()


def test_an_optimizer_of_another_model_is_only_announced(joined: Any, capfd: pytest.CaptureFixture[str]) -> None:
    joined(MAKERS["sgd"])
    for _ in range(2):
        other = model_of()
        plain(other, MAKERS["sgd"](other), torch.ones(2, 4).double(), torch.ones(2, 3).double(), 0)
    assert capfd.readouterr().err.count("SGD trains a model that run.prepare(...) did not get") == 1


def test_a_parameter_that_was_frozen_at_first_needs_the_optimizer_from_the_start(joined: Any) -> None:
    def frozen(model: Any) -> Any:
        model[0].requires_grad_(False)
        return torch.optim.SGD(model[2].parameters(), lr=0.1)

    learner = joined(frozen)
    learner.model.requires_grad_(True)
    learner.optimizers[0].add_param_group({"params": learner.model[0].parameters()})  # type: ignore[index]
    with pytest.raises(UserError, match="'0.weight', which was frozen .* including frozen ones, to the first optimizer"):
        plain(learner.model, learner.optimizers[0], torch.ones(2, 4).double(), torch.ones(2, 3).double(), 0)


def test_parameters_outside_of_the_models_are_refused(joined: Any) -> None:
    with pytest.raises(UserError, match=r"a parameter of shape \(3,\) that belongs to no model .* give its module"):
        joined(lambda m: torch.optim.SGD([*m.parameters(), nn.Parameter(torch.zeros(3))], lr=0.1))


def unfreezing(model: Any, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    """The first layer is frozen for four steps."""
    model[0].requires_grad_(count >= 4)
    plain(model, optimizer, x, y, count)


def test_frozen_parameters_of_an_optimizer_can_be_trained_later() -> None:
    check(MAKERS["adamw, foreach"], unfreezing)


def adding_a_group(model: Any, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    if count == 2:
        optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.003})
    plain(model, optimizer, x, y, count)


def test_a_group_can_be_added_later_but_a_learner_without_it_cannot_join() -> None:
    with pytest.raises(UserError, match="1 parameter groups here, but 2 on another learner"):
        train(lambda m: torch.optim.AdamW(m[2].parameters(), lr=0.01), adding_a_group)


class Hidden(Optimizer):
    """Keeps its parameters in a list of its own."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {})
        self.params = [p for group in self.param_groups for p in group["params"]]

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for p in self.params:
            p.data = p.data - 0.1 * p.grad


def test_an_optimizer_that_changes_parameters_outside_of_its_groups_is_refused() -> None:
    with pytest.raises(UserError, match="Hidden changes parameters that are not in its `param_groups`"):
        train(lambda m: Hidden(m.parameters()), plain)


def scaled(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    """A loop with torch's GradScaler, which clips the gradients in every second step."""
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    optimizer.zero_grad()
    scaler.scale(loss_of(model, x, y)).backward()
    if count % 2:
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1e9)
    scaler.step(optimizer)
    scaler.update()


@pytest.mark.parametrize("name", ["adamw, fused", "adamw, foreach"])
def test_scaled_gradients(name: str) -> None:
    check(MAKERS[name], scaled)


@pytest.mark.parametrize("kind", ["replicated", "local"])
@pytest.mark.parametrize("name", ["adamw, fused", "adamw, foreach"])
def test_a_step_that_the_scaler_skips_does_not_count(name: str, kind: Any) -> None:
    learner, steps = Learner(MAKERS[name]), []
    learner.replica.set_kind(kind)
    learner.replica.optimizers.after_step = lambda *_: steps.append(1)
    before = {key: value.clone() for key, value in learner.model.state_dict().items()}
    for target, expected in ((torch.inf, 0), (1.0, 1)):
        x, y = torch.ones(2, 4).double(), torch.full((2, 3), target).double()
        scaled(learner.model, learner.optimizers[0], x, y, 0)
        assert len(steps) == expected
        if not expected:
            assert all(torch.equal(value, before[key]) for key, value in learner.model.state_dict().items())


@pytest.mark.gpu
@pytest.mark.parametrize("options", [{"capturable": True}, {"fused": True}, {"foreach": True}, {}], ids=str)
@pytest.mark.parametrize("name", ["Adam", "AdamW", "NAdam", "ASGD", "RMSprop", "SGD"])
def test_optimizers_on_a_gpu(name: str, options: dict[str, bool]) -> None:
    kind = getattr(torch.optim, name)
    if options.keys() <= inspect.signature(kind).parameters.keys():
        check(lambda m: kind(m.parameters(), lr=0.01, **options), plain, "cuda")


def test_an_earlier_rate_holds_only_within_a_step() -> None:
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    replica, before = Replica([model], [optimizer], None), model.weight.item()
    replica.set_kind("local")
    replica.optimizers.rates_of_step = [(optimizer.param_groups[0], 0.25)]
    model.weight.sum().backward()
    optimizer.step()
    assert model.weight.item() == pytest.approx(before - 0.25) and optimizer.param_groups[0]["lr"] == 1.0


class Container(Optimizer):
    """Steps a list of optimizers, as torchtitan does. It also takes an argument, as Sophia does."""

    def __init__(self, model: Any) -> None:
        self.optimizers = [torch.optim.AdamW(model[index].parameters(), 0.01) for index in (0, 2)]
        self.schedulers = [torch.optim.lr_scheduler.StepLR(x, 99) for x in self.optimizers]
        super().__init__(model.parameters(), {"lr": 0.01})

    def step(self, closure: Any = None, times: int = 1) -> None:
        for optimizer in self.optimizers * times:
            optimizer.step()


def test_a_list_of_inner_optimizers_and_the_arguments_of_a_step_are_synchronized() -> None:
    def twice(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
        optimizer.zero_grad()
        loss_of(model, x, y).backward()
        optimizer.step(times=2)

    check(Container, twice)


def test_the_users_hook_runs_once_in_a_step() -> None:
    def halve(optimizer: Optimizer, *_: object) -> None:
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.grad /= 2

    def make(model: Any) -> Optimizer:
        (optimizer := MAKERS["sgd"](model)).register_step_pre_hook(halve)
        return optimizer

    check(make, plain)


def test_a_loaded_state_follows_a_later_change_of_the_memory_format() -> None:
    def transposing(model: Any, *args: Any) -> None:
        model[0].weight.data = model[0].weight.data.T.contiguous().T
        plain(model, *args)

    check(MAKERS["adamw, fused"], transposing)


def test_a_hook_that_the_script_adds_later_changes_the_first_gradient() -> None:
    learner = Learner(MAKERS["sgd"])
    with learner.replica.optimizers.watch_others():
        learner.optimizers[0].register_step_pre_hook(lambda *_: learner.model.zero_grad(set_to_none=False))
        plain(learner.model, learner.optimizers[0], torch.ones(1, 4).double(), torch.ones(1, 3).double(), 0)
    assert not learner.replica.take_gradient()[0].flat.any()


def test_learners_stay_equal_if_the_arguments_of_their_steps_differ() -> None:
    def by_batch(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
        loss_of(model, x, y).backward()
        optimizer.step(times=1 + bool(x.sum() > 0))

    (first, second), _ = train(Container, by_batch)
    assert plain_state(first) == plain_state(second)


class Counting(Optimizer):
    """Counts its steps outside of its `state`."""

    def __init__(self, model: Any) -> None:
        super().__init__(model.parameters(), {"counts": torch.zeros(2)})
        self.count, self.history = torch.zeros(()), []

    def step(self, closure: Any = None) -> None:
        self.count += 1
        self.history.append(1)
        self.param_groups[0]["counts"] += 1


def test_an_optimizers_own_attributes_change_once_in_a_step() -> None:
    (optimizer,) = train(Counting, plain)[0][0].optimizers
    assert optimizer.count == len(optimizer.history) == optimizer.param_groups[0]["counts"][0] == STEPS


def test_complex_parameters_are_refused() -> None:
    model = nn.Linear(2, 2, dtype=torch.complex64)
    with pytest.raises(UserError, match="view_as_real"):
        Replica([model], [torch.optim.Adam(model.parameters())], None)


class Drawing(Optimizer):
    """Notes the random numbers of each step."""

    def __init__(self, model: Any) -> None:
        super().__init__(model.parameters(), {})

    def step(self, closure: Any = None) -> None:
        self.state.setdefault("drawn", []).extend([torch.rand(()).item(), random.random(), np.random.rand()])


def test_each_step_has_new_random_numbers_even_if_the_gradient_stays_the_same() -> None:
    def constant(model: nn.Module, optimizer: Any, *_: Any) -> None:
        optimizer.zero_grad()
        model[0].weight.sum().backward()
        optimizer.step()

    first, second = (learner.optimizers[0].state["drawn"] for learner in train(Drawing, constant)[0])
    assert len(set(first)) == 3 * STEPS and first == second


class Adapted(nn.Linear):
    """Like a layer of loralib, it merges its adapter in `eval()`, and removes it in `train()`."""

    def __init__(self) -> None:
        super().__init__(8, 8)
        self.lora_A, self.merged, self.merge_weights = nn.Parameter(torch.randn(8, 8)), False, True

    def train(self, mode: bool = True) -> Any:
        self.mode = mode
        if self.merge_weights and self.merged == mode:
            self.weight.data += -self.lora_A.data if mode else self.lora_A.data
            self.merged = not mode
        return super().train(mode)


@pytest.mark.parametrize("result", [{"loss": 1.0}, None, torch.ones(2)])
def test_an_evaluation_that_returns_no_number_is_named(result: Any) -> None:
    model = nn.Linear(1, 1)
    with pytest.raises(UserError, match="the function of `evaluate=` returned a .*; return one number"):
        Replica([model], [torch.optim.SGD(model.parameters())], lambda _: result).measure_loss()


@pytest.mark.parametrize("kind", ["replicated", "served", "local"])
def test_an_evaluation_leaves_no_adapter_merged(kind: Any) -> None:
    model = nn.Sequential(layer := Adapted(), nn.BatchNorm1d(8).eval())
    learner, before = Replica([model], [torch.optim.SGD(model.parameters())], lambda _: layer.mode), layer.weight.clone()
    learner.keep_state()
    learner.set_kind(kind)
    assert learner.measure_loss() == 0 and layer.mode and layer.merge_weights
    assert not layer.merged and torch.equal(layer.weight, before)
    assert [module.training for module in model.modules()] == [True, True, False]


def test_an_evaluation_inside_autocast_measures_the_merged_version() -> None:
    nn.init.zeros_((model := nn.Linear(1, 1, bias=False)).weight)
    learner = Replica([model], [torch.optim.SGD(model.parameters())], lambda model: model(torch.ones(1)))
    learner.keep_state()
    learner.set_kind("local")
    nn.init.ones_(model.weight)
    with torch.autocast("cpu"):
        assert [model(torch.ones(1)).item(), learner.measure_loss(), model(torch.ones(1)).item()] == [1, 0, 1]


def test_a_follower_refuses_a_merged_adapter() -> None:
    assert loading.match([model := Adapted()], model.state_dict())
    with pytest.raises(ModelMismatch, match="unmerged"):
        loading.match([model.eval()], model.state_dict())


class WithTensors(Optimizer):
    """Keeps tensors in its groups, as optimi's optimizers and Prodigy do. It creates one of them in its first step."""

    def __init__(self, model: Any) -> None:
        super().__init__(model.parameters(), {"step": torch.tensor(0, dtype=torch.int32)})

    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            rate = group.setdefault("sum", torch.zeros(1)).add_(0.01)[0] / group["step"].add_(2)
            for parameter in group["params"]:
                parameter.data -= rate * parameter.grad


class WithProperty(Optimizer):
    """Shows the groups of its inner optimizer, as the Lookahead of pytorch_optimizer does."""

    param_groups = property(lambda self: self.optimizer.param_groups)

    def __init__(self, model: Any) -> None:
        self.optimizer, self.state, self.defaults = MAKERS["sgd"](model), defaultdict(dict), {}
        self._optimizer_step_pre_hooks, self._optimizer_step_post_hooks = OrderedDict(), OrderedDict()

    def step(self, closure: Any = None) -> None:
        self.optimizer.step()


@pytest.mark.parametrize("make", [WithTensors, WithProperty])
def test_groups_may_have_tensors_or_be_a_property(make: Any) -> None:
    check(make, plain)


@pytest.mark.parametrize("due", [False, True])
def test_a_replay_does_not_reset_the_optimizer_again(due: bool) -> None:
    (first, late), _ = train(MAKERS["adamw, fused"], plain)
    (edits := ReplayedEdits(SimpleNamespace(replica=late.replica))).after_pass()
    for learner in (late, first) if due else (late,):
        for state in learner.optimizers[0].state.values():
            state["exp_avg"].zero_()
    edits.undo()
    edits.settle(due=due)
    assert plain_state(late) == plain_state(first)


def test_a_closure_may_change_the_weights_in_a_step_that_is_skipped() -> None:
    weight = torch.nn.Parameter(torch.full((2,), 3.0))
    optimizer = torch.optim.Adam([weight])
    UserOptimizers([optimizer], Layout.of({"weight": weight}), [weight], {}).skipping = True

    def closure() -> float:
        weight.detach().clamp_(max=1)
        weight.sum().backward()
        return 0.0

    optimizer.step(closure)
    assert weight.tolist() == [1, 1] and not optimizer.state
