"""The compiled loops of top-k. codecs/topk.py says what they compute, and compiling.py has the rules for loops."""

# mypy: ignore-errors
# numba infers the types of these functions from their arguments.

from __future__ import annotations

import numpy as np

from plesio.codecs.kernels.compiling import ABS, I32, compiled

LOWER = np.int32(1 << 20)  # subtracting this from the bits of a threshold lowers the threshold by about a tenth


@compiled()
def pick_largest(x, side, values, buffer):
    """Pick the `keep` values with the largest magnitudes from each row of `x`: (rows, block) float32.

    Writes the picked values into `values`: (rows, keep) float32, and their indices, ascending, into `side`: (rows, keep * 3
    / 2) uint8.
    Two indices take three bytes, so `keep` must be even. Candidates are the values above a threshold, which is a little
    lower than the smallest magnitude that was picked from the previous row. If there are too few, all values are candidates.
    No branch depends on the values: the processor could not predict such a branch.
    `buffer`: temporary memory, (3 * block + 1,) int32.
    """
    block, keep = x.shape[1], values.shape[1]
    sizes, kept, indices = buffer[:block], buffer[block : 2 * block], buffer[2 * block :]
    guess = I32(0)
    for r in range(x.shape[0]):
        row = x[r]
        bits = row.view(np.int32)
        count, least = candidates(bits, guess, indices), guess
        if count < keep:
            count, least = candidates(bits, I32(0), indices), I32(0)
        top = I32(0)
        for i in range(count):
            sizes[i] = I32(bits[indices[i]] & ABS)
            top = max(top, sizes[i])
        least = kth_largest(sizes[:count], keep, least, top)
        ties, found = I32(keep), 0
        for i in range(count):
            ties = I32(ties - I32(sizes[i] > least))
        for i in range(count):
            kept[found] = indices[i]
            equal = I32(I32(sizes[i] == least) & I32(ties > 0))
            ties = I32(ties - equal)
            found += I32(sizes[i] > least) | equal
        for i in range(keep // 2):
            first, second = kept[2 * i], kept[2 * i + 1]
            values[r, 2 * i], values[r, 2 * i + 1] = row[first], row[second]
            side[r, 3 * i] = np.uint8(first)
            side[r, 3 * i + 1] = np.uint8(first >> 8 | (second & 15) << 4)
            side[r, 3 * i + 2] = np.uint8(second >> 4)
        guess = max(I32(0), I32(least - LOWER))
    return -1


@compiled()
def add_picked(side, values, out, weight):
    """Add `weight * values` to `out`, (rows, block) float32, at the indices in `side`. See `pick_largest`."""
    for r in range(out.shape[0]):
        for at in range(0, side.shape[1], 3):
            words = I32(side[r, at]) | I32(side[r, at + 1]) << 8 | I32(side[r, at + 2]) << 16
            out[r, words & 0xFFF] += values[r, at // 3 * 2] * weight
            out[r, words >> 12] += values[r, at // 3 * 2 + 1] * weight
    return -1


@compiled()
def check_picked(side):
    """Return the number of the first row whose indices do not ascend, or -1. `side`: see pick_largest."""
    for r in range(side.shape[0]):
        before = -1
        for at in range(0, side.shape[1], 3):
            words = I32(side[r, at]) | I32(side[r, at + 1]) << 8 | I32(side[r, at + 2]) << 16
            first, second = words & 0xFFF, words >> 12
            if first <= before or second <= first:
                return r
            before = second
    return -1


@compiled(inline="always")
def candidates(bits, least, indices):
    """Find the values whose magnitude is at least `least`. Write their positions into `indices`, and return their number.

    `bits`: (n,), the values' bits as int32. `least`: the threshold's bits. `indices`: (n + 1,).
    """
    count = 0
    for i in range(len(bits)):
        indices[count] = i  # if this magnitude is less than `least`, the next index overwrites this one
        count += I32(bits[i] & ABS) >= least
    return count


@compiled()
def kth_largest(sizes, k, low, high):
    """Return the k-th largest value in `sizes`: (n,) int32.

    The function bisects between `low` and `high`, which is fast with vector instructions.
    """
    while low < high:
        middle, many = I32(high - I32(I32(high - low) >> I32(1))), I32(0)
        for i in range(len(sizes)):
            many = I32(many + I32(sizes[i] >= middle))
        if many >= k:
            low = middle
        else:
            high = I32(middle - I32(1))
    return low
