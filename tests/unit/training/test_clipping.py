"""In synchronous rounds, learners clip the mean gradient as DDP does, or they say that they cannot."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from plesio.errors import CodecError
from plesio.training.tensors.optimizers import Clip, MeanStep, merge_steps, read_step
from tests.unit.training.test_user_optimizers import Iterate, Learner, check, loss_of, model_of

X, Y = torch.linspace(-1, 2, 8).view(2, 4).double(), torch.ones(2, 3).double()
Change = Callable[[list[Any], int], Any]


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def changing(change: Change) -> Iterate:
    def iterate(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
        optimizer.zero_grad(set_to_none=count % 2 == 0)
        for half in (slice(0, None, 2), slice(1, None, 2)):
            loss_of(model, x[half], y[half]).backward()
        change(list(model.parameters()), count)
        optimizer.step()

    return iterate


def in_closure(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    """As Lightning does it."""

    def closure() -> None:
        optimizer.zero_grad()
        loss_of(model, x, y).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)

    optimizer.step(closure)


def after_overflow(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    """The GradScaler skips a step, and lowers its factor, before each real step."""
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for target in (y * math.inf, y):
        optimizer.zero_grad()
        scaler.scale(loss_of(model, x, target)).backward()
        scaler.unscale_(optimizer)
        clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()


def in_two_calls(parameters: list[Any], factor: float) -> None:
    """As accelerate and the Trainer of transformers do it, if `factor` is 1."""
    norm = nn.utils.get_total_norm([p.grad for p in parameters], 3)
    nn.utils.clip_grads_with_norm_(parameters, 0.1, norm * factor)


EXACT: dict[str, Iterate] = {
    "norm": changing(lambda ps, _: clip_grad_norm_(iter(ps), 0.1)),
    "value": changing(lambda ps, _: clip_grad_value_(parameters=ps, clip_value=0.05)),
    "largest value as the norm": changing(lambda ps, _: clip_grad_norm_(ps, 0.1, "inf")),  # type: ignore[arg-type]
    "a part": changing(lambda ps, _: clip_grad_norm_(ps[1:3], max_norm=0.1, norm_type=1)),
    "each parameter, then all": changing(lambda ps, _: [*(clip_grad_norm_(p, 0.2) for p in ps), clip_grad_norm_(ps, 0.25)]),
    "some steps": changing(lambda ps, count: count % 3 or clip_grad_norm_(ps, 0.1 + count / 100)),
    "measured afterwards": changing(lambda ps, _: [clip_grad_norm_(ps, 0.1), clip_grad_norm_(ps, math.inf)]),
    "divided before": changing(lambda ps, _: [[p.grad.div_(3) for p in ps], clip_grad_norm_(ps, 0.1)]),
    "a factor for one parameter": changing(lambda ps, _: ps[0].grad.data.mul_(3)),
    "two calls": changing(lambda ps, _: in_two_calls(ps, 1)),
    "closure": in_closure,
    "scaler": after_overflow,
}


def warnings_of(iterate: Iterate, capsys: pytest.CaptureFixture[str]) -> int:
    learner = Learner(sgd)
    learner.replica.optimizers.clipping.warn_of_differences()
    for count in range(4):
        iterate(learner.model, learner.optimizers[0], X * (count + 1), Y, count)
    return capsys.readouterr().err.count("plesio cannot repeat on the mean")


@pytest.mark.parametrize("name", EXACT)
def test_learners_clip_the_mean_and_do_not_warn(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    check(sgd, EXACT[name])
    assert warnings_of(EXACT[name], capsys) == 0


def test_one_norm_covers_the_parameters_of_two_optimizers() -> None:
    def make(model: nn.Module) -> list[Any]:
        return [torch.optim.SGD(part, lr=0.1) for part in (list(model.parameters())[:2], list(model.parameters())[2:])]

    learner, alone = Learner(make), model_of("cpu")
    for model, optimizers in ((learner.model, learner.optimizers), (alone, make(alone))):
        loss_of(model, X, Y).backward()
        clip_grad_norm_(model.parameters(), 0.1 if model is learner.model else 0.05)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
            if model is learner.model:  # the mean is larger than this learner's gradient, and is clipped to the same norm
                gradient, step = learner.replica.take_gradient()
                learner.replica.advance("gradient", gradient._replace(flat=gradient.flat * 2), b"", step)
    for own, other, start in zip(*(x.parameters() for x in (learner.model, alone, model_of("cpu"))), strict=True):
        torch.testing.assert_close(own - start, 2 * (other - start), rtol=1e-5, atol=0)


def clips_each_part(model: nn.Module, optimizer: Any, x: Tensor, y: Tensor, count: int) -> None:
    optimizer.zero_grad()
    for _ in range(2):
        loss_of(model, x, y).backward()
        clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()


ADDS_AFTERWARDS = changing(lambda ps, _: [clip_grad_norm_(ps, 0.1), ps[0].grad.data.add_(1)])
DIFFERENT: dict[str, Iterate] = {
    "clamped by hand": changing(lambda ps, _: [p.grad.data.clamp_(-0.05, 0.05) for p in ps]),
    "normalized by hand": changing(lambda ps, _: torch._foreach_div_(g := [p.grad for p in ps], float(g[0].norm()))),
    "a norm of its own": changing(lambda ps, _: in_two_calls(ps, 1.5)),
    "changed afterwards": ADDS_AFTERWARDS,
    "clipped during accumulation": clips_each_part,
}


@pytest.mark.parametrize("name", DIFFERENT)
def test_a_change_that_is_not_repeated_on_the_mean_is_reported_once(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert warnings_of(DIFFERENT[name], capsys) == 1


@pytest.mark.parametrize(
    ("kind", "iterate"),
    [
        ("replicated", ADDS_AFTERWARDS),
        ("replicated", changing(lambda ps, _: [ps[0].grad.fill_(math.inf), clip_grad_value_(ps, 0.1)])),
        ("served", EXACT["norm"]),
    ],
)
def test_otherwise_a_learner_pushes_the_gradient_as_its_script_has_left_it(kind: Any, iterate: Iterate) -> None:
    learner = Learner(sgd)
    learner.replica.set_kind(kind)
    iterate(learner.model, learner.optimizers[0], X, Y, 0)
    gradient, step = learner.replica.optimizers.take_gradient()
    assert torch.equal(gradient.flat, torch.cat([p.grad.flatten() for p in learner.replica.parameters]))  # type: ignore[union-attr]
    assert read_step(step).clips == ()


def test_the_norm_includes_parameters_that_only_another_learner_has_used() -> None:
    steps = [MeanStep((), (unused,), None, (Clip((0, 3 - unused), 1, 2),)) for unused in (1, 2)]
    merged = read_step(merge_steps([msgspec.msgpack.encode(step) for step in steps], [1, 1]))
    assert merged.clips == (Clip((0, 1, 2), 1, 2),)


def test_the_script_gets_the_norm_of_its_own_gradient() -> None:
    norms, learner = [], Learner(sgd)
    for model in (learner.model, model_of("cpu")):
        loss_of(model, X, Y).backward()
        norms.append([float(clip_grad_norm_(model.parameters(), 0.1)) for _ in range(2)])
    assert norms[0] == norms[1] and norms[0][0] > 0.1 > norms[0][1]


@pytest.mark.parametrize("clip", [Clip((0,), math.nan, None), Clip((0,), -1, 2), Clip((0,), 1, 0), Clip((0,) * 9, 1, 2)])
def test_the_synchronizer_refuses_absurd_clipping(clip: Clip) -> None:
    with pytest.raises(CodecError, match="invalid settings for clipping"):
        read_step(msgspec.msgpack.encode(MeanStep((), clips=(clip,))))
