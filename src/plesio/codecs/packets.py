"""Packets: encoded tensors with the names of the codecs that decode them.

A packet names its stages, so a receiver needs no codec object, no state and no pickle. Each stage before the last one
may write side information, such as the indices of picked values, padded to a multiple of 8 bytes. The payload starts
with this information. The values follow, encoded by the last stage.
Numbers have the host's byte order, in practice little-endian. Packets have no checksum: each push contains a digest.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated

import msgspec
import torch

from plesio import registry
from plesio.codecs.stage_format import Payload, Shape, StageFormat, Stamp
from plesio.errors import CodecError, UserError

VERSION = 1  # version of the packet format
MAX_HEADER_BYTES = 4096
MAX_VALUES = 1 << 40
MAX_STAGES = 8
# A small packet must not make a receiver allocate much memory. So the number of its values is limited.
FREE_VALUES = 1 << 20  # a packet may have this many values, however short its payload is
MAX_VALUES_PER_BYTE = 1 << 15  # each byte of the payload allows this many values in addition to FREE_VALUES
FLOATS = {
    "float64": torch.float64,
    "float32": torch.float32,
    "bfloat16": torch.bfloat16,
    "float16": torch.float16,
}

_Extent = Annotated[int, msgspec.Meta(ge=0, le=MAX_VALUES)]
_PREFIX = struct.Struct("<I")  # the header's length in bytes, which precedes the header


class _Header(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    version: int
    stages: Annotated[tuple[Stamp, ...], msgspec.Meta(min_length=1, max_length=MAX_STAGES)]
    dtype: str
    shape: Annotated[tuple[_Extent, ...], msgspec.Meta(max_length=32)]


_decode_header = msgspec.msgpack.Decoder(_Header).decode


class Packet(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One encoded tensor. dtype: the name of the tensor's dtype, a key of FLOATS."""

    version: int
    stages: tuple[Stamp, ...]
    dtype: str
    shape: Shape
    payload: Payload

    def to_bytes(self) -> bytes:
        """Return the header's length (4 bytes), the header (msgpack) and the payload. Copies the payload once."""
        return b"".join((header_bytes(self.stages, self.dtype, self.shape), self.payload))

    @classmethod
    def from_bytes(cls, buffer: bytes | bytearray | memoryview) -> Packet:
        """Read and check a packet. Its payload is a view of the buffer, so do not change the buffer later.

        Raises CodecError if the packet cannot be decoded. The check allocates at most a small multiple of the buffer's
        length. If the packet is compressed, the tensor's size counts instead of that length.
        """
        packet = parse_packet(buffer)
        return msgspec.structs.replace(packet, payload=checked_parts(packet)[0].payload)


def parse_packet(buffer: bytes | bytearray | memoryview) -> Packet:
    """Read the header without checking the payload. Raises CodecError for a malformed header."""
    view = memoryview(buffer).cast("B")
    if len(view) < _PREFIX.size:
        raise CodecError(f"a packet of {len(view)} bytes is too short to contain a header")
    end, limit = _PREFIX.size + _PREFIX.unpack_from(view)[0], min(len(view), MAX_HEADER_BYTES)
    if end > limit:
        raise CodecError(f"a packet's header is invalid: it must end at byte {limit} or before, not at byte {end}")
    try:
        header = _decode_header(view[_PREFIX.size : end])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CodecError(f"a packet's header cannot be decoded: {error}") from error
    return Packet(header.version, header.stages, header.dtype, header.shape, view[end:])


@dataclass(frozen=True)
class StagePayload:
    """One stage's part of a payload. shape: the shape of the tensor that the stage encoded."""

    stage: StageFormat
    shape: Shape
    offset: int
    size_bytes: int
    payload: Payload = b""  # the payload of the whole packet

    @property
    def numel(self) -> int:
        """The number of values in the tensor that the stage encoded."""
        return math.prod(self.shape)

    @property
    def data(self) -> Payload:
        """The bytes of this part."""
        return self.payload[self.offset : self.offset + self.size_bytes]


def load_stage(name: str, arguments: tuple[int, ...]) -> StageFormat:
    """Return the stage that a packet names. Raises UnknownName for an unknown name, and UserError for wrong arguments."""
    kind = registry.STAGES.load(name)
    try:
        stage: StageFormat = kind.from_stamp(*arguments)
    except (TypeError, ValueError):  # raised for a wrong number of arguments
        raise UserError(f"codec {name!r} does not take the arguments {arguments}; a valid form is {kind()!r}") from None
    return stage


