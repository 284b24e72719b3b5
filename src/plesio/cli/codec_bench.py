"""What `plesio codecs` and `plesio bench codecs` measure: speed relative to copying memory, packet size and error."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from plesio.cli.output import print_json, show_rows
from plesio.codecs import decode, kernels, parse
from plesio.codecs.blocks import Blocks
from plesio.errors import UserError
from plesio.pool.address import usable_cores

ALL = (
    "none", "bf16", "fp16", "int8", "int4", "int2", "nf4", "codebook(16)", "sign", "topk(1/64)", "topk(1/64)+int2",
    "randomk(1/64)", "powersgd(4)", "int8+zstd", "byrole()", "adaptive",
)  # fmt: skip
# For `plesio codecs`: the number of values in the tensor, and the number of measurements of each codec.
TABLE_VALUES, TABLE_ROUNDS = 1 << 22, 3
COLUMNS = ("codec", "bits", "rel_error", "encode_gbps", "decode_gbps", "encode_ratio", "decode_ratio", "what")
Row = dict[str, Any]


def bench(texts: list[str], values: int, threads: int, rounds: int, device: str, as_json: bool) -> None:
    """Measure codecs and print a row for each."""
    codecs = [parse(text) for text in texts]  # an invalid codec must fail before the first measurement
    name = device_name(device)
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        rows, tensor = [], normal_values(values).to(device)
        for codec in codecs:
            if not as_json:
                print(f"plesio: measuring {codec!r}", file=sys.stderr)
            rows.append(measure(codec, tensor, rounds))
    finally:
        torch.set_num_threads(before)
    if as_json:
        print_json({"values": values, "rounds": rounds, "cores": usable_cores(), "device": name, "rows": rows})
    else:
        show_rows("rows", rows, tuple(dict.fromkeys(key for row in rows for key in row)), False)


def device_name(device: str) -> str:
    """Return the model of a GPU, or "cpu". Raises UserError if torch has no such device."""
    gpus = [f"cuda:{n}" for n in range(torch.cuda.device_count())]
    if device == "cpu":
        return device
    if device not in (*gpus, *(["cuda"] if gpus else [])):
        known = ", ".join(["cpu", *gpus])
        raise UserError(f"--device {device} is not available; torch {torch.__version__} finds {known} on this machine")
    return torch.cuda.get_device_name(device)


def table(texts: list[str], as_json: bool) -> None:
    """Measure codecs quickly, and print a table that also describes them."""
    rows = []
    for codec in [parse(text) for text in texts]:
        row = measure(codec, normal_values(TABLE_VALUES), TABLE_ROUNDS)
        row["bits"] = round(row.pop("bytes_ratio") ** -1 * 32, 3)
        rows.append(row | {"what": description(codec)})
    show_rows("codecs", rows, COLUMNS, as_json)


def description(codec: Any) -> str:
    """Return the text after ': ' in the first docstring line of the codec's module, or else the class's first line."""
    kind = type(getattr(codec, "links", (codec,))[0])
    of_module, of_class = ((x.__doc__ or "").partition("\n")[0] for x in (sys.modules[kind.__module__], kind))
    return (of_module.partition(": ")[2] or of_class).rstrip(".")


def normal_values(count: int) -> Tensor:
    """Return normally distributed float32 values of shape (count // 1024, 1024). Each call returns the same values."""
    return torch.randn(count // 1024, 1024, generator=torch.Generator().manual_seed(0))


def measure(codec: Any, tensor: Tensor, rounds: int) -> Row:
    """Encode, decode and copy the tensor `rounds` times, and return the medians as a row of the table.

    encode_gbps, decode_gbps: (tensor's size + packet's size) / time, in GB/s. The packet is in the host's memory.
    limit_gbps: (bytes read + bytes written) / time, in GB/s, when the tensor is copied.
    encode_ratio, decode_ratio: encode_gbps and decode_gbps, each divided by limit_gbps.
    kernel_encode_ratio, kernel_decode_ratio: the same ratios for the GPU kernels alone; the packet stays on the GPU.
    bytes_ratio: the tensor's size divided by the packet's size.
    """
    state, out, copied = codec.init(tensor), torch.zeros_like(tensor), torch.zeros_like(tensor)
    packet, state = codec.encode(tensor, state)  # not timed, because the first use compiles loops and allocates memory
    decode(packet, out)
    size_bytes, timers = tensor.numel() * tensor.itemsize, [Timer(tensor.device) for _ in range(5)]
    kernel_calls = kernels_of(codec, tensor)
    for _ in range(rounds):
        del packet
        packet = timers[0](lambda: codec.encode(tensor, state)[0])
        timers[1](lambda: decode(packet, out))  # noqa: B023  called at once
        timers[2](lambda: copied.copy_(tensor))
        for timer, call in zip(timers[3:], kernel_calls, strict=False):
            timer(call)
    traffic_bytes = size_bytes + len(packet.payload)
    encode, decoding = (traffic_bytes / timer.median_s / 1e9 for timer in timers[:2])
    limit = 2 * size_bytes / timers[2].median_s / 1e9
    error = float((out.double() - tensor).square().sum() / tensor.double().square().sum())
    alone = [round(traffic_bytes / timer.median_s / 1e9 / limit, 3) for timer in timers[3:] if timer.seconds]
    row = {
        "codec": repr(codec),
        "threads": torch.get_num_threads(),
        "encode_gbps": significant(encode),
        "decode_gbps": significant(decoding),
        "limit_gbps": significant(limit),
        "encode_ratio": significant(encode / limit),
        "decode_ratio": significant(decoding / limit),
        "bytes_ratio": round(size_bytes / len(packet.to_bytes()), 3),
        "rel_error": significant(error),
    }
    return row | dict(zip(("kernel_encode_ratio", "kernel_decode_ratio"), alone, strict=False))


def kernels_of(codec: Any, tensor: Tensor) -> tuple[Callable[[], Any], ...]:
    """Return (encode, decode), two functions that run only the codec's GPU kernels; () if the codec has no kernels."""
    gpu = kernels.gpu_kernels(tensor.device.type) if isinstance(codec, Blocks) else None
    if gpu is None or not gpu.takes(codec):
        return ()
    flat, filled_head = tensor.view(-1), torch.empty(codec.head_bytes, dtype=torch.uint8)
    codec.prepare(flat, filled_head, None)
    head = filled_head.numpy().data
    flag = torch.zeros(1, dtype=torch.int32, device=flat.device)
    thresholds, levels = (
        flag if values is None else values.to(flat.device)
        for values in (codec.thresholds(head), codec.level_table(head))
    )
    encoded, out = gpu.device_payload(codec, flat.numel(), flat.device), torch.empty_like(flat)
    return (
        lambda: gpu.encode_on_device(codec, flat, encoded, flag, thresholds),
        lambda: gpu.decode_on_device(codec, encoded, out, None, levels),
    )


def significant(number: float) -> float:
    """Round to three significant digits."""
    return float(f"{number:.3g}")


class Timer:
    """Calls functions and records how long each call took, including the GPU work that the call started."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.seconds: list[float] = []

    def __call__(self, work: Callable[[], Any]) -> Any:
        self._synchronize()
        began_s = time.perf_counter()
        result = work()
        self._synchronize()
        self.seconds.append(time.perf_counter() - began_s)
        return result

    def _synchronize(self) -> None:
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)

    @property
    def median_s(self) -> float:
        return statistics.median(self.seconds)
