"""What a push or a version contains: some ranges of the flat parameters, and rows of the parameters with sparse gradients.

`Values` has them as tensors, and `Update` as packets. An update with one range that begins at 0 is sent as a plain packet.
Other updates are MARK, the length of a header, the header, the packets, and the rows as a safetensors file.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Annotated, NamedTuple

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from plesio import codecs
from plesio.codecs.packets import MAX_VALUES, Packet, header_bytes, parse_packet
from plesio.errors import CodecError, UserError
from plesio.training.tensors.flat import Layout, Range
from plesio.training.tensors.shards import local

MARK = b"\xff" * 4  # no packet begins with these bytes, because its first bytes are a small number
_HEAD = struct.Struct("<4sI")
_Count = Annotated[int, msgspec.Meta(ge=0)]
_decode_header = msgspec.msgpack.Decoder(list[tuple[_Count, _Count]]).decode  # (start, size in bytes) of each packet


class Rows(NamedTuple):
    """Some rows of a parameter. They are sent without a codec."""

    indices: Tensor  # (k,), int64, ascending
    values: Tensor  # (k, ...)

    @classmethod
    def of(cls, sparse: Tensor) -> Rows:
        """Copy the rows of a sparse tensor. Rows with the same index are added."""
        merged = sparse.detach().coalesce().cpu()
        return cls(merged.indices()[0].clone(), merged.values().clone())

    def to_sparse(self, shape: tuple[int, ...]) -> Tensor:
        """Raises RuntimeError if the rows do not fit. Without this check, torch would write outside of the parameter."""
        return torch.sparse_coo_tensor(
            self.indices[None], self.values, shape, is_coalesced=True, check_invariants=True, device="cpu"
        )


NO_ROWS: Mapping[int, Rows] = MappingProxyType({})


class Values(NamedTuple):
    """`flat`: (n,), with arbitrary values outside of `ranges`. `rows`: by the index of their parameter."""

    flat: Tensor
    ranges: tuple[Range, ...]
    rows: Mapping[int, Rows] = NO_ROWS

    @classmethod
    def whole(cls, flat: Tensor) -> Values:
        return cls(flat, ((0, len(flat)),))

    def beside(self, *others: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield for each range its values, and the same range of each other vector."""
        for start, stop in self.ranges:
            yield self.flat[start:stop], *(other[start:stop] for other in others)

    def gradients(self, layout: Layout) -> list[Tensor | None]:
        """Return the gradient of each parameter; None for a sparse one without rows."""
        found: list[Tensor | None] = list(layout.views(self.flat))
        for index in layout.sparse:
            found[index] = self.rows[index].to_sparse(layout.shapes[index]) if index in self.rows else None
        return found


