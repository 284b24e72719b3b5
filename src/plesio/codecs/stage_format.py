"""The part of a codec's interface that packets need: how one stage of a chain writes and reads its bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields
from typing import Any, ClassVar, Self

import torch
from torch import Tensor

from plesio.errors import CodecError, UserError

Payload = bytes | memoryview
Shape = tuple[int, ...]
Stamp = tuple[str, tuple[int, ...]]  # how a packet names a stage: its registered name and its arguments
Adder = Callable[[int, Tensor], None]  # add(start, piece) adds k decoded values, from index `start` on, to piece: (k,)


class StageFormat:
    """How a stage writes its part of a packet, and how a receiver reads it.

    A stage that `can_end` a chain turns values into bytes. It must define payload_bytes, write and read.
    A stage that `can_lead` computes an inner tensor, which the next stage encodes. It may define side_bytes, inner_shape
    and split to add side information to the packet, such as indices of values. By default, a stage is `plain`: the decoded
    inner tensor is already the result. Otherwise, set `plain` to False, and define add.
    """

    name: ClassVar[str]  # the name under which the codec is registered
    always_finite: ClassVar[bool] = False  # whether every payload that passes `check` decodes to finite values
    can_end: ClassVar[bool] = True
    can_lead: ClassVar[bool] = True
    plain: ClassVar[bool] = True  # whether the decoded inner tensor is already the result; if not, define `add`
    can_overflow: ClassVar[bool] = False  # whether `add` may compute NaN or Inf from a finite inner tensor
    varies: ClassVar[bool] = False  # whether the payload's length depends on the values; True only for codec `pieces`

    @property
    def unit(self) -> int:
        """Decoding can start at any index that is a multiple of this number. If 0, only the whole tensor can be decoded."""
        return 0

    @property
    def stamp(self) -> Stamp:
        """The name and arguments that identify this stage in a packet. Raises UserError if an argument is not an int."""
        arguments = {field.name: getattr(self, field.name) for field in fields(self)}  # type: ignore[arg-type]
        for name, value in arguments.items():
            if type(value) is not int:
                shown = repr(value) if isinstance(value, str) else value
                raise UserError(f"codec {self.name!r}: the argument `{name}` must be a whole number (an int), not {shown}")
        return self.name, tuple(arguments.values())

    @classmethod
    def from_stamp(cls, *arguments: int) -> Self:
        """Create the stage from the arguments in its stamp. Raises TypeError, ValueError or UserError if they are wrong."""
        return cls(*arguments)

    def check(self, payload: Payload, shape: Shape, dtype: torch.dtype) -> None:
        """Raise CodecError if this stage cannot decode its part of a payload. The caller has already checked the length."""
        return None

    # -- methods of the last stage in a chain

    def payload_bytes(self, numel: int, dtype: torch.dtype) -> int:
        """Return the exact length of the payload for `numel` values, in bytes."""
        raise NotImplementedError(f"codec {self!r} must define the method payload_bytes to turn values into bytes")

    def write(self, flat: Tensor, payload: Tensor, state: Any) -> Any:
        """Encode `flat` into `payload`, and return the next state. flat: (numel,). payload: (payload_bytes,) uint8.

        `flat` can be non-contiguous. Raises CodecError for values that the codec cannot encode.
        """
        raise NotImplementedError(f"codec {self!r} must define the method write to turn values into bytes")

    def read(self, payload: Payload, numel: int, dtype: torch.dtype) -> Iterator[tuple[int, Tensor]]:
        """Decode the payload in parts. Yields (the index of the part's first value, the part: (k,) of `dtype`) in order.

        The memory of a part may be reused for the next one.
        """
        raise NotImplementedError(f"codec {self!r} must define the method read to decode a payload")

    def _read_all(self, payload: Payload, numel: int, dtype: torch.dtype) -> Iterator[tuple[int, Tensor]]:
        """Yield the parts of `read`. Raises CodecError if they do not have each value exactly once."""
        count = 0
        for start, values in self.read(payload, numel, dtype):
            if start != count or start + len(values) > numel:
                raise CodecError(f"`read` of codec {self!r} gave {len(values)} values at {start}, after {count} of {numel}")
            count += len(values)
            yield start, values
        if count != numel:
            raise CodecError(f"`read` of codec {self!r} gave only {count} of {numel} values")

    def read_into(self, payload: Payload, out: Tensor) -> None:
        """Decode the payload into out: (numel,), contiguous."""
        for start, values in self._read_all(payload, out.numel(), out.dtype):
            out[start : start + len(values)] = values

    def add_into(self, payload: Payload, into: Tensor, weight: float, dtype: torch.dtype) -> None:
        """Decode values as `dtype`, and add weight * values to `into`: (numel,), contiguous, any float dtype and device."""
        for start, values in self._read_all(payload, into.numel(), dtype):
            into[start : start + len(values)].add_(values.to(into.device), alpha=weight)

    def adder(
        self, payloads: Sequence[Payload], weights: Sequence[float], numel: int, dtype: torch.dtype, into: torch.dtype
    ) -> Adder:
        """Return a function add(start, piece). It adds weight * values of each payload to piece: (k,).

        The function decodes only k values of a payload, from index `start` on. `numel`: how many values a payload has.
        `dtype`: the dtype of decoded values. `into`: the dtype of the sum, which is on the CPU. plesio does not call this
        method if the property `unit` is 0, because then only the whole tensor can be decoded.
        """
        raise NotImplementedError(
            f"codec {self!r} must define the method adder to decode a part, or its property `unit` must be 0"
        )

    def is_finite(self, payload: Payload, numel: int, dtype: torch.dtype) -> bool:
        """Return whether all decoded values are finite."""
        return self.always_finite or all(
            bool(values.isfinite().all()) for _, values in self.read(payload, numel, dtype)
        )

    def unpacked(self, payload: Payload, shape: Shape, dtype: torch.dtype) -> Payload:
        """Return the decompressed payload. Called only if `varies` is True. Raises CodecError for a damaged payload."""
        raise NotImplementedError(
            f"codec {self!r} has payloads of varying length, so it must define the method unpacked"
        )

    # -- methods of a stage that is not the last in its chain

    def side_bytes(self, shape: Shape) -> int:
        """Return the length in bytes of the side information for a tensor of this shape."""
        return 0

    def inner_shape(self, shape: Shape) -> Shape:
        """Return the shape of the inner tensor, given the shape of the tensor to encode. By default, they are equal."""
        return shape

    def split(self, tensor: Tensor, side: Tensor, state: Any) -> tuple[Tensor, Any]:
        """Return (the inner tensor, the next state). The next stage of the chain encodes the inner tensor.

        Also write side information into side: (side_bytes,) uint8. The default implementation writes none, and returns
        the tensor after this stage has encoded and decoded it.
        """
        payload = torch.empty(self.payload_bytes(tensor.numel(), tensor.dtype), dtype=torch.uint8, device="cpu")
        after = self.write(tensor.detach().reshape(-1), payload, state)
        decoded = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        self.read_into(payload.numpy().data, decoded.view(-1))
        return decoded, after

    def add(self, side: Payload, inner: Tensor, into: Tensor, weight: float) -> None:
        """Decode a tensor from side information and its inner tensor. Add weight * tensor to `into`, which is contiguous."""
        raise NotImplementedError(
            f"codec {self!r} must define the method add, or set the class attribute `plain` to True"
        )

    def add_piece(self, side: Payload, inner: Tensor, start: int, piece: Tensor, weight: float) -> None:
        """Like `add`, but only for len(piece) values from index `start` on. `start` is a multiple of `unit`."""
        raise NotImplementedError(
            f"codec {self!r} has a `unit` above 0, but no method add_piece; define add_piece, or let `unit` return 0"
        )
