"""Triton kernels that encode and decode blocks on GPUs.

They produce the bytes that torch produces on a CPU. GPUs are less exact by default, so:
- Float32 quotients use `div_rn`, which rounds as CPUs do. Triton's `/` may be off by 2 units in the last place.
- Kernels are launched with `enable_fp_fusion=False`. Otherwise a product and a sum become one instruction that rounds
  once, where a CPU rounds twice.
- Largest magnitudes and rounded scales are computed on bits, as integers. Codes are rounded half to even, by the
  addition of the constant `compiling.ROUND`. Sums of magnitudes are float64.

Each program of a kernel processes a tile of whole blocks, so it reads each value once. A tensor's scales and codes are in
one piece of device memory, so one copy moves them to or from the host. The codes start at a multiple of 16 bytes.
For tests, kernels also run on CPU tensors, slowly, if TRITON_INTERPRET=1 was set before triton was imported.
"""

# mypy: ignore-errors
# Triton infers the types of these functions from their arguments.

from __future__ import annotations

import torch
import triton
import triton.language as tl

from plesio.codecs.base import copy_from_payload
from plesio.codecs.scales import INT8_SCALE_MASK, LEVEL_STEPS, largest_scale_bits

MAX_BLOCK = 1 << 13  # number of values in the largest supported block, which must fit into a program's registers
TILE = 1 << 12  # how many values a program processes, unless a block is larger
LAUNCH = {"num_warps": 8, "enable_fp_fusion": False}
ABS, INF = tl.constexpr(0x7FFFFFFF), tl.constexpr(0x7F800000)
SCALE_MASK, TINY = tl.constexpr(INT8_SCALE_MASK), tl.constexpr(0x00800000)
ROUND, ROUND_BITS = tl.constexpr(float(3 << 22)), tl.constexpr(0x4B400000)  # see compiling.ROUND
STEPS = tl.constexpr(float(LEVEL_STEPS))


@triton.jit
def _indices(BLOCK: tl.constexpr, COLUMNS: tl.constexpr, ROWS: tl.constexpr):
    """Return the indices of this program's blocks, the numbers 0 to COLUMNS - 1, and each value's index in the tensor.

    BLOCK: values in a block. COLUMNS: BLOCK rounded up to a power of 2. ROWS: the number of blocks for each program.
    """
    rows = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    return rows, columns, rows[:, None] * BLOCK + columns[None, :]


