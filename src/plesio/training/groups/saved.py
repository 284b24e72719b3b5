"""The snapshot of a divided model: a safetensors file in which each fragment's state file is one tensor of bytes.

Everything here holds at most one fragment and one whole tensor in memory.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import torch
from torch import Tensor

from plesio import formats
from plesio.errors import UserError
from plesio.training.groups.messages import CHUNK_BYTES
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import Layout, state_parts
from plesio.training.tensors.models import FILE, by_file, config_names
from plesio.training.tensors.tensor_files import Parts, TensorFile, map_file, release_pages, to_parts

INDEX = ".index.json"


def header(sizes: Sequence[int]) -> bytes:
    """Return the first bytes of a snapshot whose state files have these sizes."""
    entries, at = {}, 0
    for number, size in enumerate(sizes):
        entries[f"fragment.{number}"] = {"dtype": "U8", "shape": [size], "data_offsets": [at, at := at + size]}
    text = json.dumps({"__metadata__": {formats.KEY: str(formats.SNAPSHOT)}, **entries}).encode()
    return struct.pack("<Q", len(text)) + text


def chunks(parts: Parts) -> Iterator[bytes]:
    """Yield a file in chunks of at most CHUNK_BYTES. Small parts share a chunk."""
    chunk = bytearray()
    for part in (memoryview(x) for x in parts):
        while part:
            room = CHUNK_BYTES - len(chunk)
            chunk, part = chunk + part[:room], part[room:]
            if len(chunk) == CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
                release_pages(part)
    yield bytes(chunk)


class SavedFragments:
    """Reads a snapshot. If several fragments have the same values, those of the lowest rank count."""

    def __init__(self, path: Path) -> None:
        with path.open("rb") as file:
            self._map = map_file(file.fileno())
        outer = TensorFile(self._map)
        self._data = [outer.view(f"fragment.{number}") for number in range(len(outer.shapes))]
        self.files = list(map(TensorFile, self._data))
        self.layouts = [Layout.from_json(bytes(file.view("plesio.layout")).decode()) for file in self.files]

    def state_file(self, number: int, layouts: Sequence[Layout]) -> Parts:
        """Return the state file of fragment `number`, for a run that divides the model into these layouts."""
        if [x.to_json() for x in layouts] == [x.to_json() for x in self.layouts]:
            return [self._data[number]]
        layout = layouts[number]
        flats = {kind: torch.empty(layout.numel, dtype=layout.dtype) for kind in ("param", "momentum", "shadow")}
        if not all("shadow" in file.shapes for file in self.files):
            del flats["shadow"]
        first = self.files[0]
        others = {x: first.read(x) for x in first.shapes if x.startswith((FILE, "optim.")) and not _parameter_index(x)}
        for index, name in enumerate(layout.names):
            box = layout.places[name].slices
            for kind, flat in flats.items():
                layout.view(flat, index).copy_(self.whole(name, kind)[box])
            others |= self._optimizer_state(name, index, box)
        for name in layout.places.keys() - set(layout.names):
            others[buffers.PREFIX + name] = self.whole(name)[layout.places[name].slices].clone()
        return state_parts(layout, flats.pop("param"), others | flats)

    def whole(self, name: str, kind: str = "param") -> Tensor:
        """Join the pieces of a parameter or buffer from all fragments, and return the whole tensor.

        For a parameter, `kind` chooses the tensor. 'param': its values. 'momentum': its momentum in the outer optimizer.
        'shadow': its values as the learners have decoded them. For a buffer, `kind` has no effect.
        """

        def read(file: TensorFile, layout: Layout) -> Tensor:
            if name not in layout.names:
                return file.read(buffers.PREFIX + name)
            if kind == "param":
                return file.read(f"param.{name}")
            index, size = layout.names.index(name), layout.dtype.itemsize
            found = torch.zeros(layout.shapes[index], dtype=layout.dtype)
            if kind in file.shapes and found.numel():  # a learner's upload has no outer state
                data = file.view(kind)[layout.starts[index] * size : layout.starts[index + 1] * size]
                found.view(-1).copy_(torch.frombuffer(bytearray(data), dtype=layout.dtype))
            return found

        return self._joined(name, read)

    def _joined(self, name: str, read: Callable[[TensorFile, Layout], Tensor]) -> Tensor:
        whole, seen = None, set()
        for file, layout in zip(self.files, self.layouts, strict=True):
            if (place := layout.places.get(name)) is not None and place not in seen:
                seen.add(place)
                part = read(file, layout)
                whole = part.new_zeros(place.whole) if whole is None else whole  # hostile ranks can leave gaps
                whole[place.slices] = part
        release_pages(self._map)
        if whole is None:
            raise UserError(f"the run's snapshot has no tensor {name!r}; resume it with the script that has started it")
        return whole

    def _optimizer_state(self, name: str, index: int, box: tuple[slice, ...]) -> dict[str, Tensor]:
        """Return the optimizers' states for a part of a parameter. The keys use its new `index`; see `export_state`."""
        file, layout = next(pair for pair in zip(self.files, self.layouts, strict=True) if name in pair[1].names)
        found, old, place = {}, str(layout.names.index(name)), layout.places[name]
        for key in (key for key in file.shapes if _parameter_index(key) == old):
            _, number, _, what = key.split(".", 3)
            pattern = f"optim.{number}.{{}}.{what}"
            if file.shapes[key] == place.shape and not what.endswith("#"):
                value = self._joined(name, lambda x, own: x.read(pattern.format(own.names.index(name))))[box].clone()  # noqa: B023
            elif (
                what.endswith("#")
                or math.prod(file.shapes[key]) == 1
                or (place.shape == place.whole and box == place.slices)
            ):
                value = file.read(key)
            else:
                raise UserError(f"the optimizer's state {what!r} of {name!r} cannot be divided anew; keep the run's --ranks")
            found[pattern.format(index)] = value
        return found

    def model_files(self, prefix: str = "") -> Iterator[tuple[str, Parts]]:
        """Yield the model's files, named as in transformers. The names of the weight files begin with `prefix`."""
        first = self.files[0]
        for name in config_names(first):
            yield name, [first.view(FILE + name)]
        sources, sizes = dict[str, str](), dict[str, int]()
        for layout in self.layouts:
            own = {name.removeprefix(buffers.FROZEN): name for name in layout.places}
            sources |= own | {alias: own[name] for alias, name in layout.aliases.items()}
            sizes |= {name: math.prod(place.whole) for name, place in layout.places.items()}
        largest = sum(sizes.values()) / len(self.layouts)
        for file, names in sorted(by_file(sources).items(), key=lambda pair: pair[0] == "model.safetensors"):
            shards: list[list[str]] = [[]]
            for name, source in names.items():
                if shards[-1] and sum(sizes[names[x]] for x in shards[-1]) + sizes[source] > largest:
                    shards.append([])
                shards[-1].append(name)
            places, total_bytes = dict[str, str](), 0
            for number, shard in enumerate(shards, 1):
                tensors = {name: self.whole(names[name]) for name in shard}
                shard_file = f"{prefix}{file.removesuffix('.safetensors')}-{number:05d}-of-{len(shards):05d}.safetensors"
                places, total_bytes = (
                    places | dict.fromkeys(shard, shard_file),
                    total_bytes + sum(x.nbytes for x in tensors.values()),
                )
                yield shard_file, to_parts(tensors, {"format": "pt"})
                del tensors
            yield (
                prefix + file + INDEX,
                [json.dumps({"metadata": {"total_size": total_bytes}, "weight_map": places}, indent=1).encode()],
            )


def _parameter_index(name: str) -> str:
    """Return INDEX from a name of the form 'optim.OPTIMIZER.INDEX.KEY'. Return '' for any other name."""
    return name.split(".")[2] if name.startswith("optim.") and name.count(".") >= 3 else ""
