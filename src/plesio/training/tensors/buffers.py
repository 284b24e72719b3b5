"""A model's buffers, such as batch-norm statistics. They are not trained, but they are a part of what the model has learned.

With each push, a learner sends the buffers that have changed, without a codec. The next version contains the weighted mean
of floating-point buffers, and one learner's values of most others; see `mean`. The outer optimizer changes no buffer.
Frozen parameters are kept with the buffers, but learners send them only once; their names begin with the prefix `FROZEN`.
"""

from __future__ import annotations

import contextlib
import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction
from hashlib import sha256

import msgspec
import torch
from torch import Tensor

from plesio.errors import CodecError, UserError

PREFIX = "buffer."
FROZEN = "="
EDITED = "frozen_edited"  # a download has a tensor of this name if the frozen parameters differ from the first version's
OMITTED_BYTES = 1 << 20  # a download always contains the frozen parameters if their total size is below this
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by their size in bytes
COUNT = re.compile("count|cnt|total|seen|(^|_)(n|num)(_|$)", re.IGNORECASE)  # see `is_count`
LIMIT_BYTES = 15 << 20  # the largest total size of the buffers in a message; a message's body has at most 16 MiB


def describe(buffers: Mapping[str, Tensor]) -> str:
    """Return the buffers' names, shapes and dtypes as text, for the model's signature."""
    return ";".join(f"{n}:{tuple(b.shape)}:{b.dtype}" for n, b in sorted(buffers.items()))


