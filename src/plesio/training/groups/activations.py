"""Encodes the tensors that ranks send each other, such as the activations and gradients of a pipeline."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from torch import Tensor

from plesio import codecs
from plesio.training.tensors.tensor_files import TensorFile, to_parts

_decode = msgspec.msgpack.Decoder(list[tuple[bool, memoryview] | None]).decode


def encode_tensors(tensors: Sequence[Tensor | None], codec: codecs.Codec | None = None) -> bytes:
    """Encode floating-point tensors with `codec`. Other tensors, and all without a codec, stay exact."""

    def encode(tensor: Tensor) -> tuple[bool, bytes]:
        if codec is None or not tensor.is_floating_point() or not tensor.numel():
            return False, b"".join(to_parts({"": tensor}))
        tensor = tensor.detach().contiguous()
        return True, codec.encode(tensor, codec.init(tensor))[0].to_bytes()

    return msgspec.msgpack.encode([None if tensor is None else encode(tensor) for tensor in tensors])


def decode_tensors(data: bytes | memoryview) -> list[Tensor | None]:
    """Return the tensors, on the CPU."""

    def decode(encoded: bool, part: memoryview) -> Tensor:
        return codecs.decode(codecs.Packet.from_bytes(part)) if encoded else TensorFile(part).read("")

    return [None if entry is None else decode(*entry) for entry in _decode(data)]
