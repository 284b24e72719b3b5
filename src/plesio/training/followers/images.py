"""Images: the weights of one version as bytes that a follower can map into memory, and change in place.

An image consists of a head, the flat parameters, and a safetensors file with the buffers and configuration files. Frozen
parameters are large and rarely change, so an image has only their digest. All images of one run have the same size.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping

import numpy as np
import torch
from safetensors.torch import load, save
from torch import Tensor

from plesio.codecs.pieces import zstd
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import Layout, unpack_state
from plesio.training.tensors.models import FILE
from plesio.training.tensors.tensor_files import starting_with
from plesio.training.tensors.updates import Update, write_rows

ALIGN = 64
DENSE = 0.75  # if a larger share of the values has changed, a difference saves too little
SAMPLE = 101  # `difference` first compares one of this many values
_HEAD = struct.Struct("<32sQQ")  # digest of the frozen parameters, size of the layout, size of the safetensors file
_DIFFERENCE = struct.Struct("<QQ")  # bytes of one value, size of the compressed mask


def pack(layout: Layout, flat: Tensor, others: Mapping[str, Tensor], frozen: str) -> bytes:
    """Return the weights of one version as an image.

    `flat`: the parameters as one vector. `others`: the buffers and configuration files.
    `frozen`: the digest of the frozen parameters.
    """
    text = layout.to_json().encode()
    text += b" " * (-(_HEAD.size + len(text)) % ALIGN)
    rest = save({name: tensor for name, tensor in others.items() if not name.startswith(buffers.FROZEN)})
    head, padding = _HEAD.pack(frozen.encode(), len(text), len(rest)), bytes(-(flat.nbytes + len(rest)) % ALIGN)
    return b"".join([head, text, flat.view(torch.uint8).numpy().data, rest, padding])


def read_snapshot(data: bytes) -> tuple[Layout, Tensor, dict[str, Tensor]]:
    """Return the layout, the flat parameters, and the buffers and files of a snapshot, without the optimizers' states."""
    layout, flat, tensors = unpack_state(data)
    others = {k.removeprefix(buffers.PREFIX): v for k, v in starting_with(tensors, buffers.PREFIX, FILE).items()}
    return layout, flat, others


class WeightsImage:
    """Gives access to an image in writable memory. `flat` is the vector of parameters; changing it changes that memory."""

    def __init__(self, memory: memoryview) -> None:
        frozen, layout_bytes, rest_bytes = _HEAD.unpack_from(memory)
        start = _HEAD.size + layout_bytes
        self.frozen = bytes.fromhex(frozen.decode()).hex()  # only digits, because it becomes part of a file's name
        self.layout = Layout.from_json(bytes(memory[_HEAD.size : start]).decode())
        self.flat = torch.frombuffer(memory, dtype=self.layout.dtype, count=self.layout.numel, offset=start)
        self._rest = memory[start + self.flat.nbytes :][:rest_bytes]

    def tensors(self) -> dict[str, Tensor]:
        """Return the trained parameters, the buffers and the files, by name."""
        return self.layout.named(self.flat, "") | load(bytes(self._rest))

    def add_delta(self, data: memoryview, new_buffers: bytes) -> None:
        """Apply a version as the synchronizer has applied it to `OuterState.shadow`."""
        update = Update.from_bytes(data)
        update.add_to(self.flat, 1.0)
        write_rows(update.rows, self.layout, self.flat)
        if new_buffers:
            others = load(bytes(self._rest))
            self._rest[:] = save(others | buffers.unpack(new_buffers, others))


def difference(old: bytes, new: bytes, width: int) -> bytes | None:
    """Return the changed values of an image, and a mask of their places. Return None if most values have changed.

    `width`: the bytes of one value. Small steps change only a few values of a bfloat16 model.
    """
    if len(old) != len(new) or old[: _HEAD.size] != new[: _HEAD.size]:
        return None
    width = min(width, 8)
    before, after = np.frombuffer(old, f"u{width}"), np.frombuffer(new, f"u{width}")
    if np.mean(before[::SAMPLE] != after[::SAMPLE]) > DENSE:
        return None
    changed = before != after
    mask = zstd.compress(np.packbits(changed).tobytes(), 1)
    return b"".join([_DIFFERENCE.pack(width, len(mask)), mask, after.compress(changed).data])


def apply_difference(image: memoryview, data: memoryview) -> None:
    """Turn the old image of `difference` into the new one."""
    width, mask_bytes = _DIFFERENCE.unpack_from(data)
    values, rest = np.frombuffer(image, f"u{width}"), data[_DIFFERENCE.size :]
    mask = zstd.ZstdDecompressor().decompress(rest[:mask_bytes], max_length=len(values))
    changed = np.unpackbits(np.frombuffer(mask, np.uint8), count=len(values)).view(bool)
    values[changed] = np.frombuffer(rest[mask_bytes:], values.dtype)
