"""Reads and writes the format safetensors without copies. Its library makes two, which a large model has no room for."""

from __future__ import annotations

import json
import math
import mmap
import struct
from collections.abc import Iterator, Mapping

import numpy as np
import torch
from torch import Tensor

_NAMES = {
    "F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16", "I64": "int64", "I32": "int32", "I16": "int16",
    "I8": "int8", "U64": "uint64", "U32": "uint32", "U16": "uint16", "U8": "uint8", "BOOL": "bool", "C64": "complex64",
    "F8_E4M3": "float8_e4m3fn", "F8_E5M2": "float8_e5m2",
}  # fmt: skip
DTYPES: dict[str, torch.dtype] = {code: getattr(torch, name) for code, name in _NAMES.items()}
_CODES = {dtype: code for code, dtype in DTYPES.items()}
_LENGTH = struct.Struct("<Q")
Parts = list[bytes | memoryview]


def to_parts(tensors: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> Parts:
    """Return a file in parts. The parts are views of the tensors, so these must not change until the file is written."""
    header: dict[str, object] = {"__metadata__": metadata} if metadata else {}
    parts: Parts = []
    at = 0
    for name in sorted(tensors, key=lambda name: (-tensors[name].element_size(), name)):  # this order aligns all values
        tensor = tensors[name].detach().cpu().contiguous()
        header[name] = {"dtype": _CODES[tensor.dtype], "shape": tensor.shape, "data_offsets": (at, at := at + tensor.nbytes)}
        parts.append(_bytes_of(tensor).data)
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return [_LENGTH.pack(len(text)) + text, *parts]


class _MappedFile(mmap.mmap):
    """A mapping whose pages can be dropped at any time, because a file has their content."""


def map_file(descriptor: int) -> memoryview:
    """Return a view of an open file. A TensorFile of such a view releases the pages that it has read."""
    return memoryview(_MappedFile(descriptor, 0, access=mmap.ACCESS_READ))


def release_pages(view: memoryview) -> None:
    """If this is a view of `map_file`, remove the file's pages from this process's memory until they are read again."""
    if isinstance(view.obj, _MappedFile):
        view.obj.madvise(mmap.MADV_DONTNEED)


def starting_with(tensors: Mapping[str, Tensor], *prefixes: str) -> dict[str, Tensor]:
    """Return the tensors whose names have one of these prefixes. Of a TensorFile, this reads no others."""
    return {name: tensors[name] for name in tensors if name.startswith(prefixes)}


class TensorFile(Mapping[str, Tensor]):
    """A file in memory. Each access copies a tensor out of it. `shapes`: those of its tensors, by name.

    The constructor raises ValueError if the file is not valid.
    """

    def __init__(self, data: bytes | memoryview) -> None:
        view = memoryview(data).cast("B")
        try:
            start = _LENGTH.size + _LENGTH.unpack_from(view)[0]
            header = json.loads(bytes(view[_LENGTH.size : start]))
            header.pop("__metadata__", None)
            self.shapes = {name: tuple(entry["shape"]) for name, entry in header.items()}
            self._dtypes = {name: DTYPES[entry["dtype"]] for name, entry in header.items()}
            offsets = {name: entry["data_offsets"] for name, entry in header.items()}
            self._data = {name: view[start:][begin:end] for name, (begin, end) in offsets.items()}
            if not all(map(_is_shape, self.shapes.values())):
                raise TypeError("a tensor has an impossible shape")
            sizes = {name: math.prod(shape) * self._dtypes[name].itemsize for name, shape in self.shapes.items()}
        except (struct.error, LookupError, TypeError, AttributeError, RecursionError, OverflowError) as error:
            raise ValueError(f"its header is not valid: {error!r}") from error
        if start + sum(sizes.values()) != len(view) or any(len(self._data[name]) != size for name, size in sizes.items()):
            raise ValueError("its tensors do not have the sizes that its header names")

    def __getitem__(self, name: str) -> Tensor:
        return self.read(name)

    def __contains__(self, name: object) -> bool:
        return name in self.shapes

    def __iter__(self) -> Iterator[str]:
        return iter(self.shapes)

    def __len__(self) -> int:
        return len(self.shapes)

    def view(self, name: str) -> memoryview:
        """Return a tensor's bytes, without a copy."""
        return self._data[name]

    def read(self, name: str, out: Tensor | None = None) -> Tensor:
        """Copy a tensor into new memory, or into `out`, which must be contiguous. Raises ValueError if it does not fit."""
        out = torch.empty(self.shapes[name], dtype=self._dtypes[name], device="cpu") if out is None else out
        if (tuple(out.shape), out.dtype) != (self.shapes.get(name), self._dtypes.get(name)):
            raise ValueError(f"it has no tensor {name!r} of shape {tuple(out.shape)} and {out.dtype}")
        _bytes_of(out)[:] = np.frombuffer(self._data[name], np.uint8)
        release_pages(self._data[name])
        return out


def _is_shape(shape: tuple[int, ...]) -> bool:
    has_sizes = len(shape) <= 32 and all(type(size) is int and size >= 0 for size in shape)  # numpy 1 allows no more
    return has_sizes and math.prod(filter(None, shape)) < 1 << 48


def _bytes_of(tensor: Tensor) -> np.ndarray[tuple[int], np.dtype[np.uint8]]:
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()
