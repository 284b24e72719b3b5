"""TopK: picks the values with the largest magnitudes in each block of 4,096. The others are lost: use error feedback.

The side information has the picked values' indices in their block, 12 bits each, ascending. With `topk(1/64)+int2` a
tensor takes 0.22 bits per value. Source: Aji & Heafield 2017 (1704.05021); in blocks: SparseLoCo, 2025 (2508.15706).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, ClassVar, Self

import numpy as np
import torch
from torch import Tensor

from plesio.codecs import kernels
from plesio.codecs.kernels.threads import run_on_threads
from plesio.codecs.picks import Picks
from plesio.codecs.stage_format import Payload, Shape, Stamp
from plesio.errors import CodecError, UserError

BLOCK = 4096


@dataclass(frozen=True, init=False, repr=False)
class TopK(Picks):
    """Picks the largest magnitudes of each block. Of equal magnitudes, it picks the first.

    density: the part of the values to pick, 1/4096 to 1. keep: the number of values to pick in a whole block. From a
    shorter last block, it picks fewer: density * length, rounded up.
    """

    keep: int
    name: ClassVar[str] = "topk"

    def __init__(self, density: float | Fraction = Fraction(1, 64)) -> None:
        keep = round(density * BLOCK) if math.isfinite(density) else 0
        if not 1 <= keep <= BLOCK:
            raise UserError(f"codec 'topk' needs a density of 1/{BLOCK} to 1, such as 1/64, not {density}")
        object.__setattr__(self, "keep", keep)

    @property
    def stamp(self) -> Stamp:
        return self.name, (self.keep,)

    @classmethod
    def from_stamp(cls, *arguments: int) -> Self:
        (keep,) = arguments
        return cls(Fraction(keep, BLOCK))

    def __repr__(self) -> str:
        return f"topk({Fraction(self.keep, BLOCK)})"

    @property
    def unit(self) -> int:
        """See StageFormat.unit. It is two blocks, because the indices of one block may end in the middle of a byte."""
        return 2 * BLOCK

    def side_bytes(self, shape: Shape) -> int:
        return _packed_bytes(self.picked(math.prod(shape)))

    def picked(self, numel: int) -> int:
        whole, rest = divmod(numel, BLOCK)
        return whole * self.keep + -(-rest * self.keep // BLOCK)

    def split(self, tensor: Tensor, side: Tensor, state: Any) -> tuple[Tensor, Any]:
        flat = tensor.reshape(-1)
        whole = len(flat) // BLOCK
        loops = kernels.compiled_loops_for("topk", flat[: whole * BLOCK]) if flat.dtype == torch.float32 else None
        if loops is None or self.keep % 2 or not flat.is_contiguous():
            return super().split(tensor, side, state)
        inner, count = torch.empty(self.picked(len(flat)), device="cpu"), whole * self.keep
        arrays = [flat[: whole * BLOCK].numpy(), side[: _packed_bytes(count)].numpy(), inner[:count].numpy()]
        rows = [array.reshape(whole, -1) for array in arrays]
        run_on_threads(loops.pick_largest, rows, buffer_values=3 * BLOCK + 1)
        inner[count:] = super().split(flat[whole * BLOCK :], side[_packed_bytes(count) :], state)[0]
        return inner, None

    def add(self, side: Payload, inner: Tensor, into: Tensor, weight: float) -> None:
        flat = into.view(-1)
        whole = len(flat) // BLOCK
        floats = inner.dtype == flat.dtype == torch.float32 and flat.device.type == "cpu"
        loops = kernels.compiled_loops("topk") if whole and floats and not self.keep % 2 else None
        if loops is None:
            super().add(side, inner, into, weight)
            return
        count = whole * self.keep
        arrays = [self._whole_blocks(side, whole), inner[:count].numpy(), flat[: whole * BLOCK].numpy()]
        run_on_threads(loops.add_picked, [array.reshape(whole, -1) for array in arrays], np.float32(weight))
        super().add(side[_packed_bytes(count) :], inner[count:], flat[whole * BLOCK :], weight)

    def add_piece(self, side: Payload, inner: Tensor, start: int, piece: Tensor, weight: float) -> None:
        first, count = start // BLOCK * self.keep, self.picked(len(piece))
        begin = _packed_bytes(first)
        self.add(side[begin : begin + _packed_bytes(count)], inner[first : first + count], piece, weight)

    def choose(self, flat: Tensor, side: Tensor, state: Any) -> tuple[Tensor, Any]:
        whole = len(flat) // BLOCK * BLOCK
        found = [_largest(flat[:whole].view(-1, BLOCK), self.keep)]
        if rest := len(flat) - whole:
            found.append(_largest(flat[whole:].view(1, -1), -(-rest * self.keep // BLOCK)))
        indices = torch.cat([each.reshape(-1) for each in found])
        side.copy_(_pack_12(indices))
        return indices + self._block_starts(len(flat), flat.device), None

    def indices(self, side: Payload, numel: int) -> Tensor:
        return _unpack_12(np.frombuffer(side, np.uint8), self.picked(numel)) + self._block_starts(numel)

    def check(self, payload: Payload, shape: Shape, dtype: torch.dtype) -> None:
        """Raise CodecError if indices do not ascend or are beyond the end of the tensor."""
        numel = math.prod(shape)
        whole = numel // BLOCK
        loops = kernels.compiled_loops("topk") if whole and not self.keep % 2 else None
        if loops is not None:
            if loops.check_picked(self._whole_blocks(payload, whole)) != -1:
                raise self._bad_indices()
            payload, numel = payload[_packed_bytes(whole * self.keep) :], numel % BLOCK
        indices = self.indices(payload, numel)
        if len(indices) and not (bool((indices.diff() > 0).all()) and int(indices[-1]) < numel):
            raise self._bad_indices()

    def _block_starts(self, numel: int, device: torch.device | str = "cpu") -> Tensor:
        """Return where the block of each picked value starts, as an index in the tensor: (picked,) int64."""
        return torch.arange(0, max(numel, 1), BLOCK, device=device).repeat_interleave(self.keep)[: self.picked(numel)]

    def _whole_blocks(self, side: Payload, blocks: int) -> Any:
        """Return the packed indices of the first `blocks` blocks: (blocks, bytes of a block) uint8."""
        rows = np.frombuffer(side, np.uint8)[: _packed_bytes(blocks * self.keep)].reshape(blocks, -1)
        rows.flags.writeable = False  # as in received packets; numba would compile again for writable arrays
        return rows

    def _bad_indices(self) -> CodecError:
        return CodecError(f"a packet of codec {self!r} is invalid: its indices must ascend and lie within the tensor")


def _largest(rows: Tensor, keep: int) -> Tensor:
    """Return the indices of each row's largest magnitudes, ascending: (n, keep) int64. Of equal ones, take the first."""
    order = rows.abs().sort(dim=1, descending=True, stable=True).indices[:, :keep]
    return order.sort(dim=1).values


def _packed_bytes(count: int) -> int:
    """Return the length in bytes of `count` packed indices."""
    return -(-count * 3 // 2)


def _pack_12(indices: Tensor) -> Tensor:
    """Pack each index into 12 bits, so that two take three bytes."""
    pairs = torch.nn.functional.pad(indices, (0, len(indices) % 2)).view(-1, 2)
    words = pairs[:, 0] | pairs[:, 1] << 12
    packed = torch.stack([words & 255, words >> 8 & 255, words >> 16], 1).to(torch.uint8).view(-1)
    return packed[: _packed_bytes(len(indices))]


def _unpack_12(side: Any, count: int) -> Tensor:
    """Return the indices that _pack_12 packed: (count,) int64."""
    padded = np.zeros(-(-count // 2) * 3, np.uint8)
    padded[: len(side)] = side
    triples = torch.from_numpy(padded).view(-1, 3).long()
    words = triples[:, 0] | triples[:, 1] << 8 | triples[:, 2] << 16
    return torch.stack([words & 0xFFF, words >> 12], 1).view(-1)[:count]
