"""Convert numpy arrays, numpy scalars and torch tensors to (kind, dtype, shape, buffer) and back.

The buffer contains the elements in C order, or in Fortran order for a Fortran array, in the byte order of the dtype.
Values that would come back changed are refused: arrays of Python objects, subclasses of arrays and tensors, and tensors
that are not on the CPU or that require grad.

To write, this module takes numpy and torch from `sys.modules`, because a program that has an array has imported them. To
read, it imports them.
"""

from __future__ import annotations

import math
import re
import sys
from typing import TYPE_CHECKING, Any

from plesio.errors import CannotSend

if TYPE_CHECKING:
    import numpy as np
    import torch

C_ARRAY, F_ARRAY, SCALAR, TENSOR = range(4)
MAX_DIMENSIONS = 64

# An encoded dtype, such as '<f4'. Subarrays: [spec, shape]. Structures: [names, specs, offsets, size_bytes, titles].
DtypeSpec = str | list[Any]
ArrayParts = tuple[int, DtypeSpec, tuple[int, ...], memoryview]

# Compiled when first used, to keep the import fast. A time unit of length 0 would make numpy divide by zero.
_SPEC = r"[<>|][biufcSUVmM][0-9]{1,9}(\[[1-9A-Za-z][0-9A-Za-z]{0,15}\])?"
_TENSOR_ITEM_BYTES = {
    "bool": 1, "uint8": 1, "int8": 1, "uint16": 2, "int16": 2, "uint32": 4, "int32": 4, "uint64": 8, "int64": 8,
    "float16": 2, "bfloat16": 2, "float32": 4, "float64": 8, "complex32": 4, "complex64": 8, "complex128": 16,
    "float8_e4m3fn": 1, "float8_e5m2": 1, "float8_e4m3fnuz": 1, "float8_e5m2fnuz": 1,
}  # fmt: skip


def to_buffer(value: object) -> ArrayParts | None:
    """Return (kind, dtype, shape, buffer) of an array, scalar or tensor; None for any other value.

    The buffer is the value's own memory if that is contiguous. Raises CannotSend if the value would come back changed.
    """
    if (numpy := sys.modules.get("numpy")) is not None:
        if isinstance(value, numpy.ndarray):
            return _from_array(numpy, value)
        if isinstance(value, numpy.generic):
            return _from_scalar(value)
    if (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.Tensor):
        return _from_tensor(torch, value)
    return None


def from_buffer(kind: int, spec: DtypeSpec, shape: tuple[int, ...], buffer: memoryview | bytearray) -> Any:
    """Return the array, scalar or tensor that `to_buffer` described. Arrays and tensors use `buffer` without a copy.

    Raises ValueError, TypeError or RuntimeError for inconsistent arguments, and allocates no memory for them.
    """
    if kind == TENSOR:
        return _to_tensor(spec, shape, buffer)
    import numpy as np

    dtype = _dtype(np, spec)
    if dtype.hasobject:
        raise ValueError(f"cannot decode an array of {dtype}, because this dtype holds Python objects")
    _check_size(shape, dtype.itemsize, buffer)
    if kind == SCALAR and dtype.kind == "S":
        return np.bytes_(bytes(buffer))
    if kind == SCALAR and dtype.kind == "U":
        return np.str_(bytes(buffer).decode("utf-32-le"))
    array: np.ndarray[Any, Any] = np.ndarray(shape, dtype, buffer, order="F" if kind == F_ARRAY else "C")
    return array[()] if kind == SCALAR else array


def _from_array(numpy: Any, value: np.ndarray[Any, Any]) -> ArrayParts:
    if type(value) not in (numpy.ndarray, numpy.memmap):
        name = type(value).__name__
        raise CannotSend(f"a {name} would arrive as a plain array; send numpy.asarray(value), and a mask or unit separately")
    if value.dtype.hasobject:
        raise CannotSend("an array of Python objects cannot be sent; send a list, or an array of numbers or strings")
    spec, shape = _spec(value.dtype), value.shape
    fortran = value.flags.f_contiguous and not value.flags.c_contiguous
    flat = numpy.ascontiguousarray(value.T if fortran else value).reshape(-1)
    buffer = flat.view(numpy.uint8).data if flat.nbytes else memoryview(b"")
    return F_ARRAY if fortran else C_ARRAY, spec, shape, buffer


def _from_scalar(value: np.generic) -> ArrayParts:
    """Convert a scalar. Text and bytes do not go through numpy, which would remove zero characters at their end."""
    if isinstance(value, str):
        return SCALAR, f"<U{len(value)}", (), memoryview(value.encode("utf-32-le"))
    if isinstance(value, bytes):
        return SCALAR, f"|S{len(value)}", (), memoryview(bytes(value))
    return SCALAR, _spec(value.dtype), (), memoryview(value.tobytes())


