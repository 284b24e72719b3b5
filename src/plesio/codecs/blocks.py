"""The base class of quantisers: a block of neighbouring values shares a scale, and each value becomes a short code.

A payload consists of a head, the scales, and the codes. Only `codebook` writes a head: the levels, that is, the value
that each code stands for if the scale is 1. If several codes share a byte, the first code is in the lowest bits.
The last block is padded with zeros, which are not sent. Quantisers refuse NaN and Inf.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from plesio.codecs import kernels
from plesio.codecs.base import CHUNK, Stage
from plesio.codecs.scales import LARGEST_FLOAT32, MOST_ROUNDING, saturated
from plesio.codecs.stage_format import Adder, Payload, Shape
from plesio.errors import CodecError, UserError

MAX_BLOCK = CHUNK
# Compiled loops and GPU kernels hard-code these attributes, so they do not fit a subclass that overrides one.
BUILT_IN = ("quantise", "dequantise", "levels", "bits", "wide", "scales_per_block")


@dataclass(frozen=True)
class Arrays:
    """The parts of a payload as arrays. loops: the module of compiled loops that decode them, or None to use torch."""

    scales: Any  # (blocks,) or (blocks, 2), the bits of the scales as unsigned integers, in aligned memory
    codes: Any  # (n,) uint8; codes of 1, 2 or 4 bits share bytes
    head: Payload
    loops: Any


@dataclass(frozen=True)
class Chunk:
    """Some blocks of a tensor to encode, and the parts of the payload to fill with their scales and codes."""

    start: int  # the index in the tensor of the chunk's first value
    rows: Tensor  # (n, block) float32
    padding: int  # how many zeros were added to the last row
    scales: Any  # (n,) or (n, 2), as in the payload: float32, or only the upper 16 bits of float32 as uint16
    codes: Tensor  # (k,) uint8, packed


@dataclass(frozen=True, repr=False)
class Blocks(Stage, ABC):
    """Base class of quantisers. block: how many values share a scale; a multiple of 8 unless codes have 8 bits.

    A subclass defines `name`, `bits`, `quantise`, `levels` and a default for `block`. The other methods are optional.
    """

    block: int
    bits: ClassVar[int]  # the size of a code in bits: 1, 2, 4 or 8
    # What a code means, for the GPU kernels. "multiples": a multiple of the scale. "levels": one of 16 levels. "signs": plus
    # or minus the scale. "pairs": plus or minus one of the block's two scales. None: only `quantise` and `levels` say it.
    # Only plesio's own quantisers can choose a rule, because tests compare only their methods with the kernels.
    rule: ClassVar[str | None] = None
    has_loops: ClassVar[bool] = False  # whether the two `_compiled` methods are used; __init_subclass__ sets it
    wide: ClassVar[bool] = False  # whether all 32 bits of a scale are sent, not only the upper 16
    scales_per_block: ClassVar[int] = 1
    head_bytes: ClassVar[int] = 0
    always_finite: ClassVar[bool] = True

    def __init_subclass__(cls) -> None:
        """If a subclass changes how values are quantised, use torch, not the inherited compiled loops and GPU kernels."""
        super().__init_subclass__()
        chooser = _definer(cls, "rule")
        if not chooser.__module__.startswith("plesio.codecs.") or not _quantises_like(cls, chooser):
            cls.rule = None
        cls.has_loops = all(_quantises_like(cls, _definer(cls, name)) for name in ("quantise_compiled", "read_compiled"))

    def __post_init__(self) -> None:
        if self.bits not in (1, 2, 4, 8):
            raise UserError(f"codec {self.name!r}: `bits` must be 1, 2, 4 or 8, not {self.bits}")
        unit = 8 if self.bits < 8 else 1
        if not 1 <= self.block <= MAX_BLOCK or self.block % unit:
            allowed = f"a multiple of 8, from 8 to {MAX_BLOCK}" if unit > 1 else f"1 to {MAX_BLOCK}"
            raise UserError(f"codec {self.name!r}: the number of values in a block must be {allowed}, not {self.block}")

    @property
    def unit(self) -> int:
        return self.block

    # -- what each quantiser defines

    @abstractmethod
    def quantise(self, rows: Tensor, head: Payload, padding: int) -> tuple[Tensor, Tensor]:
        """Quantise rows: (n, block) float32. Returns (scales: (n,) float32, codes: (n, block) uint8).

        The returned scales are rounded as in the payload. `head`: the first bytes of the payload, with data for all blocks.
        `padding`: how many zeros were added to the last row.
        """

    @abstractmethod
    def levels(self, head: Payload) -> Tensor:
        """Return (2^bits,) float32: for each code, the value that it stands for if the scale is 1."""

    # -- what a quantiser may define

    def quantise_compiled(self, loops: Any, rows: Any, scales: Any, codes: Any, head: Payload, padding: int) -> int:
        """Quantise rows with a compiled loop, which fills `scales` and `codes` in the format of the payload.

        Returns -1 if all values are finite, and another number if there is NaN or Inf.
        """
        raise NotImplementedError(f"codec {self!r} has no compiled loops")

    def read_compiled(self, loops: Any, rows: list[Any], weight: float | None, head: Payload) -> None:
        """Decode into `out`. If a weight is given, add weight * values to `out` instead. `rows`: [scales, codes, out]."""
        raise NotImplementedError(f"codec {self!r} has no compiled loops")

    def thresholds(self, head: Payload) -> Tensor | None:
        """Return nf4.thresholds_between(the 16 levels). Return None for quantisers that do not round to 16 levels."""
        return None

    def prepare(self, flat: Tensor, head: Tensor, state: Any) -> Any:
        """Write the payload's first bytes, such as levels, into head: (head_bytes,) uint8. Returns the next state."""
        return None

    def widen(self, head: Tensor) -> None:
        """If the payload begins with levels, set the lowest to -1 and the highest to 1, so that all values are between."""

    def dequantise(self, codes: Tensor, scales: Tensor, head: Payload) -> Tensor:
        """Return the decoded values: (k,) float32. `codes`: (k,) uint8. `scales`: (k,), the scale of each code."""
        return self.levels(head)[codes.int()] * scales

    # -- encoding

    @property
    def scale_bytes(self) -> int:
        """The size in bytes of one block's scales."""
        return (4 if self.wide else 2) * self.scales_per_block

    def payload_bytes(self, numel: int, dtype: torch.dtype) -> int:
        return self._codes_offset(numel) + -(-numel * self.bits // 8)

    def write(self, flat: Tensor, payload: Tensor, state: Any) -> Any:
        """See StageFormat.write. Raises CodecError for NaN, Inf and values too large for float32."""
        after = self.prepare(flat, payload[: self.head_bytes], state)
        head = payload.numpy().data[: self.head_bytes]
        if (gpu := self._gpu_kernels(flat)) is not None:
            if not gpu.encode(self, flat, payload[self.head_bytes :], self.thresholds(head)):
                raise not_finite(self)
            return after
        loops = kernels.compiled_loops_for("blocks", flat) if self.has_loops else None
        for chunk in self.chunks(flat, payload, loops is not None):
            self._write_chunk(loops, chunk, head)
        return after

    def chunks(self, flat: Tensor, payload: Tensor, at_once: bool) -> Iterator[Chunk]:
        """Split a tensor into chunks. Each Chunk also has the parts of `payload` that the caller must fill.

        `at_once`: if `flat` is contiguous float32, put all complete blocks into one chunk. The rest gets a second chunk.
        """
        numel, offset = flat.numel(), self._codes_offset(flat.numel())
        scales = payload.numpy()[self.head_bytes : offset].view(np.float32 if self.wide else np.uint16)
        scales = self._by_block(scales)
        step = CHUNK // self.block * self.block
        if at_once and flat.dtype == torch.float32 and flat.is_contiguous():
            step = numel // self.block * self.block or step
        for start in range(0, numel, step):
            part = flat[start : start + step].to(torch.float32).contiguous()
            codes = payload[offset + start * self.bits // 8 : offset + -(-(start + len(part)) * self.bits // 8)]
            padding = -len(part) % self.block
            rows = (torch.nn.functional.pad(part, (0, padding)) if padding else part).view(-1, self.block)
            yield Chunk(start, rows, padding, scales[start // self.block :][: len(rows)], codes)

    def _write_chunk(self, loops: Any, chunk: Chunk, head: Payload) -> None:
        size_bytes = chunk.rows.numel() * self.bits // 8
        if loops is not None:
            codes = chunk.codes if len(chunk.codes) == size_bytes else chunk.codes.new_empty(size_bytes)
            rows, packed = chunk.rows.numpy(), codes.numpy().reshape(len(chunk.rows), -1)
            if self.quantise_compiled(loops, rows, chunk.scales, packed, head, chunk.padding) != -1:
                raise not_finite(self)
        else:
            scales, unpacked = self.quantise(chunk.rows, head, chunk.padding)
            if not bool(scales.isfinite().all()):
                raise not_finite(self)
            self.store_scales(scales, chunk.scales)
            codes = pack(unpacked, self.bits).cpu()
        if codes.data_ptr() != chunk.codes.data_ptr():
            chunk.codes.copy_(codes[: len(chunk.codes)])

    def store_scales(self, scales: Tensor, out: Any) -> None:
        """Write float32 scales into `out` in the format of the payload."""
        exact = scales.cpu().numpy()
        out[:] = exact if self.wide else exact.view(np.uint32) >> 16

    def counts(self, rows: int, padding: int) -> Tensor:
        """Return the number of values in each row, without the padding: (rows,) float64."""
        counts = torch.full((rows,), float(self.block), dtype=torch.float64, device="cpu")
        counts[-1] -= padding
        return counts

    def _gpu_kernels(self, flat: Tensor) -> Any:
        """Return the GPU kernels for the tensor's device, or None if they do not exist or do not support this codec."""
        found = kernels.gpu_kernels(flat.device.type) if flat.numel() else None
        return found if found is not None and found.takes(self) else None

    # -- decoding

    def read(self, payload: Payload, numel: int, dtype: torch.dtype) -> Iterator[tuple[int, Tensor]]:
        step, arrays = CHUNK // self.block * self.block, self.arrays(payload, numel)
        buffer = torch.empty(min(step, numel), device="cpu")
        for start in range(0, numel, step):
            values = buffer[: numel - start]
            self._read_rows(arrays, start, values, None)
            yield start, saturated(values, dtype)

    def read_into(self, payload: Payload, out: Tensor) -> None:
        if (gpu := self._gpu_kernels(out)) is not None:
            gpu.decode(self, payload, self.head_bytes, out, None, self.level_table(payload))
        elif out.dtype == torch.float32 and out.device.type == "cpu":
            self._read_rows(self.arrays(payload, out.numel()), 0, out, None)
        else:
            super().read_into(payload, out)

    def add_into(self, payload: Payload, into: Tensor, weight: float, dtype: torch.dtype) -> None:
        gpu, same = self._gpu_kernels(into), into.dtype == dtype == torch.float32
        if gpu is not None and same:
            gpu.decode(self, payload, self.head_bytes, into, weight, self.level_table(payload))
        elif gpu is not None:
            values = torch.empty_like(into, dtype=dtype)
            self.read_into(payload, values)
            into.add_(values, alpha=weight)
        elif same and into.device.type == "cpu":
            self._read_rows(self.arrays(payload, into.numel()), 0, into, weight)
        else:
            super().add_into(payload, into, weight, dtype)

    def adder(
        self, payloads: Sequence[Payload], weights: Sequence[float], numel: int, dtype: torch.dtype, into: torch.dtype
    ) -> Adder:
        given = [(self.arrays(payload, numel), weight) for payload, weight in zip(payloads, weights, strict=True)]

        def add(start: int, piece: Tensor) -> None:
            for arrays, weight in given:
                self._read_rows(arrays, start, piece, weight)

        def add_converted(start: int, piece: Tensor) -> None:
            values = torch.empty(len(piece), device="cpu")
            for arrays, weight in given:
                self._read_rows(arrays, start, values, None)
                piece.add_(saturated(values, dtype), alpha=weight)

        return add if dtype == into == torch.float32 else add_converted

    def level_table(self, payload: Payload) -> Tensor | None:
        """Return the levels if codes are indices of 16 levels, else None."""
        return self.levels(payload[: self.head_bytes]) if self.rule == "levels" else None

    def arrays(self, payload: Payload, numel: int) -> Arrays:
        """Return the payload of `numel` values as arrays."""
        codes = np.frombuffer(payload, np.uint8)[self._codes_offset(numel) :]
        loops = kernels.compiled_loops("blocks") if self.has_loops and numel >= kernels.FEW else None
        return Arrays(self._sent_scales(payload, numel), codes, payload[: self.head_bytes], loops)

    def _read_rows(self, arrays: Arrays, start: int, out: Tensor, weight: float | None) -> None:
        """Decode as many values as fit into `out`. If a weight is given, add weight * values to `out` instead.

        out: (k,) float32. start: the index in the tensor of the first value to decode, a multiple of `block`.
        """
        stop = start + len(out)
        scales = arrays.scales[start // self.block : -(-stop // self.block)]
        codes = arrays.codes[start * self.bits // 8 : -(-stop * self.bits // 8)]
        whole = len(out) // self.block if arrays.loops is not None else 0
        done, done_bytes = whole * self.block, whole * self.block * self.bits // 8
        if whole:
            rows = [scales[:whole], codes[:done_bytes].reshape(whole, -1), out[:done].numpy().reshape(whole, -1)]
            self.read_compiled(arrays.loops, rows, weight, arrays.head)
        if rest := len(out) - done:
            found = unpack(torch.from_numpy(codes[done_bytes:].copy()), self.bits)[:rest]
            own_scales = self._exact_scales(scales[whole:]).repeat_interleave(self.block, 0)[:rest]
            values = self.dequantise(found, own_scales, arrays.head)
            if weight is None:
                out[done:] = values
            else:
                out[done:].add_(values, alpha=weight)

    def check(self, payload: Payload, shape: Shape, dtype: torch.dtype) -> None:
        """Raise CodecError if a scale is negative or not finite, or if decoded values may be too large for the dtype."""
        scales, levels = self._sent_scales(payload, math.prod(shape)), self.levels(payload[: self.head_bytes])
        top = scales.max(initial=0, keepdims=True)  # as integers, invalid scales are larger than valid ones
        most = min(torch.finfo(dtype).max * MOST_ROUNDING, LARGEST_FLOAT32)
        infinity = 0x7F800000 if self.wide else 0x7F80
        if top >= infinity:
            raise CodecError(f"a packet of codec {self!r} is invalid: one of its scales is negative, NaN or Inf")
        if not float(self._exact_scales(top)) * float(levels.abs().max()) <= most:
            raise CodecError(f"a packet of codec {self!r} is invalid: one of its scales is too large for {dtype}")

    def _sent_scales(self, payload: Payload, numel: int) -> Any:
        """Return the bits of the payload's scales, as unsigned integers in aligned memory."""
        raw = np.frombuffer(payload, np.uint8)[self.head_bytes : self._codes_offset(numel)]
        return self._by_block(raw.copy().view(np.uint32 if self.wide else np.uint16))

    def _exact_scales(self, sent: Any) -> Tensor:
        return torch.from_numpy((sent if self.wide else sent.astype(np.uint32) << 16).view(np.float32))

    def _by_block(self, scales: Any) -> Any:
        return scales if self.scales_per_block == 1 else scales.reshape(-1, self.scales_per_block)

    def _codes_offset(self, numel: int) -> int:
        return self.head_bytes + self.scale_bytes * -(-numel // self.block)


def _definer(cls: type, name: str) -> type:
    """Return the class in which `cls` finds this attribute: `cls` itself or one of its bases."""
    return next(base for base in cls.__mro__ if name in vars(base))


def _quantises_like(cls: type, base: type) -> bool:
    """Return whether the loops and kernels of `base` also fit `cls`. Those of the rule "levels" accept any levels."""
    names = [name for name in BUILT_IN if name != "levels" or getattr(base, "rule", None) != "levels"]
    return all(getattr(cls, name, None) == getattr(base, name, None) for name in names)


def not_finite(codec: Stage) -> CodecError:
    """Return the error for a tensor with values that no quantiser can encode."""
    return CodecError(f"codec {codec!r} cannot encode NaN, Inf or values too large for float32")


def pack(codes: Tensor, bits: int) -> Tensor:
    """Pack n codes into bytes: (n * bits / 8,) uint8. codes: (n,) or (rows, block) uint8. n must be a multiple of 8."""
    flat = codes.reshape(-1)
    if bits == 8:
        return flat
    groups = flat.view(-1, 8 // bits)
    packed = groups[:, 0].clone()
    for k in range(1, 8 // bits):
        packed |= groups[:, k] << (k * bits)
    return packed


def unpack(packed: Tensor, bits: int) -> Tensor:
    """Return the codes that `pack` packed. packed: (n,) uint8. Returns (n * 8 / bits,) uint8."""
    if bits == 8:
        return packed
    shifts = torch.arange(0, 8, bits, dtype=torch.uint8, device="cpu")
    return ((packed[:, None] >> shifts) & ((1 << bits) - 1)).view(-1)