def copy(buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return copies of the buffers, without the frozen parameters."""
    return {name: b.detach().clone() for name, b in buffers.items() if not name.startswith(FROZEN)}


def frozen(buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the frozen parameters among the buffers."""
    return {name: b for name, b in buffers.items() if name.startswith(FROZEN)}


def frozen_digest(buffers: Mapping[str, Tensor]) -> str:
    """Return a digest of the frozen parameters among the buffers; '' if they are smaller than OMITTED_BYTES."""
    found, code = frozen(buffers), sha256()
    if sum(x.nbytes for x in found.values()) < OMITTED_BYTES:
        return ""
    for name in sorted(found):
        code.update(_raw(found[name]).cpu().numpy().data)
    return code.hexdigest()


def is_same(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors have the same bytes."""
    return torch.equal(_raw(one), _raw(other.to(one.device)))


def changed(buffers: Mapping[str, Tensor], base: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the buffers whose values differ from those in `base`, which `copy` has made. NaN equals NaN."""
    return {name: buffers[name] for name, old in base.items() if not torch.equal(_raw(buffers[name]), _raw(old))}


def check_shape(name: str, buffer: Tensor, before: Tensor) -> None:
    """Raise UserError if a buffer no longer has the shape with which the learner joined."""
    if buffer.shape != before.shape:
        raise UserError(
            f"the model's buffer {name!r} has changed its shape from {tuple(before.shape)} to {tuple(buffer.shape)}, but a "
            "run keeps the shapes with which it began; call the model on a batch before run.prepare(...). If the shape "
            "keeps changing, use `register_buffer(..., persistent=False)`; then each learner keeps its own buffer"
        )


def pack(buffers: Mapping[str, Tensor]) -> bytes:
    """Return the buffers' values as bytes; b'' if there are no buffers.

    Raises CodecError if a value is not finite, and UserError if the buffers are too large for a message.
    """
    size_bytes = sum(b.numel() * b.element_size() for b in buffers.values())
    if size_bytes > LIMIT_BYTES:
        raise UserError(
            f"the model's buffers {', '.join(buffers)} change during training, and have {size_bytes >> 20} MiB, but "
            f"learners can exchange at most {LIMIT_BYTES >> 20} MiB; register a large one with persistent=False, then "
            "each learner keeps its own"
        )
    for name, buffer in buffers.items():
        _check_finite(name, buffer)
    found = {name: _raw(buffer).cpu().numpy().tobytes() for name, buffer in buffers.items()}
    return msgspec.msgpack.encode(found) if found else b""


def unpack(data: bytes, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Decode the bytes of `pack`. Raises CodecError unless they fit the model's buffers, `like`, and are finite."""
    if not data:
        return {}
    try:
        found = msgspec.msgpack.decode(data, type=dict[str, bytes])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CodecError(f"received invalid buffers: {error}") from error
    values = {}
    for name, raw in found.items():
        buffer = None if name.startswith(FROZEN) else like.get(name)
        if buffer is None or len(raw) != buffer.numel() * buffer.element_size():
            raise CodecError(f"received {len(raw)} bytes for a buffer {name[:80]!r}, which does not fit the model")
        flat = torch.frombuffer(bytearray(raw), dtype=buffer.dtype) if raw else buffer.new_empty(0, device="cpu")
        values[name] = flat.view(buffer.shape)
        _check_finite(name, values[name])
    return values


def write(values: Mapping[str, Tensor], into: Mapping[str, Tensor]) -> None:
    """Copy these values into the buffers with the same names. Skip equal values: some buffers cannot be written to."""
    for name, value in values.items():
        # With `detach`, autograd would refuse a graph with a batch norm that the script still needs, as a GAN's loop does.
        target = into[name].detach() if isinstance(into[name], torch.nn.Parameter) else into[name].data
        if not is_same(target, value):
            target.copy_(value)


@contextlib.contextmanager
def assigned_in_place(models: Sequence[torch.nn.Module], buffers: Mapping[str, Tensor]) -> Iterator[None]:
    """If the block replaces one of these buffers in a model, copy the new values into the buffer, and put it back."""
    layers, known = (layer for model in models for layer in model.modules()), set(map(id, buffers.values()))
    before = [(x, key, old) for x in layers for key, old in x._buffers.items() if old is not None and id(old) in known]
    yield
    for layer, key, old in before:
        new = dict(layer._buffers.items()).get(key)  # a TorchScript module's buffers have no `get`
        if new is not old and new is not None and new.shape == old.shape:
            write({key: new.to(old.dtype)}, {key: old})
            layer._buffers[key] = old


def mean(parts: Sequence[Mapping[str, Tensor]], weights: Sequence[float]) -> dict[str, Tensor]:
    """Return the weighted mean of each buffer over the parts that contain it.

    For a buffer of integers or booleans, return the values of the part with the largest weight. The exception is a count
    in a module with floating-point buffers. It is averaged, because the script may divide these buffers by it.
    """
    found, with_floats = {}, {module_of(name) for part in parts for name, x in part.items() if x.is_floating_point()}
    for name in sorted({name for part in parts for name in part}):
        known = [(w, part[name]) for w, part in zip(weights, parts, strict=True) if name in part and w > 0]
        if not known:
            continue
        x = max(known, key=lambda item: item[0])[1]
        is_averaged = x.is_floating_point() or x.is_complex() or (is_count(name, x) and module_of(name) in with_floats)
        found[name] = weighted(known) if is_averaged else x
    return found


def weighted(parts: Sequence[tuple[float, Tensor]]) -> Tensor:
    """Return the mean of (weight, tensor) pairs. The mean of single integers is rounded."""
    whole, first = sum(w for w, _ in parts), parts[0][1]
    if first.is_floating_point() or first.is_complex():
        wide = torch.complex128 if first.is_complex() else torch.float64
        return sum((w / whole * x.to(wide) for w, x in parts), first.to(wide) * 0).to(first.dtype)
    total = sum(Fraction(w) * int(x) for w, x in parts) / sum(Fraction(w) for w, _ in parts)  # a float could overflow
    return torch.full_like(first, round(total))


def module_of(name: str) -> str:
    return name.rpartition(".")[0]


def is_count(name: str, buffer: Tensor) -> bool:
    """Return whether a buffer is a single integer that seems to count. Others, such as a queue's pointer, have no mean."""
    return buffer.numel() == 1 and buffer.dtype in INTEGERS.values() and bool(COUNT.search(name.rpartition(".")[2]))


def checksums(tensors: Mapping[str, Tensor], wide_below: int = 1 << 22) -> dict[str, int]:
    """Return a number for each tensor, which changes with its values. Torch's own counters miss writes through `.data`.

    A tensor with fewer than `wide_below` numbers gets a sum with 64 bits. A narrow sum is faster, but it overflows.
    It stays the same if 512 ones become zeros, for example.
    """
    real = (torch.view_as_real(x.detach()) if x.is_complex() else x.detach() for x in tensors.values())
    bits = (x.view(INTEGERS[x.element_size()]) for x in real)
    sums = [x.sum(dtype=torch.int64 if x.numel() < wide_below else x.dtype) for x in bits]
    return dict(zip(tensors, torch.stack([x.to(sums[0].device) for x in sums]).tolist() if sums else [], strict=True))


def measure(tensor: Tensor) -> tuple[float, float]:
    """Return the sum and the norm of a tensor's numbers."""
    real = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()
    wide = torch.float64 if real.dtype == torch.float64 else torch.float32
    pieces = (piece.to(wide) for piece in torch.split(real.reshape(-1), 1 << 22))  # a copy of the whole tensor may not fit
    sums, norms = torch.stack([torch.stack([x.sum(), x.norm()]) for x in pieces]).T.tolist()
    return sum(sums), math.hypot(*norms)


def change_since(tensor: Tensor, before: tuple[float, float]) -> float:
    """Estimate how much a tensor differs from the one that `measure` got, as a part of that tensor's norm."""
    change = max(abs(now - old) for now, old in zip(measure(tensor), before, strict=True))
    return change / max(before[1], sys.float_info.min)


def marks(buffers: Mapping[str, Tensor]) -> dict[str, float]:
    """Return the last number in each frozen parameter. That is cheaper than `checksums`, but misses some changes."""
    last = {name: b.detach()[(-1,) * b.ndim] for name, b in frozen(buffers).items() if b.numel()}
    if not last:
        return {}
    device = next(iter(last.values())).device
    found = torch.stack([b.to(device, torch.float64) for b in last.values()])  # one copy from the device, not many
    return dict(zip(last, found.tolist(), strict=True))


def byte_sums(tensors: Mapping[str, Tensor]) -> dict[str, tuple[float, float]]:
    """Return `measure` of each dense tensor's bytes. Unlike `checksums`, it never overflows."""
    return {name: measure(_raw(x)) for name, x in tensors.items() if x.layout == torch.strided and x.numel()}


def _raw(tensor: Tensor) -> Tensor:
    """Return the tensor's bytes."""
    flat = tensor.detach().resolve_conj().contiguous().reshape(-1)
    return (flat if flat.stride() == (1,) else flat.as_strided(flat.shape, (1,))).view(torch.uint8)  # as with one element


def _check_finite(name: str, buffer: Tensor) -> None:
    if not bool(torch.isfinite(buffer).all()):
        raise CodecError(f"the model's buffer {name!r} contains NaN or Inf; check the loss")
