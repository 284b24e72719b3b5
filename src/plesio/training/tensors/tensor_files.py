"""Reads and writes the format safetensors without copies. Its library makes two, which a large model has no room for."""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Mapping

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


class TensorFile:
    """A file in memory. `shapes`: those of its tensors, by name. All methods raise ValueError if the file is not valid."""

    def __init__(self, data: bytes | memoryview) -> None:
        view = memoryview(data).cast("B")
        try:
            start = _LENGTH.size + _LENGTH.unpack_from(view)[0]
            header = json.loads(bytes(view[_LENGTH.size : start]))
            header.pop("__metadata__", None)
            self.shapes = {name: tuple(entry["shape"]) for name, entry in header.items()}
            self._dtypes = {name: DTYPES[entry["dtype"]] for name, entry in header.items()}
            self._data = {name: view[start:][slice(*entry["data_offsets"])] for name, entry in header.items()}
            sizes = {name: math.prod(shape) * self._dtypes[name].itemsize for name, shape in self.shapes.items()}
        except (struct.error, LookupError, TypeError, AttributeError, RecursionError, OverflowError) as error:
            raise ValueError(f"its header is not valid: {error!r}") from error
        if start + sum(sizes.values()) != len(view) or any(len(self._data[name]) != size for name, size in sizes.items()):
            raise ValueError("its tensors do not have the sizes that its header names")

    def view(self, name: str) -> memoryview:
        """Return a tensor's bytes, without a copy."""
        return self._data[name]

    def read(self, name: str, out: Tensor | None = None) -> Tensor:
        """Copy a tensor into new memory, or into `out`, which must be contiguous."""
        out = torch.empty(self.shapes[name], dtype=self._dtypes[name]) if out is None else out
        if (tuple(out.shape), out.dtype) != (self.shapes.get(name), self._dtypes.get(name)):
            raise ValueError(f"it has no tensor {name!r} of shape {tuple(out.shape)} and {out.dtype}")
        _bytes_of(out)[:] = np.frombuffer(self._data[name], np.uint8)
        return out


def _bytes_of(tensor: Tensor) -> np.ndarray[tuple[int], np.dtype[np.uint8]]:
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()
