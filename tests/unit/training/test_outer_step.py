"""The outer optimizer's momentum adapts, and a part of a round is a part of a step."""

from __future__ import annotations

import pytest
import torch

from plesio.training.core.start import chance_cosine
from plesio.training.strategies import outer
from plesio.training.strategies.base import Outer

RULE = Outer(0.9, 0.9, adaptive=True)


def state(numel: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    return torch.zeros(numel), torch.zeros(numel), torch.zeros(outer.BLOCKS, 2, dtype=torch.float64)


def test_deltas_that_agree_gain_momentum_and_deltas_that_turn_round_lose_it() -> None:
    theta, momentum, agreement = state(64)
    moved = []
    for _ in range(40):
        before = theta.clone()
        outer.adaptive_step(RULE, theta, momentum, torch.ones(64), 0.0, 1.0, agreement)
        moved.append(float((before - theta).mean()))
    assert abs(moved[0] - 0.9) < 1e-6  # the first step is plain averaging
    assert moved == sorted(moved)
    assert 3.0 < moved[-1] < 9.0  # 9 is the limit with a fixed momentum of .9
    before = theta.clone()
    outer.adaptive_step(RULE, theta, momentum, -torch.ones(64), 0.0, 1.0, agreement)
    torch.testing.assert_close(theta - before, torch.full((64,), 0.9))


def test_random_deltas_are_only_averaged() -> None:
    theta, momentum, agreement = state(8000)
    total = torch.zeros(8000)
    generator = torch.Generator().manual_seed(0)
    for _ in range(50):
        delta = torch.randn(8000, generator=generator)
        total += delta
        outer.adaptive_step(RULE, theta, momentum, delta, 0.0, 1.0, agreement)
    assert (theta + 0.9 * total).norm() < 0.1 * theta.norm()


def test_two_halves_of_a_round_move_the_model_about_as_far_as_the_whole_round() -> None:
    for rule in (RULE, Outer(0.7, 0.9), Outer(1.0, 0.0)):
        ends = []
        for parts in (1, 2):
            theta, momentum, agreement = state(64)
            for _ in range(20 * parts):
                delta = torch.ones(64) / parts
                if rule.adaptive:
                    outer.adaptive_step(rule, theta, momentum, delta, 0.0, 1.0 / parts, agreement)
                else:
                    outer.step(rule, theta, momentum, delta, 2, 1.0 / parts)
            ends.append(float(theta.mean()))
        assert abs(ends[0] / ends[1] - 1.0) < 0.25


@pytest.mark.parametrize(("every", "steps"), [(8, 0), (2, 1000)], ids=["at the start", "short rounds"])
def test_noise_that_the_inner_momentum_repeats_gains_little_outer_momentum(every: int, steps: int) -> None:
    theta, momentum, agreement = state(8000)
    inner, total = torch.zeros(8000), torch.zeros(8000)
    generator = torch.Generator().manual_seed(0)
    for _ in range(50):
        delta = torch.zeros(8000)
        for _ in range(every):
            delta += inner.mul_(0.9).add_(torch.randn(8000, generator=generator))
        total += delta
        outer.adaptive_step(RULE, theta, momentum, delta, chance_cosine(every, steps, every), 1.0, agreement)
    assert theta.norm() < 1.5 * total.norm()
