"""Computes the scales of quantised blocks, and rounds them to the precision that they have in packets."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

LARGEST_FLOAT32 = float(np.finfo(np.float32).max)
# A scale is 0 or at least this number. Smaller numbers have less precision, and some devices treat them as 0.
SMALLEST_SCALE = float(np.finfo(np.float32).tiny)
# Int8 keeps 17 of a scale's 24 significant bits. Then every device computes code * scale exactly.
# If a decoded tensor is encoded again, its scales stay the same, and nothing more is lost.
INT8_SCALE_MASK = -(1 << 7)
LEVEL_STEPS = 32000  # value / scale is rounded to a multiple of 1 / LEVEL_STEPS before it is compared with thresholds
MOST_ROUNDING = 1 + 2**-7  # a scale that is rounded up to 16 bits grows by at most this factor


def largest_magnitudes(rows: Tensor) -> Tensor:
    """Return each row's largest magnitude: (n,). It is NaN or Inf if the row has NaN or Inf. rows: (n, block)."""
    low, high = torch.aminmax(rows, dim=1)
    return torch.maximum(-low, high)


def divide_exactly(values: Tensor, by: int) -> Tensor:
    """Return values / by. `by` is made a tensor, because CUDA divides less exactly by a Python number."""
    return values / torch.full((), by, dtype=values.dtype, device=values.device)


def largest_scale_bits(levels: int) -> int:
    """Return the largest scale for which scale * levels is finite. levels: the largest level.

    The result is the bit pattern of a float32 whose lower 16 bits are 0.
    """
    return int(np.float32(np.float32(LARGEST_FLOAT32) / np.float32(levels)).view(np.int32)) & ~0xFFFF


def round_scales(scales: Tensor, top: Tensor, levels: int) -> Tensor:
    """Round scales to 16 bits, the upper half of a float32. scales: (n,) float32. Returns (n,) float32.

    top: (n,), the largest magnitude of each block. For a magnitude of 0, NaN or Inf, the scale is this magnitude.
    levels: the largest level. The product of the scale and this level stays finite.
    """
    least = int(np.float32(SMALLEST_SCALE).view(np.int32))
    bits = ((scales.view(torch.int32) + 0x8000) & -0x10000).clamp(least, largest_scale_bits(levels))
    return torch.where(top.isfinite(), torch.where(top == 0, 0.0, bits.view(torch.float32)), top)


def inverse_scales(scales: Tensor) -> Tensor:
    """Return 1 / scale for each scale: (n, 1). For a scale of 0, return 0."""
    return torch.where(scales > 0, 1.0 / scales, 0.0)[:, None]


def saturated(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert float32 values to `dtype`. Where that would overflow, return the largest finite number with that sign."""
    if dtype in (torch.float32, torch.float64):
        return values.to(dtype)
    most = torch.finfo(dtype).max
    return values.clamp(-most, most).to(dtype)