@triton.jit
def encode_blocks(
    x, scales, codes, flag, thresholds, numel, code_bytes, RULE: tl.constexpr, BITS: tl.constexpr, WIDE: tl.constexpr,
    MOST: tl.constexpr, BLOCK: tl.constexpr, COLUMNS: tl.constexpr, ROWS: tl.constexpr
):  # fmt: skip
    """Encode `x` into `scales` and `codes`.

    x: (numel,), any float dtype.
    scales: one for each block; int32 if WIDE is set, else int16.
    codes: (code_bytes,) uint8.
    flag: (1,). The kernel sets it to 1 if x has NaN or Inf.
    thresholds: (15,) int16, the borders between the 16 levels. Read only if RULE is "levels".
    RULE, BITS, WIDE: the codec's `rule`, `bits` and `wide`.
    MOST: the largest allowed 16-bit scale, as a float32 bit pattern.
    BLOCK, COLUMNS, ROWS: see _indices.
    """
    GROUP: tl.constexpr = 8 // BITS
    TOP: tl.constexpr = (1 << (BITS - 1)) - 1  # if RULE is "multiples", codes stand for -TOP to TOP times the scale
    rows, columns, indices = _indices(BLOCK, COLUMNS, ROWS)
    values = tl.load(x + indices, mask=(columns < BLOCK)[None, :] & (indices < numel), other=0.0).to(tl.float32)
    bits = values.to(tl.int32, bitcast=True)
    top = tl.max(bits & ABS, axis=1)
    tl.store(flag + tl.zeros_like(rows), 1, mask=top >= INF)

    if RULE == "signs":
        count = tl.maximum(tl.minimum(numel - rows * BLOCK, BLOCK), 1).to(tl.float64)
        mean = tl.sum(tl.abs(values.to(tl.float64)), axis=1) / count  # `/` rounds correctly in float64
        unrounded = mean.to(tl.float32).to(tl.int32, bitcast=True)
    elif RULE == "levels":
        unrounded = top
    else:
        unrounded = tl.math.div_rn(top.to(tl.float32, bitcast=True), TOP * 1.0).to(tl.int32, bitcast=True)
    if WIDE:
        scale = tl.maximum(unrounded & SCALE_MASK, TINY)
        tl.store(scales + rows, scale, mask=rows * BLOCK < numel)
    else:
        scale = tl.minimum(tl.maximum((unrounded + 0x8000) & -0x10000, TINY), MOST)
        scale = tl.where(top == 0, 0, scale)
        tl.store(scales + rows, (scale >> 16).to(tl.int16), mask=rows * BLOCK < numel)

    exact = scale.to(tl.float32, bitcast=True)
    inverse = tl.where(scale > 0, tl.math.div_rn(1.0, tl.where(scale > 0, exact, 1.0)), 0.0)
    if RULE == "signs":
        code = (bits >> 31) + 1
    elif RULE == "levels":
        steps = (values * inverse[:, None] * STEPS + ROUND).to(tl.int32, bitcast=True) - ROUND_BITS
        code = tl.zeros([ROWS, COLUMNS], tl.int32)
        for j in tl.static_range(15):
            code += (steps > tl.load(thresholds + j).to(tl.int32)).to(tl.int32)
    else:
        code = (values * inverse[:, None] + ROUND).to(tl.int32, bitcast=True)
        code = (code + (TOP + 1) * (BITS < 8)) & ((1 << BITS) - 1)

    byte_columns = tl.arange(0, COLUMNS // GROUP)
    if GROUP > 1:
        code = code << ((columns % GROUP) * BITS)[None, :]
        code = tl.sum(tl.reshape(code, [ROWS, COLUMNS // GROUP, GROUP]), axis=2)
    byte_indices = rows[:, None] * (BLOCK // GROUP) + byte_columns[None, :]
    tl.store(
        codes + byte_indices,
        code.to(tl.uint8),
        mask=(byte_columns < BLOCK // GROUP)[None, :] & (byte_indices < code_bytes),
    )


@triton.jit
def decode_blocks(
    scales, codes, out, levels, weight, numel, code_bytes, RULE: tl.constexpr, BITS: tl.constexpr, WIDE: tl.constexpr,
    MOST: tl.constexpr, ADD: tl.constexpr, BLOCK: tl.constexpr, COLUMNS: tl.constexpr, ROWS: tl.constexpr
):  # fmt: skip
    """Decode values and multiply them by the weight. Write them into `out`, or add them to it if ADD is set. out: (numel,).

    levels: (16,) float32. MOST: the largest number of a 16-bit dtype; values are clamped to it. 0: do not clamp.
    """
    GROUP: tl.constexpr = 8 // BITS
    TOP: tl.constexpr = (1 << (BITS - 1)) - 1
    rows, columns, indices = _indices(BLOCK, COLUMNS, ROWS)
    byte_columns = tl.arange(0, COLUMNS // GROUP)
    byte_indices = rows[:, None] * (BLOCK // GROUP) + byte_columns[None, :]
    code = tl.load(
        codes + byte_indices, mask=(byte_columns < BLOCK // GROUP)[None, :] & (byte_indices < code_bytes), other=0
    ).to(tl.int32)
    if GROUP > 1:
        code = code[:, :, None] >> (tl.arange(0, GROUP) * BITS)[None, None, :]
        code = tl.reshape(code & ((1 << BITS) - 1), [ROWS, COLUMNS])

    scale = tl.load(scales + rows, mask=rows * BLOCK < numel, other=0).to(tl.int32)
    if not WIDE:
        scale = scale << 16
    scale = (scale.to(tl.float32, bitcast=True) * weight)[:, None]
    if RULE == "signs":  # code 0 flips the sign bit, so a scale of 0 becomes -0, as on a CPU
        value = (scale.to(tl.int32, bitcast=True) ^ ((code - 1) & -0x80000000)).to(tl.float32, bitcast=True)
    elif RULE == "levels":
        value = tl.load(levels + code) * scale
    else:
        multiple = (code << 24) >> 24 if BITS == 8 else code - (TOP + 1)
        value = tl.maximum(multiple, -TOP).to(tl.float32) * scale
    if MOST > 0:
        value = tl.minimum(tl.maximum(value, -MOST), MOST)
    if out.dtype.element_ty == tl.bfloat16:  # rounded here, because Triton's interpreter would round differently
        exact = value.to(tl.int32, bitcast=True)
        value = ((exact + 0x7FFF + ((exact >> 16) & 1)) & -0x10000).to(tl.float32, bitcast=True)

    inside = (columns < BLOCK)[None, :] & (indices < numel)
    if ADD:
        value += tl.load(out + indices, mask=inside, other=0.0)
    tl.store(out + indices, value.to(out.dtype.element_ty), mask=inside)


def takes(stage) -> bool:
    """Return whether the kernels support this quantiser. stage: an instance of Blocks."""
    return stage.rule in ("multiples", "levels", "signs") and stage.block <= MAX_BLOCK


def encode(stage, flat, sent, thresholds) -> bool:
    """Encode flat: (numel,). Copy scales, then codes, into sent: (k,) uint8 on the CPU. Returns False for NaN or Inf.

    stage: an instance of Blocks that `takes` accepts. thresholds: (15,) int16, or None for a codec without 16 levels.
    """
    encoded = device_payload(stage, flat.numel(), flat.device)
    flag = torch.zeros(1, dtype=torch.int32, device=flat.device)
    encode_on_device(stage, flat, encoded, flag, flag if thresholds is None else thresholds.to(flat.device))
    if int(flag):  # the host waits for the device only here
        return False
    sent.copy_(encoded)
    return True


def decode(stage, payload, offset_bytes, out, weight, levels) -> None:
    """Decode a payload into `out`. If a weight is given, add weight * values to `out` instead. out: (numel,), contiguous.

    offset_bytes: where the scales start. levels: (16,) float32, or None if codes are not indices of levels.
    """
    encoded = device_payload(stage, out.numel(), out.device)
    staged = torch.empty(len(encoded), dtype=torch.uint8, pin_memory=out.is_cuda, device="cpu")
    encoded.copy_(copy_from_payload(staged, payload, offset_bytes), non_blocking=True)
    decode_on_device(stage, encoded, out, weight, encoded if levels is None else levels.to(out.device))


def device_payload(stage, numel, device):
    """Return new memory on the device: (k,) uint8. It has room for the scales of `numel` values, and then their codes."""
    split = stage.scale_bytes * -(-numel // stage.block)
    pad = -split % 16
    return torch.empty(pad + split + -(-numel * stage.bits // 8), dtype=torch.uint8, device=device)[pad:]


def encode_on_device(stage, flat, encoded, flag, thresholds) -> None:
    """Launch encode_blocks, which fills `encoded` (see device_payload). All tensors are on one device."""
    scales, codes = _parts(stage, encoded, flat.numel())
    most = largest_scale_bits(1 if stage.rule != "multiples" else (1 << (stage.bits - 1)) - 1)
    arguments = (flat.contiguous(), scales, codes, flag, thresholds, flat.numel(), len(codes))
    _launch(encode_blocks, stage, flat, (*arguments, stage.rule, stage.bits, stage.wide, most))


def decode_on_device(stage, encoded, out, weight, levels) -> None:
    """Launch decode_blocks. If a weight is given, add weight * values to `out`. All tensors are on one device."""
    scales, codes = _parts(stage, encoded, out.numel())
    most = torch.finfo(out.dtype).max if out.dtype.itemsize < 4 else 0.0
    arguments = (scales, codes, out, levels, 1.0 if weight is None else weight, out.numel(), len(codes))
    _launch(decode_blocks, stage, out, (*arguments, stage.rule, stage.bits, stage.wide, most, weight is not None))


def _parts(stage, encoded, numel):
    split = stage.scale_bytes * -(-numel // stage.block)
    return encoded[:split].view(torch.int32 if stage.wide else torch.int16), encoded[split:]


def _launch(kernel, stage, flat, arguments):
    columns = triton.next_power_of_2(stage.block)
    rows = max(1, TILE // columns)
    with torch.cuda.device_of(flat):  # has no effect for CPU tensors
        kernel[(triton.cdiv(flat.numel(), rows * stage.block),)](*arguments, stage.block, columns, rows, **LAUNCH)
