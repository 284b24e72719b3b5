"""The compiled loops for quantisers, the subclasses of codecs.blocks.Blocks. compiling.py has the rules for loops."""

# mypy: ignore-errors
# numba infers the types of these functions from their arguments.

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from plesio.codecs import scales as scale_rules
from plesio.codecs.kernels.compiling import (
    ABS,
    I32,
    INF,
    LINE,
    MOST_1,
    MOST_7,
    ONE,
    ROUND,
    TINY,
    as_bits,
    as_float,
    compiled,
    exact_scale,
    largest_magnitude,
    magnitude_sum,
    prefetch_ahead,
    round_scale,
    store_past_caches,
)
from plesio.codecs.kernels.threads import Kernel, run_on_threads

INT8_SCALE_MASK, STEPS = np.int32(scale_rules.INT8_SCALE_MASK), np.float32(scale_rules.LEVEL_STEPS)
PAIRS = 2 * 256  # length of a table that has, for each of the 256 possible bytes, the levels of its two codes
CACHE_BYTES = 1 << 25  # outputs of this size or more do not fit into the processor's caches
GATHER = np.uint64(0x0102040810204080)  # if each byte of x is 0 or 1, the highest byte of x * GATHER has these 8 bits


@compiled()
def encode_int8(x, scales, codes):
    """Encode `x` into `scales` and `codes`. Return the index of a row with NaN or Inf, or -1 if there is none.

    x: (rows, block) float32. scales: (rows,) float32. codes: (rows, block) int8.
    """
    for r in range(x.shape[0]):
        prefetch_ahead(x, r)
        row, out = x[r], codes[r]
        top = largest_magnitude(row.view(np.int32))
        if top >= INF:
            return r
        scale = as_float(max(I32(as_bits(as_float(top) / np.float32(127)) & INT8_SCALE_MASK), TINY))
        scales[r] = scale
        inverse = ONE / scale
        for i in range(len(row)):
            out[i] = np.int8(as_bits(row[i] * inverse + ROUND))
    return -1


@compiled()
def encode_int4(x, scales, codes):
    """Like encode_int8, for int4. x: (rows, block) float32. scales: (rows,) uint16. codes: (rows, block / 2) uint8."""
    for r in range(x.shape[0]):
        prefetch_ahead(x, r)
        row, out = x[r], codes[r]
        top = largest_magnitude(row.view(np.int32))
        if top >= INF:
            return r
        scale = round_scale(as_bits(as_float(top) / np.float32(7)), top, MOST_7)
        scales[r] = np.uint16(scale >> I32(16))
        inverse = ONE / as_float(scale) if scale > 0 else np.float32(0)
        for i in range(len(out)):
            low = I32(as_bits(row[2 * i] * inverse + ROUND) + I32(8))
            high = I32(as_bits(row[2 * i + 1] * inverse + ROUND) + I32(8))
            out[i] = np.uint8(I32(low & I32(15)) | I32(I32(high & I32(15)) << I32(4)))
    return -1


@compiled()
def encode_levels(x, scales, codes, thresholds, buffer):
    """Like encode_int4, but divide values by their block's largest magnitude, and round them to the nearest of 16 levels.

    thresholds: (15,) int16, see nf4.thresholds_between. Values are compared as int16, because the processor can compare
    more int16 numbers at once than wider ones. buffer: temporary memory, (block / 2,) int32.
    """
    found = buffer.view(np.int16)
    for r in range(x.shape[0]):
        prefetch_ahead(x, r)
        row, out = x[r], codes[r]
        top = largest_magnitude(row.view(np.int32))
        if top >= INF:
            return r
        scale = round_scale(top, top, MOST_1)
        scales[r] = np.uint16(scale >> I32(16))
        inverse = ONE / as_float(scale) if scale > 0 else np.float32(0)
        for i in range(len(row)):
            found[i] = np.int16(as_bits(row[i] * inverse * STEPS + ROUND))
        for i in range(len(row)):
            value, code = found[i], np.int16(0)
            for j in range(15):
                code = np.int16(code + np.int16(value > thresholds[j]))
            found[i] = code
        for i in range(len(out)):
            out[i] = np.uint8(found[2 * i] | np.int16(found[2 * i + 1] << np.int16(4)))
    return -1