def _spec(dtype: np.dtype[Any]) -> DtypeSpec:
    """Return the description from which `_dtype` restores a dtype. Raises CannotSend if that is impossible."""
    if dtype.fields is not None and dtype.names is not None:
        parts = [dtype.fields[name] for name in dtype.names]
        specs, offsets = [_spec(part[0]) for part in parts], [part[1] for part in parts]
        titles = [part[2] if len(part) == 3 else None for part in parts]
        if not {str, type(None)}.issuperset(map(type, titles)):
            raise CannotSend(f"an array of {dtype} cannot be sent; use only text as titles of its fields")
        return [list(dtype.names), specs, offsets, dtype.itemsize, titles]
    if dtype.subdtype is not None:
        return [_spec(dtype.subdtype[0]), list(dtype.subdtype[1])]
    if dtype.isbuiltin == 2 or not re.fullmatch(_SPEC, dtype.str):
        raise CannotSend(f"an array of {dtype} cannot be sent; convert it to one of numpy's own dtypes")
    return dtype.str


def _dtype(np: Any, spec: DtypeSpec) -> Any:
    """Return the dtype that `_spec` described. Raises ValueError or TypeError for an invalid description."""
    if isinstance(spec, str):
        if not re.fullmatch(_SPEC, spec):
            raise ValueError(f"{spec[:40]!r} is not a dtype")
        return np.dtype(spec)
    if len(spec) == 2:
        base, shape = spec
        if not all(type(size) is int and size >= 0 for size in shape):  # numpy reads other shapes as a second dtype
            raise ValueError("the shape of a subarray is not a list of sizes")
        return np.dtype((_dtype(np, base), tuple(shape)))
    names, specs, offsets, size_bytes, titles = spec
    if not {str, type(None)}.issuperset(map(type, titles)):
        raise ValueError("a field of a structured numpy dtype has a title that is not a string")
    formats = [_dtype(np, part) for part in specs]
    for offset, field in zip(offsets, formats, strict=True):  # numpy's own check overflows near 2 GiB
        if not 0 <= offset <= size_bytes - field.itemsize:
            raise ValueError(f"a field of {field.itemsize} bytes at offset {offset} is outside of its {size_bytes} bytes")
    rest = {"titles": titles} if any(titles) else {}
    return np.dtype({"names": names, "formats": formats, "offsets": offsets, "itemsize": size_bytes, **rest})


def _from_tensor(torch: Any, value: torch.Tensor) -> ArrayParts:
    name = str(value.dtype).removeprefix("torch.")
    if value.device.type != "cpu":
        raise CannotSend(f"a tensor on {value.device} cannot be sent; call .cpu()")
    if value.requires_grad:
        raise CannotSend("a tensor that requires grad cannot be sent with its graph; call .detach()")
    if value.layout != torch.strided or value.is_quantized or name not in _TENSOR_ITEM_BYTES:
        raise CannotSend(
            f"a tensor of {name} in layout {value.layout} cannot be sent; convert it to a dense tensor of a standard dtype"
        )
    if type(value) is not torch.Tensor:
        raise CannotSend(f"a {type(value).__name__} would arrive as a plain tensor; send .detach() or its parts")
    flat = value.resolve_conj().resolve_neg().contiguous().reshape(-1)
    buffer = flat.view(torch.uint8).numpy().data if flat.numel() else memoryview(b"")
    return TENSOR, name, tuple(value.shape), buffer


def _to_tensor(spec: DtypeSpec, shape: tuple[int, ...], buffer: memoryview | bytearray) -> torch.Tensor:
    size = _TENSOR_ITEM_BYTES.get(spec) if isinstance(spec, str) else None
    if size is None:
        raise ValueError(f"{str(spec)[:40]!r} is not a tensor dtype that plesio supports")
    _check_size(shape, size, buffer)
    import torch

    dtype: torch.dtype = getattr(torch, str(spec))
    if not len(buffer):
        return torch.empty(shape, dtype=dtype, device="cpu")
    return torch.frombuffer(buffer, dtype=dtype).view(shape)


def _check_size(shape: tuple[int, ...], item_bytes: int, buffer: memoryview | bytearray) -> None:
    wanted = math.prod(shape) * item_bytes
    if wanted != len(buffer):
        raise ValueError(f"an array needs {wanted} bytes, but its buffer has {len(buffer)} bytes")
