"""Converts a model's parameters into a flat vector, or, with buffers and optimizer states, into a state file."""

from __future__ import annotations

import bisect
import functools
import itertools
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from types import MappingProxyType

import torch
from torch import Tensor

from plesio.codecs import Codec, for_flat_parameters
from plesio.core.refusals import printable
from plesio.errors import CodecError, UserError
from plesio.records import WHOLE, Fragment
from plesio.training.tensors.shards import Place, local
from plesio.training.tensors.tensor_files import DTYPES, Parts, TensorFile, to_parts

Range = tuple[int, int]  # the values from start to stop - 1 of a flat vector
Copy = tuple[slice, Tensor]
RANGE_VALUES = 1 << 22  # a larger model is encoded and merged in several ranges, so that this needs little memory
CONVERT = "convert them, e.g. model.float(), or leave frozen ones out of the optimizer"
AS_REAL = "keep each complex parameter as torch.view_as_real(weight), and use torch.view_as_complex in `forward`"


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
        sparse: Sequence[str] = (),
        places: Mapping[str, Place] = MappingProxyType({}),
    ) -> None:
        self.places = dict(places)  # in one rank's fragment: where each parameter and buffer lies in the whole model
        self.untrained = list(untrained)  # see ModelTensors
        self.buffers = buffers  # the model's buffers, as `buffers.describe` returns them
        self.aliases = dict(aliases)  # further names of the same tensors; see ModelTensors
        self.names = list(names)
        self.shapes = [tuple(s) for s in shapes]
        self.dtype = dtype
        self.sizes = [int(torch.Size(s).numel()) for s in self.shapes]
        self.numel = sum(self.sizes)
        self.starts = [0, *itertools.accumulate(self.sizes)]
        self.sparse = [self.names.index(name) for name in sparse]  # the indices of parameters with sparse gradients
        self.ranges, self.parts = functools.cache(self._ranges), functools.cache(self._parts)
        self.part = functools.cache(self._part)

    @classmethod
    def of(
        cls, parameters: Mapping[str, Tensor], buffers: str = "", aliases: Mapping[str, str] = MappingProxyType({}),
        untrained: Sequence[str] = (), sparse: Sequence[str] = (), places: Mapping[str, Place] = MappingProxyType({}),
    ) -> Layout:  # fmt: skip
        """Return the layout of these parameters.

        `buffers`: the text that `buffers.describe` returns. `aliases`, `untrained` and `sparse`: as in ModelTensors.
        `places`: by name, where this rank's part of a tensor lies in the whole tensor.
        Raises UserError if there are no parameters, or if their dtypes differ or are complex.
        """
        dtypes = {p.dtype: name for name, p in reversed(list(parameters.items()))}
        if not parameters:
            raise UserError("the model has no trainable parameters; plesio needs at least one (in each stage of a pipeline)")
        if len(dtypes) != 1:
            found = ", ".join(sorted(f"{name!r} has {dtype}" for dtype, name in dtypes.items()))
            mend = AS_REAL if any(dtype.is_complex for dtype in dtypes) else CONVERT
            raise UserError(f"the model's parameters have several dtypes ({found}); {mend}")
        if next(iter(dtypes)).is_complex:
            raise UserError(f"the model's parameters are complex, but learners exchange only real ones; {AS_REAL}")
        shapes = [tuple(local(p).shape) for p in parameters.values()]
        return cls(list(parameters), shapes, next(iter(dtypes)), buffers, aliases, untrained, sparse, places)

    def signature(self) -> str:
        """Return a digest of the layout. Models with equal names, shapes and dtypes have equal digests."""
        return blake2b(self.to_json().encode(), digest_size=16).hexdigest()

    def to_json(self) -> str:
        """Return the layout as text, to be stored in a state file."""
        dtype = str(self.dtype).removeprefix("torch.")
        found = {"names": self.names, "shapes": self.shapes, "dtype": dtype, "buffers": self.buffers}
        rare = {"untrained": self.untrained, "sparse": [self.names[index] for index in self.sparse], "places": self.places}
        return json.dumps({**found, "aliases": self.aliases} | {key: names for key, names in rare.items() if names})

    @classmethod
    def from_json(cls, text: str) -> Layout:
        """Read a layout from the text of `to_json`. Raises ValueError for a quantized dtype, which can crash torch."""
        raw = json.loads(text)
        if (dtype := getattr(torch, raw["dtype"])) not in (*DTYPES.values(), torch.complex32, torch.complex128):
            raise ValueError(f"parameters cannot have the dtype {raw['dtype']}")
        if len(set(raw["names"])) < len(raw["names"]):  # a reader would leave a part of its flat vector uninitialized
            raise ValueError("two parameters have the same name")
        return cls(
            raw["names"],
            [tuple(s) for s in raw["shapes"]],
            dtype,
            raw["buffers"],
            raw["aliases"],
            raw.get("untrained", ()),
            raw.get("sparse", ()),
            {name: Place(*map(tuple, place)) for name, place in raw.get("places", {}).items()},
        )

    def bound(self, codec: Codec) -> Codec:
        """Return this codec, prepared for flat vectors with this layout."""
        return for_flat_parameters(codec, self.names, self.shapes)

    def _ranges(self, fragment: Fragment = WHOLE, dense: bool = False) -> tuple[Range, ...]:
        """Return the ranges of `fragment`.

        With `dense`, ignore `fragment`, and return the ranges of all parameters whose gradients are not sparse.
        """
        if dense:
            edges = [0, *(self.starts[index + side] for index in self.sparse for side in (0, 1)), self.numel]
            spans = list(zip(edges[::2], edges[1::2], strict=True))
        elif not self.numel:  # FSDP can leave a rank without any rows
            return ()
        else:
            spans = self._cut(0, self.numel, fragment.of)
            spans = spans if fragment.index is None else [spans[fragment.index]]
        found = (x for start, stop in spans for x in self._cut(start, stop, -(-(stop - start) // RANGE_VALUES)))
        return tuple((start, stop) for start, stop in found if start < stop)

    def _cut(self, start: int, stop: int, count: int) -> list[Range]:
        """Cut a range into `count` ranges of about equal size. Cuts lie between the rows of a parameter."""
        edges = []
        for at in (start + (stop - start) * number // count for number in range(count)):
            index = bisect.bisect_right(self.starts, at) - 1
            row = self._row_size(index)
            edges.append(self.starts[index] + round((at - self.starts[index]) / row) * row)
        return list(itertools.pairwise([*edges, stop]))

    def _row_size(self, index: int) -> int:
        return math.prod(self.shapes[index][1:])

    def _parts(self, span: Range) -> list[tuple[int, slice | None]]:
        """Return (index, rows) for each parameter in a range. rows: None for the whole parameter."""
        found: list[tuple[int, slice | None]] = []
        for index, (begin, end) in enumerate(itertools.pairwise(self.starts)):
            if (start := max(span[0], begin)) < (stop := min(span[1], end)):
                row = self._row_size(index)
                rows = slice((start - begin) // row, (stop - begin) // row)
                found.append((index, None if stop - start == end - begin else rows))
        return found

    def _part(self, span: Range) -> Layout:
        """Return the layout of the values in one of the `ranges`."""
        parts = self.parts(span)
        shapes = [self.shapes[i] if x is None else (x.stop - x.start, *self.shapes[i][1:]) for i, x in parts]
        names = [self.names[i] for i, _ in parts]
        return Layout(names, shapes, self.dtype, untrained=[name for name in self.untrained if name in names])

    def new_flat(self) -> Tensor:
        """Return an uninitialized flat vector, (numel,). It is on the CPU, also after `torch.set_default_device`."""
        return torch.empty(self.numel, dtype=self.dtype, device="cpu")

    def view(self, flat: Tensor, index: int) -> Tensor:
        """Return the view of `flat` for parameter `index`, in that parameter's shape."""
        return flat[self.starts[index] : self.starts[index + 1]].view(self.shapes[index])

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

    def gather(self, tensors: Sequence[Tensor], out: Tensor, ranges: Sequence[Range] | None = None) -> Tensor:
        """Copy the parameters' tensors into `out`, a flat vector of shape (numel,), and return it. `ranges`: only these."""
        with torch.no_grad():
            if views := self._within(self.views(out), ranges):
                torch._foreach_copy_(views, self._within(tensors, ranges))
        return out

    def scatter(self, flat: Tensor, tensors: Sequence[Tensor], ranges: Sequence[Range] | None = None) -> None:
        """Copy a flat vector of shape (numel,) into the parameters' tensors. `ranges`: only these."""
        with torch.no_grad():
            if views := self._within(self.views(flat), ranges):
                torch._foreach_copy_(self._within(tensors, ranges), views)

    def copies(self, tensors: Sequence[Tensor], ranges: Sequence[Range], scratch: Tensor, write: bool) -> Iterator[Copy]:
        """Yield each range with a copy of its parameter values. Each copy is in `scratch`, so the next one overwrites it.

        `write`: whether the caller's changes of a copy go back into the parameters.
        """
        for span in ranges:
            values, own = scratch[: span[1] - span[0]], self._within(tensors, [span])
            self.part(span).gather(own, values)
            yield slice(*span), values
            if write:
                self.part(span).scatter(values, own)

    def _within(self, tensors: Sequence[Tensor], ranges: Sequence[Range] | None) -> list[Tensor]:
        tensors = list(map(local, tensors)) if self.places else tensors
        if ranges is None:
            return list(tensors)
        return [tensors[i] if rows is None else tensors[i][rows] for span in ranges for i, rows in self.parts(span)]

    def named(self, flat: Tensor, prefix: str = "param.") -> dict[str, Tensor]:
        """Return the `views` of a flat vector in a dict. Its keys are `prefix` + the parameter's name."""
        return {prefix + n: v for n, v in zip(self.names, self.views(flat), strict=True)}


def state_parts(layout: Layout, flat: Tensor, others: Mapping[str, Tensor], metadata: dict[str, str] | None = None) -> Parts:
    """Return a state file; see `to_parts`. This safetensors file has the layout, param.* and the other tensors.

    A tensor param.* in `others` replaces that of `flat`. The layout is a uint8 tensor instead of metadata, because
    safetensors' `load` does not return metadata.
    """
    header = torch.frombuffer(bytearray(layout.to_json().encode()), dtype=torch.uint8)
    return to_parts({"plesio.layout": header, **layout.named(flat), **others}, metadata)


def pack_state(
    layout: Layout, flat: Tensor, optimizer: dict[str, Tensor], extra: dict[str, Tensor] | None = None
) -> bytes:
    """Return the bytes of a state file with optim.* and extra tensors."""
    return b"".join(state_parts(layout, flat, {**optimizer, **(extra or {})}))


def unpack_state(data: bytes | memoryview) -> tuple[Layout, Tensor, Mapping[str, Tensor]]:
    """Return (layout, flat parameters, all tensors) from the bytes of `pack_state`. Raises CodecError for other bytes.

    The tensors stay in `data` until they are accessed; see TensorFile.
    """
    try:
        file = TensorFile(data)
        layout = Layout.from_json(file.read("plesio.layout").numpy().tobytes().decode())
        if layout.numel * layout.dtype.itemsize > len(data):
            raise ValueError("the data has fewer bytes than the parameters in its header need")
        flat = layout.new_flat()
        for name, view in layout.named(flat).items():
            file.read(name, view)
        return layout, flat, file
    except (KeyError, ValueError, TypeError, AttributeError, RuntimeError) as error:
        raise CodecError(f"the received or loaded data is not a model's state: {printable(str(error), 300)}") from error