class Update(NamedTuple):
    """Encoded `Values`: one packet for each range."""

    packets: Mapping[Range, Packet]
    rows: Mapping[int, Rows] = NO_ROWS

    def to_bytes(self) -> bytes:
        parts = [(header_bytes(x.stages, x.dtype, x.shape), x.payload) for x in self.packets.values()]
        starts = [start for start, _ in self.packets]
        if starts == [0] and not self.rows:
            return b"".join(parts[0])
        header = msgspec.msgpack.encode([(at, len(a) + len(b)) for at, (a, b) in zip(starts, parts, strict=True)])
        rows = {f"{index}.{key}": x for index, own in self.rows.items() for key, x in own._asdict().items()}
        pieces = (piece for part in parts for piece in part)
        return b"".join([_HEAD.pack(MARK, len(header)), header, *pieces, save(rows) if rows else b""])

    @classmethod
    def from_bytes(cls, data: bytes | memoryview, most: int = MAX_VALUES) -> Update:
        """Read an update. Its packets are views of `data`. Raises CodecError if it cannot be decoded.

        `most`: how many values the packets may have together. This is checked before anything is decompressed.
        """
        view = memoryview(data)
        if len(view) < _HEAD.size or view[: len(MARK)] != MARK:
            return cls(dict([_read_packet(0, view, most)]))
        at = _HEAD.size + _HEAD.unpack_from(view)[1]
        packets: dict[Range, Packet] = {}
        try:
            for start, size_bytes in _decode_header(view[_HEAD.size : at]):
                span, packet = _read_packet(start, view[at : at + size_bytes], most)
                packets[span], at, most = packet, at + size_bytes, most - packet.shape[0]
            found = load(bytes(view[at:])) if at < len(view) else {}
            indices = {int(name.partition(".")[0]) for name in found}
            return cls(packets, {i: Rows(found[f"{i}.indices"], found[f"{i}.values"]) for i in sorted(indices)})
        except (msgspec.DecodeError, SafetensorError, KeyError, ValueError, RuntimeError, OSError) as error:
            raise CodecError(f"an update of the model cannot be decoded: {error}") from error

    def check_rows(self, layout: Layout) -> None:
        """Raise CodecError unless the rows fit the model's sparse parameters, and are finite."""
        for index, (indices, values) in self.rows.items():
            if index not in layout.sparse or indices.dtype != torch.int64 or indices.dim() != 1:
                raise CodecError("a push has rows of a parameter that is not sparse, or rows without valid indices")
            count, *row = layout.shapes[index]
            if (values.shape, values.dtype) != ((len(indices), *row), layout.dtype) or not values.isfinite().all():
                raise CodecError(f"the rows of {layout.names[index]!r} in a push have a wrong shape, or NaN or Inf")
            if len(indices) and not (indices.min() >= 0 and indices.max() < count and (indices.diff() > 0).all()):
                raise CodecError(f"the row indices of {layout.names[index]!r} in a push must rise, from 0 to {count - 1}")

    def decode(self, layout: Layout) -> Values:
        flat = layout.new_flat()  # the parts that are never written take no memory
        for (start, stop), packet in self.packets.items():
            codecs.decode(packet, flat[start:stop])
        return Values(flat, tuple(self.packets), self.rows)

    def add_to(self, flat: Tensor, weight: float, within: Range | None = None) -> None:
        """Add weight * the decoded packets to a flat vector, (n,). `within`: change only this range."""
        first, last = within or (0, len(flat))
        for (start, stop), packet in self.packets.items():
            low, high = max(start, first), min(stop, last)
            if (low, high) == (start, stop):
                codecs.accumulate(packet, flat[start:stop], weight)
            elif low < high:
                flat[low:high].add_(codecs.decode(packet)[low - start : high - start], alpha=weight)


NO_UPDATE = Update({})


def gradient_values(
    layout: Layout, parameters: Sequence[Tensor], gradients: Sequence[Tensor | None], scale: float | None
) -> Values:
    """Copy the gradients, divided by `scale`. Raises UserError if one is sparse although the layout has it dense."""
    rows, dense = {}, []
    for index, (parameter, gradient) in enumerate(zip(parameters, gradients, strict=True)):
        if gradient is not None and (gradient.layout != torch.strided) != (index in layout.sparse):
            raise UserError(
                f"the gradient of {layout.names[index]!r} is "
                + ("dense despite sparse=True, maybe because it is tied to another layer" if index in layout.sparse
                   else "sparse, but it belongs to no nn.Embedding or nn.EmbeddingBag with sparse=True")
                + "; set sparse=False, or use `--strategy localsgd`"
            )  # fmt: skip
        if gradient is not None and index in layout.sparse:
            rows[index] = Rows.of(gradient)
        dense.append(local(parameter).new_zeros(()).expand(layout.shapes[index]) if gradient is None else gradient)
    found = Values(layout.new_flat(), layout.ranges(dense=True), rows)
    layout.gather(dense, found.flat, found.ranges)
    for part in (*(x for (x,) in found.beside()), *(x.values for x in rows.values())) if scale is not None else ():
        part.div_(scale)  # type: ignore[arg-type]
    return found


def write_rows(rows: Mapping[int, Rows], layout: Layout, flat: Tensor) -> None:
    """Write rows of sparse parameters into the vector `flat`, in place. `rows`: by the parameter's index."""
    for index, (indices, values) in rows.items():
        layout.view(flat, index)[indices] = values


def _read_packet(start: int, data: memoryview, most: int) -> tuple[Range, Packet]:
    shape = parse_packet(data).shape
    if len(shape) != 1:
        raise CodecError(f"an update of the model has shape {shape}, but it must be a vector")
    if shape[0] > most:
        raise CodecError(f"a push has shape {shape}, which does not fit the model")
    return (start, start + shape[0]), Packet.from_bytes(data)
