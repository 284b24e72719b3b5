"""Stochastic rounding for quantisers: computes scales that are large enough for all values, and chooses codes at random.

If numba is installed, the compiled loops of kernels.chance choose exactly the same codes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from plesio.codecs import kernels
from plesio.codecs.blocks import Blocks, pack
from plesio.codecs.int2 import Int2
from plesio.codecs.kernels.threads import run_on_threads
from plesio.codecs.noise import Noise
from plesio.codecs.scales import LARGEST_FLOAT32, SMALLEST_SCALE, largest_magnitudes, round_scales
from plesio.errors import CodecError

PAIR_CODES = (1, 0, 2, 3)  # int2's codes for -larger, -smaller, +smaller and +larger scale, in this order


@dataclass(frozen=True)
class Levels:
    """Rounds each value of a quantiser's blocks at random to the next lower or the next higher level.

    `values`: (k,) float32, the levels in ascending order. `codes`: (k,) uint8, the code of each level.
    `own_scales`: if False, each block gets a scale that is large enough for all its values. If True, the quantiser chooses
    the scale, and a value that is too large for it is clamped.
    """

    codec: Blocks
    head: Tensor
    values: Tensor
    codes: Tensor
    own_scales: bool

    @classmethod
    def of(cls, codec: Blocks, head: Tensor, has_feedback: bool) -> Levels:
        """Return the Levels of a quantiser. head: the payload's head, (head_bytes,) uint8. has_feedback: see Stochastic."""
        found = codec.levels(head.numpy().data)
        if not bool(found.min() < 0) or not bool(found.max() > 0):
            raise CodecError(
                f"codec {codec!r} cannot be used in 'sr': it cannot send both negative and positive values"
            )
        order = found.argsort(stable=True)
        return cls(codec, head, found[order], order.to(torch.uint8), has_feedback and codec.bits == 1)

    @property
    def reach(self) -> float:
        """The largest number r for which both r and -r lie between the lowest and the highest level."""
        return float(torch.minimum(-self.values[0], self.values[-1]))

    def scales(self, rows: Tensor, padding: int) -> Tensor:
        """Return each row's scale: (n,). rows: (n, block) float32. padding: how many zeros were added to the last row."""
        if self.own_scales:
            return self.codec.quantise(rows, self.head.numpy().data, padding)[0]
        return covering_scales(row_tops(rows), self.reach, 7 if self.codec.wide else 16)

    def packed(self, rows: Tensor, scales: Tensor, noise: Noise, first: int) -> Tensor:
        """Return randomly rounded, packed codes: (n * block * bits / 8,) uint8. first: index of rows[0, 0] in the tensor."""
        safe, bits = torch.where(scales > 0, scales, 1.0), self.codec.bits
        loops = kernels.compiled_loops_for("chance", rows)
        if loops is not None:
            arrays = _loop_arrays(rows, safe, noise, first, bits)
            loops.draw(arrays, noise.twist, bits, self.values.numpy(), self.codes.numpy())
            return torch.from_numpy(arrays[-1].reshape(-1))
        values = self.values.to(rows.device)
        steps = (rows / safe[:, None]).clamp_(-self.reach, self.reach)
        low = (torch.bucketize(steps, values, right=True) - 1).clamp_(max=len(values) - 2)
        up = noise.uniform(rows, first) * values.diff()[low] < steps - values[low]
        return pack(self.codes[(low + up).cpu()], bits)