@compiled(fastmath={"reassoc"})
def encode_sign(x, sums, codes, buffer):
    """Like encode_int8, for sign. But write each row's sum of magnitudes into `sums`, and no scales.

    x: (rows, block) float32. codes: (rows, block / 8) uint8. sums: (rows,) float64.
    buffer: temporary memory, (block / 4,) int32.
    """
    work, eights = buffer.view(np.uint8), buffer.view(np.uint64)
    for r in range(x.shape[0]):
        prefetch_ahead(x, r)
        row, out = x[r], codes[r]
        bits = row.view(np.int32)
        total = magnitude_sum(row)
        if not math.isfinite(total):
            return r
        sums[r] = total
        for i in range(len(row)):
            work[i] = np.uint8(I32(~bits[i]) >> I32(31) & I32(1))
        for i in range(len(out)):
            out[i] = np.uint8(np.uint64(eights[i] * GATHER) >> np.uint64(56))
    return -1


@compiled(fastmath={"reassoc"})
def encode_int2(x, counts, pairs, codes, steps):
    """Like encode_int8, for int2. x: (rows, block) float32. codes: (rows, block / 4) uint8.

    pairs: (rows, 2) uint16, the scales. counts: (rows,) float64, the number of values in each row, without padding.
    steps: how many steps of Lloyd's method to do.
    """
    for r in range(x.shape[0]):
        prefetch_ahead(x, r)
        row, out, count = x[r], codes[r], counts[r]
        bits = row.view(np.int32)
        top = largest_magnitude(bits)
        if top >= INF:
            return r
        edge = magnitude_sum(row) / count
        low = high = np.float64(0)
        for _ in range(steps):
            above = below = count_above = np.float64(0)
            for i in range(len(row)):
                size = np.float64(abs(row[i]))
                larger = size > edge
                above += size if larger else np.float64(0)
                below += np.float64(0) if larger else size
                count_above += np.float64(1) if larger else np.float64(0)
            low = below / max(count - count_above, np.float64(1))
            high = above / count_above if count_above > 0 else low
            edge = (high + low) / 2
        first = round_scale(as_bits(np.float32(low)), top, MOST_1)
        second = round_scale(as_bits(np.float32(high)), top, MOST_1)
        pairs[r, 0], pairs[r, 1] = np.uint16(first >> I32(16)), np.uint16(second >> I32(16))
        middle = as_bits((as_float(first) + as_float(second)) / np.float32(2))
        for i in range(len(out)):
            code = I32(0)
            for k in range(4):
                own = bits[4 * i + k]
                plus = I32(I32(~own) >> I32(31)) & I32(2)
                code = I32(code | I32(I32(plus | I32(I32(own & ABS) > middle)) << I32(2 * k)))
            out[i] = np.uint8(code)
    return -1


@functools.cache
def decode_int8(add: bool, past_caches: bool) -> Kernel:
    """Return a loop that decodes int8, and writes weight * values into out: (rows, block) float32.

    The loop takes scales: (rows,) float32, codes: (rows, block) int8, and temporary memory, buffer: (block,) int32.
    add: whether the loop adds them to `out` instead. past_caches: whether it uses compiling.store_past_caches.
    """

    @compiled()
    def kernel(scales, codes, out, weight, buffer):
        cached = buffer.view(np.float32)
        for r in range(out.shape[0]):
            row, code, scale = cached if past_caches else out[r], codes[r], scales[r] * weight
            for i in range(len(row)):
                value = np.float32(max(code[i], np.int8(-127))) * scale
                row[i] = row[i] + value if add else value
            if past_caches:
                store_past_caches(out[r], row)
        return -1

    return kernel


@functools.cache
def decode_int4(add: bool, past_caches: bool) -> Kernel:
    """Return a loop that decodes int4, with scales: (rows,) uint16 and codes: (rows, block / 2) uint8. See decode_int8."""

    @compiled()
    def kernel(scales, codes, out, weight, buffer):
        cached = buffer.view(np.float32)
        for r in range(out.shape[0]):
            if not past_caches:
                prefetch_ahead(out, r)
            row, code = cached if past_caches else out[r], codes[r]
            scale = exact_scale(scales[r]) * weight
            for i in range(len(code)):
                both = I32(code[i])
                low = np.float32(max(I32(I32(both & I32(15)) - I32(8)), I32(-7))) * scale
                high = np.float32(max(I32(I32(both >> I32(4)) - I32(8)), I32(-7))) * scale
                row[2 * i] = row[2 * i] + low if add else low
                row[2 * i + 1] = row[2 * i + 1] + high if add else high
            if past_caches:
                store_past_caches(out[r], row)
        return -1

    return kernel


