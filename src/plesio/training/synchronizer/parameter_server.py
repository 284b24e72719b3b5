"""Applies single gradients to the synchronizer's model, and corrects them for the steps that they have missed."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from plesio.errors import CodecError
from plesio.training.core.effects import CloseRound
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.merge import rate_factor
from plesio.training.tensors.flat import Layout
from plesio.training.tensors.served import ServedOptimizer, read_rule
from plesio.training.tensors.updates import Rows, Update, Values


class ParameterServer:
    """Changes `theta`, (n,), in place. `state`: the optimizers' states. Owned by the synchronizer's tensor thread."""

    def __init__(self, layout: Layout, theta: Tensor, state: dict[str, Tensor]) -> None:
        self.layout = layout
        self.theta = theta
        self.optimizer = ServedOptimizer(layout.views(theta), state)
        # For the compensation: learner -> (steps, dense parameters) of the version that contains its last push.
        self._bases: dict[str, tuple[int, Tensor]] = {}

    def apply(
        self, order: CloseRound, updates: Sequence[Update], rules: Sequence[bytes], strategy: Strategy
    ) -> dict[int, Rows]:
        """Take one step for each gradient of a round. Returns the new values of the rows that have changed.

        Raises CodecError if the optimizer fails with a learner's settings.
        """
        steps = order.steps - len(updates)
        if strategy.compensation and not self._bases:
            self._bases[""] = steps, self._copy()
        for update, rule, seen in zip(updates, rules, order.seen or [order.steps] * len(updates), strict=True):
            gradient = update.decode(self.layout)
            if strategy.compensation:
                self._compensate(gradient, seen, strategy.compensation)
            settings = read_rule(rule, len(self.layout.names), self.layout.sparse)
            factor = rate_factor(strategy.scaling, max(0, steps - seen))
            try:
                self.optimizer.step(settings, gradient.gradients(self.layout), factor)
            except (ValueError, RuntimeError, LookupError, ArithmeticError) as error:  # torch checks the settings only now
                raise CodecError(f"the optimizer has failed with {type(error).__name__}: {str(error)[:200]}") from error
            steps += 1
        if strategy.compensation:
            self._remember(order)
        return {index: self._rows(index, updates) for index in sorted({i for update in updates for i in update.rows})}

    def _compensate(self, gradient: Values, seen: int, strength: float) -> None:
        """g += strength * g * g * (theta - the gradient's base), after arXiv 1609.08326.

        If the base is not kept, use the next newer version. That corrects too little, and never too much.
        """
        newer = [kept for kept in self._bases.values() if kept[0] >= seen]
        if newer:
            for g, now, then in gradient.beside(self.theta, min(newer, key=lambda kept: kept[0])[1]):
                g.addcmul_(g * g, now - then, value=strength)

    def _remember(self, order: CloseRound) -> None:
        """Keep this version for its learners, who will compute their next gradients from it."""
        copy = order.steps, self._copy()
        for name, *_ in order.pushes:
            self._bases.pop(name, None)
            self._bases[name] = copy
        while len(self._bases) > max(1, order.live):
            del self._bases[next(iter(self._bases))]

    def _copy(self) -> Tensor:
        copy = Values(torch.empty_like(self.theta), self.layout.ranges(dense=True))
        for part, now in copy.beside(self.theta):
            part.copy_(now)
        return copy.flat

    def _rows(self, index: int, updates: Sequence[Update]) -> Rows:
        indices = torch.unique(torch.cat([update.rows[index].indices for update in updates if index in update.rows]))
        return Rows(indices, self.layout.view(self.theta, index)[indices])
