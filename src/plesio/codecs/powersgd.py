"""PowerSGD: approximates a matrix by the product of two thin ones, P and Q, which the next stage encodes.

For each matrix M, the sender does one step of the power method, starting with the Q of the previous matrix: P =
orthonormal(M Q), Q = M^T P. The receiver computes P Q^T, which is exact if the rank of M is at most `rank`. Otherwise
a part of M is lost, so this codec needs error feedback. A tensor with more than two dimensions becomes a matrix with its
first dimension as rows. Vectors, and matrices that would not get smaller, are passed on unchanged.
Source: Vogels et al. 2019 (1905.13727).
"""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from plesio.codecs.base import Stage
from plesio.codecs.stage_format import Payload, Shape
from plesio.errors import UserError

MAX_RANK = 1024
SEED = 1


@dataclass(frozen=True, repr=False)
class PowerSGD(Stage):
    """Replaces a matrix by P and Q, with `rank` columns each. State: Q, (n, rank) float32. None if nothing is replaced."""

    rank: int = 4
    name: ClassVar[str] = "powersgd"
    can_end: ClassVar[bool] = False
    plain: ClassVar[bool] = False
    can_overflow: ClassVar[bool] = True
    by_shape: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 1 <= self.rank <= MAX_RANK:
            raise UserError(f"codec 'powersgd' needs a rank of 1 to {MAX_RANK}, not {self.rank}")

    def __repr__(self) -> str:
        return f"powersgd({self.rank})"

    def init(self, like: Tensor) -> Tensor | None:
        """Return a random Q, the same on every machine."""
        sides = self._sides(tuple(like.shape))
        return None if sides is None else self._first_q(sides[1]).to(like.device)

    def _first_q(self, columns: int) -> Tensor:
        return torch.randn(columns, self.rank, generator=torch.Generator().manual_seed(SEED), device="cpu")

    def inner_shape(self, shape: Shape) -> Shape:
        """Return the shape of the inner tensor, which contains P, then Q."""
        sides = self._sides(shape)
        return shape if sides is None else (self.rank * sum(sides),)

    def split(self, tensor: Tensor, side: Tensor, state: Tensor | None) -> tuple[Tensor, Tensor | None]:
        sides = self._sides(tuple(tensor.shape))
        if sides is None:
            return tensor, None
        matrix = tensor.reshape(sides).float()
        p = orthonormal(matrix @ (self._first_q(sides[1]).to(matrix) if state is None else state))
        q = matrix.T @ p
        return torch.cat([p.reshape(-1), q.reshape(-1)]).to(tensor.dtype), q

    def add(self, side: Payload, inner: Tensor, into: Tensor, weight: float) -> None:
        sides = self._sides(tuple(into.shape))
        if sides is None:
            into.add_(inner.to(into), alpha=weight)
            return
        flat = inner.to(into.device)
        p, q = flat[: sides[0] * self.rank].view(sides[0], -1), flat[sides[0] * self.rank :].view(sides[1], -1)
        into.view(sides).addmm_(p.to(into.dtype), q.T.to(into.dtype), alpha=weight)

    def rounds(
        self, tensor: Tensor, state: Tensor | None
    ) -> Generator[Tensor, Tensor, tuple[Tensor, Tensor, Tensor | None]]:
        """Average a tensor over several machines. They average P and then Q by all-reduce, and send no packets.

        The generator yields each tensor to average. Pass the average to its method `send`. Returns (the approximate mean of
        all machines' tensors, the approximation of this machine's own tensor, the next state).
        """
        sides = self._sides(tuple(tensor.shape))
        if sides is None:
            return (yield tensor), tensor, None
        matrix = tensor.detach().reshape(sides).float()
        p = orthonormal((yield matrix @ (self._first_q(sides[1]).to(matrix) if state is None else state)))
        own_q = matrix.T @ p
        q = yield own_q
        mean, own = ((p @ each.T).view(tensor.shape).to(tensor.dtype) for each in (q, own_q))
        return mean, own, q

    def _sides(self, shape: Shape) -> tuple[int, int] | None:
        """Return (rows, columns) of the matrix, or None if P and Q together would not be smaller than the matrix."""
        if len(shape) < 2:
            return None
        rows, columns = shape[0], math.prod(shape[1:])
        return (rows, columns) if self.rank * (rows + columns) < rows * columns else None


def orthonormal(matrix: Tensor) -> Tensor:
    """Return an orthonormal basis of the matrix's column space: (n, r). matrix: (n, r) float32."""
    basis: Tensor = torch.linalg.qr(matrix).Q
    return basis