@functools.cache
def decode_sixteen(add: bool) -> Kernel:
    """Return a loop that decodes 4-bit codes. Each code is an index in levels: (16,) float32. See decode_int4.

    A byte contains two codes. The loop first makes a table of the two levels for each possible byte.
    The loop writes the levels of the next row before it multiplies a row by its scale. Otherwise the processor would have
    to wait: it cannot read large words right after they were written in small parts.
    The loop's `buffer` is temporary memory: (PAIRS + 2 * block,) int32.
    """

    @compiled()
    def kernel(scales, codes, out, weight, levels, buffer):
        count, pairs = len(out), buffer[:PAIRS].view(np.float32)
        for i in range(256):
            pairs[2 * i], pairs[2 * i + 1] = levels[i & 15], levels[i >> 4]
        table, two = pairs.view(np.uint64), buffer[PAIRS:].view(np.float32).reshape(2, out.shape[1])
        for r in range(count + 1):
            if r < count:
                code, both = codes[r], (two[r & 1] if add else out[r]).view(np.uint64)
                for i in range(len(code)):
                    both[i] = table[code[i]]
            if r > 0:
                row, found = out[r - 1], two[(r - 1) & 1] if add else out[r - 1]
                scale = exact_scale(scales[r - 1]) * weight
                for i in range(len(row)):
                    row[i] = row[i] + found[i] * scale if add else found[i] * scale
        return -1

    return kernel


@functools.cache
def decode_sign(add: bool) -> Kernel:
    """Return a loop that decodes sign, with scales: (rows,) uint16 and codes: (rows, block / 8) uint8. See decode_int8."""

    @compiled()
    def kernel(scales, codes, out, weight):
        for r in range(out.shape[0]):
            row, code = out[r], codes[r]
            scale = as_bits(exact_scale(scales[r]) * weight)
            for i in range(len(code)):
                eight = I32(~I32(code[i]))
                for k in range(8):
                    value = as_float(I32(I32(I32(eight >> I32(k)) << I32(31)) ^ scale))
                    row[8 * i + k] = row[8 * i + k] + value if add else value
        return -1

    return kernel


@functools.cache
def decode_int2(add: bool) -> Kernel:
    """Return a loop that decodes int2, with scales: (rows, 2) uint16 and codes: (rows, block / 4) uint8. See decode_int8."""

    @compiled()
    def kernel(scales, codes, out, weight):
        for r in range(out.shape[0]):
            row, code = out[r], codes[r]
            low = as_bits(exact_scale(scales[r, 0]) * weight)
            high = as_bits(exact_scale(scales[r, 1]) * weight)
            for i in range(len(code)):
                four = I32(code[i])
                for k in range(4):
                    own = I32(four >> I32(2 * k))
                    size = high if own & I32(1) else low
                    value = as_float(I32(size ^ I32(I32(~own & I32(2)) << I32(30))))
                    row[4 * i + k] = row[4 * i + k] + value if add else value
        return -1

    return kernel


def decode(
    loop: Callable[[bool], Kernel], rows: list[Any], weight: float | None, *others: Any, buffer_values: int = 0
) -> None:
    """Decode into `out`. If a weight is given, add weight * values to `out` instead. `rows`: [scales, codes, out].

    `loop`: decode_sign or a similar function, which returns a compiled loop. `others`: the arguments that the compiled loop
    takes after the weight. `buffer_values`: the length of its argument `buffer`, or 0 if it has none.
    """
    rows[1].flags.writeable = False  # as in received packets; numba would compile again for writable arrays
    factor = np.float32(1.0 if weight is None else weight)
    run_on_threads(loop(weight is not None), rows, factor, *others, buffer_values=buffer_values)


def decode_past_caches(loop: Callable[..., Kernel], rows: list[Any], weight: float | None) -> None:
    """Like `decode`, for decode_int8 and decode_int4. Outputs too large for the caches are written directly to memory."""
    out = rows[2]
    large = weight is None and out.nbytes >= CACHE_BYTES
    past_caches = large and out.ctypes.data % LINE == 0 and out.strides[0] % LINE == 0
    decode(functools.partial(loop, past_caches=past_caches), rows, weight, buffer_values=out.shape[1])
