"""Converts a model's parameters into a flat vector, or, with buffers and optimizer states, into a state file."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from types import MappingProxyType

import torch
from safetensors import SafetensorError
from safetensors.torch import load as load_tensors
from safetensors.torch import save as save_tensors
from torch import Tensor

from plesio.codecs import Codec, for_flat_parameters
from plesio.errors import CodecError, UserError


class Layout:
    """The names, shapes and order of a model's parameters in its flat vector. They all have the same dtype. Immutable."""

    def __init__(
        self,
        names: Sequence[str],
        shapes: Sequence[tuple[int, ...]],
        dtype: torch.dtype,
        buffers: str = "",
        aliases: Mapping[str, str] = MappingProxyType({}),
        untrained: Sequence[str] = (),
    ) -> None:
        self.untrained = list(untrained)  # see ModelTensors
        self.buffers = buffers  # the model's buffers, as `buffers.describe` returns them
        self.aliases = dict(aliases)  # further names of the same tensors; see ModelTensors
        self.names = list(names)
        self.shapes = [tuple(s) for s in shapes]
        self.dtype = dtype
        self.sizes = [int(torch.Size(s).numel()) for s in self.shapes]
        self.numel = sum(self.sizes)

    @classmethod
    def of(
        cls, parameters: Mapping[str, Tensor], buffers: str = "", aliases: Mapping[str, str] = MappingProxyType({}),
        untrained: Sequence[str] = (),
    ) -> Layout:  # fmt: skip
        """Return the layout of these parameters. `buffers`: see `buffers.describe`. The others: see ModelTensors.

        Raises UserError if there are no parameters, or if their dtypes differ.
        """
        dtypes = {p.dtype for p in parameters.values()}
        if not parameters:
            raise UserError("the model has no trainable parameters; plesio needs at least one")
        if len(dtypes) != 1:
            found = ", ".join(sorted(str(d) for d in dtypes))
            raise UserError(f"the model's parameters have several dtypes ({found}); convert them, e.g. model.float()")
        shapes = [tuple(p.shape) for p in parameters.values()]
        return cls(list(parameters), shapes, dtypes.pop(), buffers, aliases, untrained)

    def signature(self) -> str:
        """Return a digest of the layout. Models with equal names, shapes and dtypes have equal digests."""
        return blake2b(self.to_json().encode(), digest_size=16).hexdigest()

    def to_json(self) -> str:
        """Return the layout as text, to be stored in a state file."""
        dtype = str(self.dtype).removeprefix("torch.")
        found = {"names": self.names, "shapes": self.shapes, "dtype": dtype, "buffers": self.buffers}
        return json.dumps({**found, "aliases": self.aliases} | ({"untrained": self.untrained} if self.untrained else {}))

    @classmethod
    def from_json(cls, text: str) -> Layout:
        """Read a layout from the text of `to_json`."""
        raw = json.loads(text)
        return cls(
            raw["names"],
            [tuple(s) for s in raw["shapes"]],
            getattr(torch, raw["dtype"]),
            raw["buffers"],
            raw["aliases"],
            raw.get("untrained", ()),
        )

    def bound(self, codec: Codec) -> Codec:
        """Return this codec, prepared for flat vectors with this layout."""
        return for_flat_parameters(codec, self.names, self.shapes)

    def views(self, flat: Tensor) -> list[Tensor]:
        """Split a flat vector of shape (numel,) into one view for each parameter, in the parameter's shape."""
        found, at = [], 0
        for size, shape in zip(self.sizes, self.shapes, strict=True):
            found.append(flat[at : at + size].view(shape))
            at += size
        return found

    def untrained_views(self, flat: Tensor) -> list[Tensor]:
        """Return the `views` of the parameters in `untrained`."""
        wanted = set(self.untrained)
        return [view for name, view in zip(self.names, self.views(flat), strict=True) if name in wanted]

    def gather(self, tensors: Sequence[Tensor], out: Tensor) -> Tensor:
        """Copy the parameters' tensors into `out`, a flat vector of shape (numel,), and return it."""
        with torch.no_grad():
            torch._foreach_copy_(self.views(out), list(tensors))
        return out

    def scatter(self, flat: Tensor, tensors: Sequence[Tensor]) -> None:
        """Copy a flat vector of shape (numel,) into the parameters' tensors."""
        with torch.no_grad():
            torch._foreach_copy_(list(tensors), self.views(flat))

    def named(self, flat: Tensor, prefix: str = "param.") -> dict[str, Tensor]:
        """Return the `views` of a flat vector in a dict. Its keys are `prefix` + the parameter's name."""
        return {prefix + n: v for n, v in zip(self.names, self.views(flat), strict=True)}

    def flat(self, tensors: dict[str, Tensor]) -> Tensor:
        """Join the tensors named 'param.*' into a flat vector. Raises CodecError if one is missing or has another shape."""
        out = torch.empty(self.numel, dtype=self.dtype)
        for name, view in zip(self.names, self.views(out), strict=True):
            found = tensors.get("param." + name)
            if found is None or found.shape != view.shape:
                raise CodecError(f"the state has no parameter {name!r} of shape {tuple(view.shape)}")
            view.copy_(found)
        return out


def pack_state(
    layout: Layout, flat: Tensor, optimizer: dict[str, Tensor], extra: dict[str, Tensor] | None = None
) -> bytes:
    """Return the bytes of a state file. This safetensors file has param.*, optim.* and extra tensors, and the layout.

    The layout is a uint8 tensor instead of metadata, because safetensors' `load` does not return metadata.
    """
    header = torch.frombuffer(bytearray(layout.to_json().encode()), dtype=torch.uint8)
    tensors, storages = {"plesio.layout": header, **layout.named(flat)}, {flat.untyped_storage().data_ptr()}
    for name, tensor in {**optimizer, **(extra or {})}.items():
        storage = tensor.untyped_storage().data_ptr()
        tensors[name] = (tensor.clone() if storage in storages else tensor).contiguous()  # safetensors refuses overlaps
        storages.add(storage)
    return save_tensors(tensors)


def unpack_state(data: bytes | memoryview) -> tuple[Layout, Tensor, dict[str, Tensor]]:
    """Return (layout, flat parameters, all tensors) from the bytes of `pack_state`. Raises CodecError for other bytes."""
    try:
        tensors = load_tensors(bytes(data))
        layout = Layout.from_json(bytes(tensors["plesio.layout"].numpy().tobytes()).decode())
        return layout, layout.flat(tensors), tensors
    except (SafetensorError, KeyError, ValueError, TypeError, AttributeError, RuntimeError, OSError) as error:
        raise CodecError(f"the received or loaded data is not a model's state: {error}") from error
