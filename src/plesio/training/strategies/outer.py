"""The outer optimizer: it applies the merged delta of a round to the model's parameters."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from plesio.training.strategies.base import Outer

BLOCKS = 8  # the adaptive step divides the parameters into this many blocks, each with its own momentum


def step(outer: Outer, theta: Tensor, momentum: Tensor, delta: Tensor, contributors: int, share: float = 1.0) -> None:
    """Take one step with Nesterov momentum (arXiv 2311.08105). Changes theta and momentum in place.

    `theta`: the parameters. `delta`: the learners' merged deltas (old minus new parameters), multiplied by `share`.
    theta, momentum and delta: (n,). `share`: the part of a whole round that was merged, at most 1. With beta =
    outer.momentum: momentum = beta**share * momentum + delta, then theta -= lr * (delta + beta * share * momentum).
    """
    rate = outer.rate(contributors)
    if outer.momentum and share == 1.0 and theta.dtype == delta.dtype in (torch.float32, torch.float64):
        torch._fused_sgd_(  # faster than `_step`, but torch 2.13 computes wrong values for 16-bit dtypes
            [theta], [delta], [momentum], weight_decay=0.0, momentum=outer.momentum, lr=rate, dampening=0.0,
            nesterov=True, maximize=False, is_first_step=False,
        )  # fmt: skip
        return
    if outer.momentum:
        _step(theta, momentum, delta, rate, outer.momentum, share)
    else:
        theta.sub_(delta, alpha=rate)


def adaptive_step(
    outer: Outer, theta: Tensor, momentum: Tensor, delta: Tensor, chance: float, share: float, agreement: Tensor
) -> None:
    """Take one step. The more similar the directions of successive deltas, the more momentum, up to `outer.momentum`.

    With too much momentum, training can diverge: for small models, in short runs, or when pushes come late.
    `agreement`: (BLOCKS, 2), the optimizer's state beside the momentum: for each block, the rounds since its last reset,
    and the mean cosine between momentum and delta. `chance`: only a cosine above this counts as similar. The other
    parameters are those of `step`.
    """
    assert outer.lr is not None
    parts = zip(*(t.tensor_split(BLOCKS) for t in (theta, momentum, delta)), agreement, strict=True)
    for part, m, d, state in parts:
        scale = float(m.norm().double() * d.norm().double())
        cosine = float(torch.dot(m, d.to(m.dtype))) / scale if scale > 0.0 else 0.0
        cosine = max(-1.0, (cosine - chance) / (1.0 - chance))
        if cosine < 0.0:
            m.zero_()
            state[0] = 0.0
        state[1] += 0.2 * (cosine - float(state[1]))
        rounds = float(state[0])
        beta = outer.momentum * rounds / (rounds + 2.0) * min(1.0, max(0.0, 2.0 * min(cosine, float(state[1]))))
        state[0] += 1.0
        _step(part, m, d, outer.lr, beta, share)


def delayed_step(
    outer: Outer, theta: Tensor, momentum: Tensor, delta: Tensor, contributors: int, share: float, merged: Tensor
) -> None:
    """Apply the delta at once, but the momentum only when the shares add up to a whole round (arXiv 2401.09135).

    Momentum at each push would apply a learner's delta several times in one round. `merged`: (), the sum of the shares so
    far. `momentum` is kept multiplied by beta, so that it can collect the round's deltas, too. For the rest, see `step`.
    """
    rate = outer.rate(contributors)
    momentum.add_(delta)
    theta.sub_(delta, alpha=rate)
    if merged.add_(share) > 1.0 - 1e-9:
        merged.sub_(1.0).clamp_(min=0.0)
        theta.sub_(momentum.mul_(outer.momentum), alpha=rate)


def radial_mean(deltas: Iterable[tuple[Tensor, float]], sizes: list[int], plain: Sequence[bool]) -> Tensor:
    """Merge the length and the direction of each parameter's deltas separately (arXiv 2604.21428). Returns (n,).

    A plain mean of M independent deltas is sqrt(M) times shorter than they are; this one keeps their mean length.
    `deltas`: each learner's delta, (n,), and its factor. `sizes`: the parameters' sizes. `plain`: which get a plain mean.
    """
    total, lengths = None, [0.0] * len(sizes)
    for delta, factor in deltas:
        total = torch.zeros_like(delta) if total is None else total
        for index, (own, sums) in enumerate(zip(torch.split(delta, sizes), torch.split(total, sizes), strict=True)):
            length = float(own.norm())
            lengths[index] += factor * length
            sums.add_(own, alpha=factor if plain[index] or not _can_scale(own, factor, length) else factor / length)
    assert total is not None
    for sums, length, is_plain in zip(torch.split(total, sizes), lengths, plain, strict=True):
        if not is_plain and _can_scale(sums, length, norm := float(sums.norm())):
            sums.mul_(length / norm)
    return total


def _can_scale(values: Tensor, wanted: float, length: float) -> bool:
    """Return whether the factor `wanted / length` fits the dtype of these values."""
    return length * torch.finfo(values.dtype).max > abs(wanted)


def _step(theta: Tensor, momentum: Tensor, delta: Tensor, rate: float, beta: float, share: float) -> None:
    momentum.mul_(beta**share).add_(delta)
    theta.sub_(delta, alpha=rate).sub_(momentum, alpha=rate * beta * share)
