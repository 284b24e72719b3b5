"""Compiles loops for CPUs and caches them on disk. Also contains the functions that several loops share.

Rules for the loops:
- Each row of an array is a block. The size of a code is a constant in a loop, but the length of a row is not: numba would
  unroll short loops of known length instead of vectorising them.
- Largest magnitudes are computed on the bits of values, as integers. NaN and Inf are then larger than all other values.
- Integers are converted to 32 bits after each operation, because numba makes them 64 bits wide.
- Loops release the GIL and allocate no memory. If they allocated memory, numba would count references to each row
  with atomic operations, which takes as long as the work on a short row.
"""

# mypy: ignore-errors
# numba infers the types of these functions from their arguments.

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import llvmlite.ir as ir
import numba
import numpy as np
from numba import njit, types
from numba.core import cgutils
from numba.core.caching import FunctionCache
from numba.extending import intrinsic

from plesio.codecs import noise, scales

# Bits of float32 numbers. ABS: a mask that removes the sign. INF: infinity. TINY: the smallest normal number.
# MOST_1, MOST_7: the largest 16-bit scales for which scale * 1 and scale * 7 are finite.
ABS, INF, TINY = np.int32(0x7FFFFFFF), np.int32(0x7F800000), np.int32(0x00800000)
MOST_1, MOST_7 = (np.int32(scales.largest_scale_bits(levels)) for levels in (1, 7))
ONE, I32 = np.float32(1), np.int32
ROUND = np.float32(3 << 22)  # x + ROUND has the integer nearest to x in its lowest bits, rounded half to even
LINE, AHEAD = 64, 8192  # in bytes: the size of a cache line, and the distance from a row to the memory to prefetch
TESTED = (0, 68)  # the newest version of numba that LoopCache was tested with
VERSION = tuple(int(part) for part in numba.__version__.split(".")[:2])
_FILES = [os.stat(path) for path in (__file__, scales.__file__, noise.__file__)]
SHARED = [(file.st_mtime_ns, file.st_size) for file in _FILES]


class LoopCache(FunctionCache):
    """The disk cache of one loop, with an entry for each kind of machine and each combination of argument types.

    Numba's own cache class prepares the compiler before it looks for the loop on disk. The preparation takes two thirds
    of the time of a codec's first use. This class looks first, and prepares the compiler only if the loop is missing.
    """

    def load_overload(self, sig: Any, target_context: Any) -> Any:
        """Return the compiled loop for these argument types, or None if it is not in the cache."""
        if VERSION > TESTED:
            return super().load_overload(sig, target_context)
        with self._guard_against_spurious_io_errors():
            return self._load_overload(sig, target_context)

    def _index_key(self, sig: Any, codegen: Any) -> Any:
        """Return a cache entry's key. It contains SHARED, so an entry becomes invalid when a shared file changes."""
        return (*super()._index_key(sig, codegen), *SHARED)


def loop_cache(loop: Any) -> LoopCache | None:
    """Return the disk cache of a loop, or None if no folder is writable. Then each process compiles the loop again."""
    try:
        return LoopCache(loop)
    except RuntimeError:
        return None


def compiled(**options: Any) -> Callable[[Any], Any]:
    """Return a decorator for loops. A loop is compiled, or loaded from disk, at its first call with new argument types."""

    def compile_later(loop: Any) -> Any:
        found, cache = njit(nogil=True, error_model="numpy", _nrt=False, **options)(loop), loop_cache(loop)
        if cache is not None:
            found._cache = cache
        return found

    return compile_later


@intrinsic
def as_float(context: Any, bits: Any) -> Any:
    """Return the float32 with these bits."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.bitcast(arguments[0], ir.FloatType())

    return types.float32(types.int32), generate


@intrinsic
def as_bits(context: Any, value: Any) -> Any:
    """Return the bits of a float32."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.bitcast(arguments[0], ir.IntType(32))

    return types.int32(types.float32), generate


@intrinsic
def prefetch(context: Any, array: Any, at_bytes: Any) -> Any:
    """Start loading the cache line at an offset from an array's start. The offset may be beyond the array's end."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer, number = ir.IntType(8).as_pointer(), ir.IntType(32)
        data = builder.bitcast(context.make_array(signature.args[0])(context, builder, arguments[0]).data, pointer)
        kind = ir.FunctionType(ir.VoidType(), [pointer, number, number, number])
        call = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0")
        read, near, is_data = (ir.Constant(number, n) for n in (0, 3, 1))
        builder.call(call, [builder.gep(data, [arguments[1]]), read, near, is_data])
        return context.get_dummy_value()

    return types.void(array, types.intp), generate


@intrinsic
def store_line(context: Any, out: Any, source: Any, at: Any) -> Any:
    """Copy 16 values, from index `at` on, to `out` without loading `out` into the caches. out, source: (n,) float32."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        line = ir.VectorType(ir.FloatType(), LINE // 4).as_pointer()
        to, values = (
            builder.bitcast(builder.gep(context.make_array(kind)(context, builder, array).data, [arguments[2]]), line)
            for kind, array in zip(signature.args[:2], arguments[:2], strict=True)
        )
        store = builder.store(builder.load(values, align=4), to, align=LINE)
        store.set_metadata("nontemporal", builder.module.add_metadata([ir.Constant(ir.IntType(32), 1)]))
        return context.get_dummy_value()

    return types.void(out, source, types.intp), generate


@compiled(inline="always")
def store_past_caches(out, source):
    """Copy `source` to `out` without loading `out` into the caches. Use this for values that are not read soon.

    Both are (n,) float32. n must be a multiple of 16, and `out` must be aligned to a cache line.
    """
    for at in range(0, len(out), LINE // 4):
        store_line(out, source, at)


@compiled(inline="always")
def prefetch_ahead(x, r):
    """Start loading the memory that is AHEAD bytes after row r. Processors do this by themselves only if rows are long."""
    size = x.shape[1] * 4
    for i in range(0, size, LINE):
        prefetch(x, r * size + AHEAD + i)


@compiled(inline="always")
def largest_magnitude(bits):
    """Return the bits of the largest magnitude of a row, given the bits of its values."""
    top = I32(0)
    for i in range(len(bits)):
        top = max(top, I32(bits[i] & ABS))
    return top


@compiled(inline="always")
def magnitude_sum(row):
    """Return the sum of a row's magnitudes in float64. It is fast only if the calling loop has fastmath={"reassoc"}."""
    total = np.float64(0)
    for i in range(len(row)):
        total += np.float64(abs(row[i]))
    return total


@compiled(inline="always")
def exact_scale(sent):
    """Return the float32 scale whose upper 16 bits were sent."""
    return as_float(I32(I32(sent) << I32(16)))


@compiled(inline="always")
def round_scale(scale, top, most):
    """Like `scales.round_scales`, for one scale whose bits are given as an integer.

    `top`: 0 if the block contains only zeros. `most`: the upper limit for the scale.
    """
    if top == 0:
        return I32(0)
    return min(max(I32((scale + I32(0x8000)) & I32(-0x10000)), TINY), most)
