"""Base class of codecs that pick some of a tensor's values.

The next stage encodes the picked values. The packet's side information tells the receiver the indices of these values.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Any, ClassVar

from torch import Tensor

from plesio.codecs.base import Stage
from plesio.codecs.stage_format import Payload, Shape


class Picks(Stage, ABC):
    """Picks some values. Subclasses decide which ones, and how the side information represents their indices."""

    can_end: ClassVar[bool] = False
    plain: ClassVar[bool] = False

    @abstractmethod
    def picked(self, numel: int) -> int:
        """Return how many values are picked from a tensor with `numel` values."""

    @abstractmethod
    def choose(self, flat: Tensor, side: Tensor, state: Any) -> tuple[Tensor, Any]:
        """Pick values of `flat`, and write their indices into `side`. flat: (numel,). side: (side_bytes,) uint8.

        Returns (the indices: (picked,) int64, ascending; the next state).
        """

    @abstractmethod
    def indices(self, side: Payload, numel: int) -> Tensor:
        """Return the indices that `choose` wrote into the side information."""

    def inner_shape(self, shape: Shape) -> Shape:
        return (self.picked(math.prod(shape)),)

    def split(self, tensor: Tensor, side: Tensor, state: Any) -> tuple[Tensor, Any]:
        flat = tensor.reshape(-1)
        indices, after = self.choose(flat, side, state)
        return flat[indices.to(flat.device)], after

    def add(self, side: Payload, inner: Tensor, into: Tensor, weight: float) -> None:
        flat = into.view(-1)
        indices = self.indices(side, flat.numel()).to(flat.device)
        if flat.device.type == "cpu":
            flat.index_add_(0, indices, inner.to(flat), alpha=weight)
        else:  # there, index_add_ uses atomic additions, which turn the smallest numbers into 0
            flat[indices] = flat[indices].add_(inner.to(flat), alpha=weight)
