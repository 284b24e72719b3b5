"""The compiled loops of stochastic rounding. They produce the same bits as codecs/chance.py and noise.py do in torch."""

# mypy: ignore-errors
# numba infers the types of these functions from their arguments.

from __future__ import annotations

import numpy as np

from plesio.codecs import noise
from plesio.codecs.kernels.compiling import I32, ROUND, compiled, largest_magnitude, magnitude_sum
from plesio.codecs.kernels.threads import run_on_threads

U32 = np.uint32
STEP, FIRST, SECOND = U32(noise.STEP), U32(noise.FIRST), U32(noise.SECOND)
FINE = np.float32(noise.FINE)


@compiled(inline="always")
def uniform(start, position, bits, twist):
    """Compute Noise.uniform for value `position` of a row. `bits`: the value's bits. `start`, `twist`: see Noise."""
    hashed = U32(U32(U32(start) + U32(U32(position) * STEP)) ^ U32(bits))
    hashed = U32(hashed ^ U32(hashed >> U32(16)))
    hashed = U32(U32(hashed * FIRST) ^ twist)
    hashed = U32(hashed ^ U32(hashed >> U32(15)))
    hashed = U32(hashed * SECOND)
    hashed = U32(hashed ^ U32(hashed >> U32(16)))
    return np.float32(I32(hashed >> U32(8))) * FINE


@compiled(inline="always")
def pack(found, out, bits):
    """Pack the codes in `found` into `out`. found: (block,) int32. out: (block * bits / 8,) uint8. bits: a code's size."""
    if bits == 8:
        for i in range(len(out)):
            out[i] = np.uint8(found[i])
    elif bits == 4:
        for i in range(len(out)):
            out[i] = np.uint8(I32(found[2 * i] & I32(15)) | I32(found[2 * i + 1] << I32(4)))
    elif bits == 2:
        for i in range(len(out)):
            low = I32(found[4 * i] | I32(found[4 * i + 1] << I32(2)))
            out[i] = np.uint8(I32(low | I32(I32(found[4 * i + 2] << I32(4)) | I32(found[4 * i + 3] << I32(6)))))
    else:
        for i in range(len(out)):
            code = I32(0)
            for k in range(8):
                code = I32(code | I32(found[8 * i + k] << I32(k)))
            out[i] = np.uint8(code)


@compiled()
def tops(x, found):
    """Write the bits of each row's largest magnitude into found: (rows,) int32. x: (rows, block) float32."""
    for r in range(x.shape[0]):
        found[r] = largest_magnitude(x[r].view(np.int32))
    return -1


@compiled(fastmath={"reassoc"})
def sums(x, found):
    """Write the sum of each row's magnitudes into found: (rows,) float64. x: (rows, block) float32."""
    for r in range(x.shape[0]):
        found[r] = magnitude_sum(x[r])
    return -1


@compiled()
def draw_steps(x, starts, scales, out, twist, bits, reach, zero, found):
    """Round x / scale up or down at random, to a whole number from -reach to reach. Pack the codes into `out`.

    x: (rows, block) float32. out: (rows, block * bits / 8) uint8. starts: (rows,) int32, see Noise.starts.
    twist: see Noise. bits: the size of a code. scales: (rows,) float32. zero: the code that stands for 0.
    found: temporary memory, (block,) int32.
    """
    for r in range(x.shape[0]):
        row, scale, start = x[r], scales[r], starts[r]
        raw = row.view(np.int32)
        for i in range(len(row)):
            value = min(max(row[i] / scale, -reach), reach)
            low = np.float32(np.float32(value + ROUND) - ROUND)
            low = low - np.float32(low > value)
            up = I32(uniform(start, i, raw[i], twist) < value - low)
            found[i] = I32(I32(I32(low) + up) + zero)
        pack(found, out[r], bits)
    return -1


@compiled()
def draw_levels(x, starts, scales, out, twist, bits, reach, levels, gaps, codes, buffer):
    """Like draw_steps, but round x / scale to levels that need not be whole numbers.

    levels: (2^bits,) float32, ascending. codes: (2^bits,) int32, the code of each level.
    gaps: (2^bits - 1,), the differences between neighbouring levels. buffer: temporary memory, (3 * block,) int32.
    """
    block, last = x.shape[1], len(levels) - 1
    found, floats = buffer[:block], buffer[block:].view(np.float32)
    steps, wide = floats[:block], floats[block:]
    for r in range(x.shape[0]):
        row, scale, start = x[r], scales[r], starts[r]
        raw = row.view(np.int32)
        for i in range(len(row)):
            steps[i] = min(max(row[i] / scale, -reach), reach)
            found[i] = I32(0)
        for j in range(1, last):
            level = levels[j]
            for i in range(len(row)):
                found[i] = I32(found[i] + I32(steps[i] >= level))
        for i in range(len(row)):
            below = np.uint32(found[i])
            steps[i] = steps[i] - levels[below]
            wide[i] = gaps[below]
        for i in range(len(row)):
            found[i] = I32(found[i] + I32(uniform(start, i, raw[i], twist) * wide[i] < steps[i]))
        for i in range(len(row)):
            found[i] = codes[np.uint32(found[i])]
        pack(found, out[r], bits)
    return -1


@compiled()
def draw_pairs(x, starts, scales, out, twist, found):
    """Like draw_steps, but round to the levels of int2. scales: (rows, 2) float32, a smaller and a larger magnitude."""
    for r in range(x.shape[0]):
        row, small, large, start = x[r], scales[r, 0], scales[r, 1], starts[r]
        raw = row.view(np.int32)
        for i in range(len(row)):
            inside, above = row[i] >= -small, row[i] >= small
            low = small if above else (-small if inside else -large)
            gap = np.float32(small + small) if inside and not above else np.float32(large - small)
            up = I32(uniform(start, i, raw[i], twist) * gap < np.float32(row[i] - low))
            level = I32(I32(I32(inside) + I32(above)) + up)
            found[i] = level if level > 1 else I32(I32(1) - level)
        pack(found, out[r], 2)
    return -1


def draw(rows, twist, bits, levels, codes):
    """Run draw_steps if it can round to these levels. Otherwise run draw_levels, which is slower.

    rows: the arguments x, starts, scales and out. levels: (k,), ascending. codes: (k,) uint8, the code of each level.
    """
    reach, block = np.float32(min(-levels[0], levels[-1])), rows[0].shape[1]
    zero = code_of_zero(levels, codes, bits) if bits >= 4 else None  # `pack` cannot wrap shorter codes around
    if zero is not None:
        run_on_threads(draw_steps, rows, U32(twist), bits, reach, I32(zero), buffer_values=block)
    else:
        table = levels, np.diff(levels), codes.astype(np.int32)
        run_on_threads(draw_levels, rows, U32(twist), bits, reach, *table, buffer_values=3 * block)


def code_of_zero(levels, codes, bits):
    """Return the number z for which each level's code is (level + z) mod 2^bits, or None if there is no such number.

    Also None unless the levels are consecutive integers. If the lowest level occurs twice, its first code is ignored.
    """
    gaps = np.diff(levels)
    if gaps[0] == 0:
        levels, codes, gaps = levels[1:], codes[1:], gaps[1:]
    added = (codes.astype(np.int32) - levels.astype(np.int32)) & ((1 << bits) - 1)
    whole = levels[0] == np.round(levels[0]) and bool((gaps == 1).all())
    return added[0] if whole and bool((added == added[0]).all()) else None
