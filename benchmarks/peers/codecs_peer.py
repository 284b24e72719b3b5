"""Time the codecs of one peer in an environment of its own: codecs_peer.py PEER VALUES ROUNDS. Prints a line of JSON.

Each codec encodes and decodes the same normally distributed values as plesio's, in one thread. The output is {name:
{"encode_s", "decode_s", "bytes", "rel_error"}}, with medians over the rounds.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))

import environment  # noqa: E402  beside this file

TORCH = "torch==2.13.0"
PINS = {
    "torch": (TORCH, "numpy"),
    "bitsandbytes": (TORCH, "numpy", "bitsandbytes==0.50.2"),
    "hivemind": (TORCH, "numpy<2", "hivemind==1.1.12"),
}
PeerCodec = tuple[Callable[[Any], Any], Callable[[Any], Any], Callable[[Any], int]]  # encode, decode, size in bytes


def torch_codecs() -> dict[str, PeerCodec]:
    """Return 8 bits with a scale for each 256 values, and the largest 1/64 of each 4,096 values, as plesio chooses them."""
    import torch

    def encode(x: Any) -> Any:
        rows = x.view(-1, 256)
        scales = rows.abs().amax(1) / 127
        return torch.quantize_per_channel(rows, scales, torch.zeros(len(rows)), 0, torch.qint8)

    def largest(x: Any) -> Any:
        rows = x.view(-1, 4096)
        indices = rows.abs().topk(64, sorted=False).indices
        return indices, rows.gather(1, indices)

    def spread(found: Any) -> Any:
        return torch.zeros(len(found[0]), 4096).scatter_(1, *found)

    def rounded(x: Any) -> Any:
        rows = x.view(-1, 256)
        scales = rows.abs().amax(1, keepdim=True) / 127
        return (rows / scales).round_().to(torch.int8), scales

    def fused(kind: str, block: int) -> PeerCodec:
        pack, unpack = (getattr(torch.ops.quantized, f"embedding_bag_{kind}_{way}") for way in ("prepack", "unpack"))
        return lambda x: pack(x.view(-1, block)), unpack, torch.numel

    return {
        "fused 8 bit": fused("byte", 256),
        "fused 4 bit": fused("4bit", 128),
        "quantize_per_channel": (encode, lambda q: q.dequantize().view(-1), lambda q: q.numel() + 4 * q.shape[0]),
        "plain int8": (rounded, lambda found: found[0].float().mul_(found[1]), lambda x: x[0].numel() + 4 * len(x[1])),
        "topk 1/64": (largest, spread, lambda found: 12 * found[1].numel()),
    }


def bitsandbytes_codecs() -> dict[str, PeerCodec]:
    """Return its nonlinear 8-bit codec and NF4."""
    from bitsandbytes import functional as f

    def size_bytes(found: Any) -> int:
        return int(found[0].numel() * found[0].itemsize + 4 * found[1].absmax.numel())

    return {
        "blockwise 8 bit": (f.quantize_blockwise, lambda found: f.dequantize_blockwise(*found), size_bytes),
        "nf4": (
            lambda x: f.quantize_4bit(x, blocksize=64, quant_type="nf4"),
            lambda found: f.dequantize_4bit(*found),
            size_bytes,
        ),
    }


def hivemind_codecs() -> dict[str, PeerCodec]:
    """Return its 8-bit codecs: uniform, and by quantiles."""
    from hivemind.compression import deserialize_torch_tensor, serialize_torch_tensor
    from hivemind.proto.runtime_pb2 import CompressionType

    def codec(kind: Any) -> PeerCodec:
        return (
            lambda x: serialize_torch_tensor(x, kind),
            deserialize_torch_tensor,
            lambda message: len(message.SerializeToString()),
        )

    return {
        "uniform 8 bit": codec(CompressionType.UNIFORM_8BIT),
        "quantile 8 bit": codec(CompressionType.QUANTILE_8BIT),
    }


CODECS = {"torch": torch_codecs, "bitsandbytes": bitsandbytes_codecs, "hivemind": hivemind_codecs}


def main() -> None:
    peer, values, rounds = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    environment.enter(environment.CACHE / f"codecs-{peer}", PINS[peer])
    import torch

    torch.set_num_threads(1)
    tensor = torch.randn(values, generator=torch.Generator().manual_seed(0))
    rows = {}
    for name, (encode, decode, size_bytes) in CODECS[peer]().items():
        took: dict[str, list[float]] = {"encode_s": [], "decode_s": []}
        for number in range(rounds + 1):
            began_s = time.perf_counter()
            found = encode(tensor)
            encoded_s = time.perf_counter()
            back = decode(found)
            if number:  # the first round warms up
                took["encode_s"].append(encoded_s - began_s)
                took["decode_s"].append(time.perf_counter() - encoded_s)
        error = float((back.view(-1).double() - tensor).square().sum() / tensor.double().square().sum())
        rows[name] = {key: statistics.median(found) for key, found in took.items()}
        rows[name] |= {"bytes": size_bytes(found), "rel_error": float(f"{error:.3g}")}
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
