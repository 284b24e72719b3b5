"""Merges the pushes of a round range by range, and lets the outer optimizer apply the result."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from plesio import codecs
from plesio.codecs.merging import sums_dtype
from plesio.codecs.packets import Packet
from plesio.codecs.roles import EMBEDDING
from plesio.training.core.effects import CloseRound
from plesio.training.strategies import outer
from plesio.training.strategies.base import Outer, Strategy
from plesio.training.tensors.flat import Layout, Range
from plesio.training.tensors.updates import Update

PREFIX = "agreement"  # the names of `OuterOptimizer.history` in a snapshot begin with this


class Terms(NamedTuple):
    """What a round adds up for one range. `share`: the sum of the pushes' factors. `learners`: who sent each packet."""

    packets: list[Packet]
    factors: list[float]
    learners: list[str]
    share: float

    def total(self) -> Tensor:
        """Return the weighted sum of the packets: float32 or wider."""
        found = torch.empty(self.packets[0].shape, dtype=sums_dtype(self.packets))
        for _ in codecs.merged(self.packets, self.factors, found):
            pass
        return found


def by_range(order: CloseRound, updates: Sequence[Update], sums: Mapping[Range, Terms]) -> dict[Range, Terms]:
    """Sort the packets of a round's pushes by their ranges, and add them to `sums`."""
    found = dict(sums)
    for number, (update, factor) in enumerate(zip(updates, order.factors, strict=True)):
        name = order.pushes[number][0] if order.pushes else str(number)
        for span, packet in update.packets.items():
            old = found.get(span, Terms([], [], [], 0.0))
            found[span] = Terms([*old.packets, packet], [*old.factors, factor], [*old.learners, name], old.share + factor)
    return dict(sorted(found.items()))


class OuterOptimizer:
    """Applies merged deltas to `theta` in place. Only the synchronizer's tensor thread may use this object.

    `theta` holds the model's parameters as a flat tensor of shape (n,). `saved` holds the tensors of a snapshot.
    `history` has one tensor for each range of `theta`. Its last row holds the state of `outer.delayed_step`.
    Its other rows hold the state of `outer.adaptive_step`.
    """

    def __init__(self, layout: Layout, theta: Tensor, saved: Mapping[str, Tensor]) -> None:
        self.layout = layout
        self.theta = theta
        zeros = torch.from_numpy(np.zeros(theta.nbytes, np.uint8))  # these take no memory until they are written
        self.momentum = saved.get("momentum", zeros.view(theta.dtype) if theta.numel() else theta.clone())
        self.history = {name: saved[name].clone() for name in saved if name.startswith(f"{PREFIX}.")}

    def step(self, order: CloseRound, strategy: Strategy, span: Range, terms: Terms) -> None:
        """Apply the merged delta of one range."""
        rule = Outer() if order.averaging else strategy.outer
        theta, momentum, part = self.theta[slice(*span)], self.momentum[slice(*span)], self.layout.part(span)
        share = 1.0 if terms.share > 1.0 - 1e-9 else terms.share
        if not (rule.adaptive or rule.delayed or part.untrained or strategy.merge == "radial"):
            for start, sums in codecs.merged(terms.packets, terms.factors):  # in pieces that fit the processor's cache
                own = slice(start, start + len(sums))
                outer.step(rule, theta[own], momentum[own], sums, order.contributors, share)
            return
        delta = _radial(part, terms) if strategy.merge == "radial" else terms.total()
        # The script moves a target network or a moving average towards its model. With momentum, it would overshoot.
        views = zip(*map(part.untrained_views, (theta, delta, momentum)), strict=True)
        averaged = [(parameter, parameter - change, moved) for parameter, change, moved in views]
        empty = torch.zeros(outer.BLOCKS + 1, 2, dtype=torch.float64)
        history = self.history.setdefault("{}.{}.{}".format(PREFIX, *span), empty)
        if rule.adaptive:
            outer.adaptive_step(rule, theta, momentum, delta, order.chance, share, history[:-1])
        elif rule.delayed:
            outer.delayed_step(rule, theta, momentum, delta, order.contributors, share, history[-1, 0])
        else:
            outer.step(rule, theta, momentum, delta, order.contributors, share)
        for parameter, value, moved in averaged:
            parameter.copy_(value)
            moved.zero_()


def _radial(layout: Layout, terms: Terms) -> Tensor:
    def deltas() -> Iterator[tuple[Tensor, float]]:
        for name, factor in dict(zip(terms.learners, terms.factors, strict=True)).items():
            own = [packet for packet, sender in zip(terms.packets, terms.learners, strict=True) if sender == name]
            yield Terms(own, [1.0] * len(own), [], 1.0).total(), factor

    plain = [bool(EMBEDDING.search(name)) or name in layout.untrained for name in layout.names]
    return outer.radial_mean(deltas(), layout.sizes, plain)
