"""What `plesio codecs --on`, `pack` and `unpack` do with safetensors files.

A packed file is a safetensors file too, so any safetensors reader can open it, and it contains no code that could be
executed. An encoded tensor keeps its name, but contains the bytes of its packet. The metadata lists the names of the
encoded tensors.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from math import log10
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from plesio import permissions
from plesio.cli.codec_bench import significant
from plesio.cli.output import print_json, show_rows
from plesio.codecs import Packet, decode, for_parameter, parse
from plesio.codecs.packets import FLOATS
from plesio.errors import CodecError, UserError

KEY = "plesio"  # metadata key of a packed file; the value is {"codec": text, "packed": [names of tensors]}
WIDTH, HEIGHT = 64, 16  # size of the plot in characters


def pack(file: Path, text: str, out: Path, as_json: bool) -> None:
    """Encode `file` with the codec `text`, and write the packed file to `out`. Print its size and encoding error."""
    codec, packed, kept = parse(text), [], {}
    before = after = 0
    error = energy = 0.0
    for name, tensor in read_tensors(file):
        before += tensor.numel() * tensor.itemsize
        if tensor.dtype not in FLOATS.values():
            kept[name] = tensor
            after += tensor.numel() * tensor.itemsize
            continue
        data, decoded = encode_and_decode(codec, name, tensor)
        error, energy = error + squared_sum(decoded, tensor), energy + squared_sum(tensor)
        kept[name] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        packed.append(name)
        after += len(data)
    with open_safetensors(file) as source:
        metadata = source.metadata() or {}
    write(out, kept, metadata | {KEY: json.dumps({"codec": repr(codec), "packed": packed})})
    result = {
        "file": str(out),
        "codec": repr(codec),
        "tensors": len(packed),
        "bytes": after,
        "ratio": round(before / after, 3) if after else 1.0,
        "rel_error": significant(error / energy if energy else 0.0),
    }
    if as_json:
        print_json(result)
    else:
        size = f"{after:,} bytes, 1/{result['ratio']} of {before:,}"
        print(f"{out}: {size}; relative squared error {result['rel_error']}")


def unpack(file: Path, out: Path, as_json: bool) -> None:
    """Decode the packed file `file`, and write its tensors to `out`."""
    with open_safetensors(file) as source:
        metadata = source.metadata() or {}
        about = metadata.pop(KEY, None)
        if about is None:
            raise UserError(f"{file} was not written by `plesio codecs pack`, so it cannot be unpacked")
        packed = set(json.loads(about)["packed"])
        plain = {}
        for name in source.keys():  # noqa: SIM118  it is no dict
            tensor = source.get_tensor(name)
            if name in packed:
                try:
                    tensor = decode(Packet.from_bytes(tensor.numpy().data))
                except CodecError as error:
                    raise UserError(f"tensor {name!r} of {file} is damaged ({error}); copy the file again") from error
            plain[name] = tensor
    write(out, plain, metadata)
    if as_json:
        print_json({"file": str(out), "tensors": len(plain)})
    else:
        print(f"{out}: {len(plain)} tensors")


def compare(file: Path, texts: list[str], as_json: bool) -> None:
    """Encode all float tensors of a file with each codec, and print bits per value and error."""
    codecs = [parse(text) for text in texts]
    sums = [[0, 0.0] for _ in codecs]  # for each codec: [bytes of its packets, squared error]
    values, energy, count = 0, 0.0, 0
    for name, tensor in read_tensors(file):
        if tensor.dtype not in FLOATS.values() or not tensor.numel():
            continue
        values, energy, count = values + tensor.numel(), energy + squared_sum(tensor), count + 1
        for codec, own in zip(codecs, sums, strict=True):
            data, decoded = encode_and_decode(codec, name, tensor)
            own[0] += len(data)
            own[1] += squared_sum(decoded, tensor)
    if not values:
        raise UserError(f"{file} has no float tensors to encode; name another file with --on")
    rows: list[dict[str, Any]] = [
        {"codec": repr(codec), "bits": round(8 * size / values, 3), "rel_error": significant(error / (energy or 1.0))}
        for codec, (size, error) in zip(codecs, sums, strict=True)
    ]
    rows.sort(key=lambda row: -row["bits"])
    show_rows("codecs", rows, ("codec", "bits", "rel_error"), as_json)
    if not as_json:
        print(f"\n{count} tensors, {values:,} values of {file}\n\n{plot(rows)}")


def plot(rows: list[dict[str, Any]]) -> str:
    """Return a plot as text. It shows the error (upwards) and the bits per value of each codec, on logarithmic axes."""
    points = [(log10(row["bits"]), log10(max(row["rel_error"], 1e-8)), row["codec"]) for row in rows]
    lowest = [min(point[axis] for point in points) for axis in (0, 1)]
    spans = [max(point[axis] for point in points) - lowest[axis] or 1.0 for axis in (0, 1)]
    canvas = [[" "] * WIDTH for _ in range(HEIGHT)]
    for bits, error, name in points:
        x = round((bits - lowest[0]) / spans[0] * (WIDTH - 1))
        y = round((error - lowest[1]) / spans[1] * (HEIGHT - 1))
        line = canvas[HEIGHT - 1 - y]
        label = f"* {name}" if x + len(name) + 2 < WIDTH else f"{name} *"
        begin = x if label[0] == "*" else x - len(label) + 1
        if all(cell == " " for cell in line[max(begin, 0) : begin + len(label)]):
            line[max(begin, 0) : begin + len(label)] = label
        else:  # the name would cover another point or name, so draw only the point
            line[x] = "*"
    body = "\n".join("  | " + "".join(line).rstrip() for line in canvas)
    return f"  error\n{body}\n  +{'-' * WIDTH} bits per value"


def encode_and_decode(codec: Any, name: str, tensor: Tensor) -> tuple[bytes, Tensor]:
    """Return the tensor's packet and the decoded tensor. Raises UserError if the codec cannot encode the tensor."""
    codec = for_parameter(codec, name, tensor.shape)
    try:
        data = codec.encode(tensor, codec.init(tensor))[0].to_bytes()
    except CodecError as error:
        raise UserError(f"cannot encode tensor {name!r}: {error}") from error
    return data, decode(Packet.from_bytes(data))


def squared_sum(tensor: Tensor, other: Tensor | None = None) -> float:
    """Return the sum of the squares of all values in `tensor` or, if `other` is given, in `tensor - other`."""
    return float((tensor.double() if other is None else tensor.double() - other.double()).square().sum())


def read_tensors(file: Path) -> Iterator[tuple[str, Tensor]]:
    """Yield each tensor of a safetensors file with its name. Only one tensor is in memory at a time."""
    with open_safetensors(file) as source:
        for name in source.keys():  # noqa: SIM118  it is no dict
            yield name, source.get_tensor(name)


def open_safetensors(file: Path) -> Any:
    """Open a safetensors file. Raises UserError for any other file."""
    try:
        return safe_open(file, framework="pt")
    except (SafetensorError, OSError) as error:
        raise UserError(f"{file} cannot be read as safetensors: {error}") from error


def write(out: Path, tensors: dict[str, Tensor], metadata: dict[str, str]) -> None:
    """Write a safetensors file. If this fails, no partial file remains. Raises UserError if `out` exists."""
    if out.exists():
        raise UserError(f"{out} exists; choose another name with --out, or delete that file")
    partial = out.with_name(f".{out.name}.{os.getpid()}")
    permissions.write(partial, b"")
    try:
        save_file(tensors, partial, metadata=metadata)
        partial.rename(out)
    finally:
        partial.unlink(missing_ok=True)