def payload_layout(stages: Sequence[StageFormat], shape: Shape, dtype: torch.dtype) -> list[StagePayload]:
    """Return the offset and the size of each stage's part in the payload. No bytes follow the last part."""
    parts, offset = [], 0
    for stage in stages[:-1]:
        size_bytes = stage.side_bytes(shape)
        parts.append(StagePayload(stage, shape, offset, size_bytes))
        offset += size_bytes + -size_bytes % 8
        shape = stage.inner_shape(shape)
    parts.append(StagePayload(stages[-1], shape, offset, stages[-1].payload_bytes(math.prod(shape), dtype)))
    return parts


def checked_parts(packet: Packet) -> list[StagePayload]:
    """Return the parts of a packet's payload, one for each stage. Raises CodecError if the packet cannot be decoded.

    If the packet is compressed, these are parts of the decompressed payload.
    """
    dtype = dtype_of(packet)
    if packet.version != VERSION:
        raise CodecError(f"a packet has format {packet.version}, not {VERSION}; use the same plesio version everywhere")
    numel, size_bytes = math.prod(max(extent, 1) for extent in packet.shape), len(packet.payload)
    if numel > MAX_VALUES or math.prod(packet.shape) > FREE_VALUES + MAX_VALUES_PER_BYTE * size_bytes:
        raise CodecError(
            f"a packet claims the shape {packet.shape}, which is too large for {size_bytes} bytes of payload"
        )
    try:
        stages = [load_stage(*stamp) for stamp in packet.stages]
        check_order(stages)
    except UserError as error:
        raise CodecError(f"a packet cannot be decoded: {error}") from error
    if stages[0].varies:
        payload = stages[0].unpacked(packet.payload, packet.shape, dtype)
        return [StagePayload(stages[0], packet.shape, 0, len(payload), payload)]
    parts = [replace(part, payload=packet.payload) for part in payload_layout(stages, packet.shape, dtype)]
    expected = parts[-1].offset + parts[-1].size_bytes
    if size_bytes != expected:
        raise CodecError(f"a packet of shape {packet.shape} needs {expected} bytes of payload, but has {size_bytes}")
    for part in parts:
        if part is parts[-1] or not part.stage.plain:  # a `plain` stage before the last one writes no side information
            part.stage.check(part.data, part.shape, dtype)
    return parts


def check_order(stages: Sequence[StageFormat]) -> None:
    """Raise UserError if these stages cannot follow each other in a chain."""
    if len(stages) > 1 and any(stage.varies for stage in stages):
        raise UserError("a packet with the stage 'pieces' can have no other stage")
    for stage in stages[:-1]:
        if not stage.can_lead:
            raise UserError(f"codec {stage!r} produces bytes, so no other codec can follow it in a chain")
    if not stages[-1].can_end:
        raise UserError(f"codec {stages[-1]!r} does not turn values into bytes; add a codec that does, such as 'none'")


def dtype_of(packet: Packet) -> torch.dtype:
    """Return the dtype of the decoded tensor. Raises CodecError for an unknown dtype."""
    if packet.dtype not in FLOATS:
        raise CodecError(f"a packet has the unknown dtype {packet.dtype!r}; known dtypes are: {', '.join(FLOATS)}")
    return FLOATS[packet.dtype]


def dtype_name(dtype: torch.dtype) -> str:
    """Return the name of a dtype in packets. Raises CodecError for a dtype that codecs cannot encode."""
    name = str(dtype).removeprefix("torch.")
    if name not in FLOATS:
        raise CodecError(f"codecs cannot encode {name}; convert the tensor to one of: {', '.join(FLOATS)}")
    return name


def packet_bytes(stages: Sequence[StageFormat], shape: Sequence[int], dtype: torch.dtype) -> int:
    """Return the length in bytes of the packet that these stages make of a tensor."""
    last = payload_layout(stages, tuple(shape), dtype)[-1]
    header = header_bytes(tuple(stage.stamp for stage in stages), dtype_name(dtype), tuple(shape))
    return len(header) + last.offset + last.size_bytes


def header_bytes(stages: tuple[Stamp, ...], dtype: str, shape: Shape) -> bytes:
    """Return the header of a packet, preceded by its length."""
    body = msgspec.msgpack.encode(_Header(VERSION, stages, dtype, shape))
    return _PREFIX.pack(len(body)) + body