@dataclass(frozen=True)
class Pairs:
    """Rounds int2's blocks at random. Scales of a block: its largest magnitude, rounded up, and its mean magnitude."""

    codec: Int2

    def scales(self, rows: Tensor, padding: int) -> Tensor:
        """See Levels.scales. Returns (n, 2)."""
        top = row_tops(rows)
        means = magnitude_sums(rows) / self.codec.counts(len(rows), padding).to(rows.device)
        return torch.stack([round_scales(means.float(), top, 1), covering_scales(top, 1.0, 16)], 1)

    def packed(self, rows: Tensor, scales: Tensor, noise: Noise, first: int) -> Tensor:
        loops = kernels.compiled_loops_for("chance", rows)
        if loops is not None:
            arrays = _loop_arrays(rows, scales, noise, first, 2)
            run_on_threads(loops.draw_pairs, arrays, np.uint32(noise.twist), buffer_values=rows.shape[1])
            return torch.from_numpy(arrays[-1].reshape(-1))
        small, large = scales[:, :1], scales[:, 1:]
        levels = torch.cat([-large, -small, small, large], 1)
        low = (rows >= -small).long() + (rows >= small)
        below = levels.gather(1, low)
        up = noise.uniform(rows, first) * (levels.gather(1, low + 1) - below) < rows - below
        return pack(torch.tensor(PAIR_CODES, dtype=torch.uint8, device="cpu")[(low + up).cpu()], 2)


def _loop_arrays(rows: Tensor, scales: Tensor, noise: Noise, first: int, bits: int) -> list[Any]:
    """Return the arrays that the loops of kernels.chance take: values, Noise.starts, scales, and memory for the codes."""
    count, block = rows.shape
    codes = np.empty((count, block * bits // 8), np.uint8)
    return [rows.numpy(), noise.starts(first, count, block).numpy(), scales.numpy(), codes]


def cast_by_chance(values: Tensor, target: torch.dtype, noise: Noise, first: int) -> Tensor:
    """Round (n,) float32 values at random to one of the two nearest numbers of a 16-bit dtype. Too large ones become Inf."""
    near = values.to(target)
    error = values - near.float()
    # Adding 1 to the bits of a number gives the next larger magnitude. Subtracting 1 gives the next smaller magnitude.
    step = torch.where(near.float().abs() < values.abs(), 1, -1).to(torch.int16)
    other = (near.view(torch.int16) + step).view(target)
    gap = (other.float() - near.float()).abs()
    return torch.where(noise.uniform(values[None], first)[0] * gap < error.abs(), other, near)


def magnitude_sums(rows: Tensor) -> Tensor:
    """Return the sum of each row's magnitudes: (n,). It is float64, so that the order of addition does not matter."""
    loops = kernels.compiled_loops_for("chance", rows)
    if loops is None:
        return rows.double().abs().sum(1)
    found = torch.empty(len(rows), dtype=torch.float64, device="cpu")
    run_on_threads(loops.sums, [rows.numpy(), found.numpy()])
    return found


def row_tops(rows: Tensor) -> Tensor:
    """Return each row's largest magnitude, like scales.largest_magnitudes, but with a compiled loop if possible."""
    loops = kernels.compiled_loops_for("chance", rows)
    if loops is None:
        return largest_magnitudes(rows)
    found = torch.empty(len(rows), device="cpu")
    run_on_threads(loops.tops, [rows.numpy(), found.numpy().view(np.int32)])
    return found


def covering_scales(top: Tensor, reach: float, dropped: int) -> Tensor:
    """Return each block's scale: (n,). It is the smallest number for which scale * reach is at least `top`.

    Scales are at least SMALLEST_SCALE, and so small that scale * reach is finite.
    top: (n,), the largest magnitude of each block. For a magnitude of 0, NaN or Inf, the scale is this magnitude.
    reach: see Levels.reach. dropped: how many of a scale's lowest bits must be 0, because they are not sent.
    """
    unit = 1 << dropped
    least = int(np.float32(SMALLEST_SCALE).view(np.int32))
    most = int(np.float32(np.float32(LARGEST_FLOAT32) / np.float32(reach)).view(np.int32)) & -unit
    bits = (((top / reach).view(torch.int32) + (unit - 1)) & -unit).clamp_(max=most)
    bits += (bits.view(torch.float32) * reach < top).to(torch.int32) * unit
    scales = torch.where(top == 0, 0.0, bits.clamp_(least, most).view(torch.float32))
    return torch.where(top.isfinite(), scales, top)
