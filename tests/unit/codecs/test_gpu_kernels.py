"""The Triton kernels of codecs, on a GPU if there is one, else interpreted; and the code that is compiled for them."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from plesio.codecs import Codec, Packet, accumulate, decode, kernels, parse
from plesio.errors import CodecError
from plesio.testing.contracts import CHECKS, check_damaged_packets, check_merged, first_packet

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
TEXTS = (
    "int8",
    "int8(3)",
    "int8(1)",
    "int8(8000)",
    "int4",
    "int4(24)",
    "nf4",
    "codebook(16)",
    "nf4(8)",
    "sign",
    "sign(40)",
)


@pytest.fixture(autouse=True)
def silent_numpy() -> Iterator[None]:
    """Suppress numpy's warnings about NaN and Inf: like a GPU, the interpreter computes with them first."""
    with np.errstate(all="ignore"):
        yield


@pytest.fixture
def with_kernels(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Return a function that calls f(*arguments) while the kernels handle all tensors."""
    from plesio.codecs.kernels import gpu

    def called(function: Callable[..., Any], *arguments: Any) -> Any:
        with monkeypatch.context() as during:
            during.setattr(kernels, "gpu_kernels", lambda kind: gpu)
            return function(*arguments)

    return called


def samples() -> Iterator[Tensor]:
    """Yield normal values, and values that are hard to round: ties, denormal numbers, the largest numbers."""
    normal = torch.randn(5_001, generator=torch.Generator().manual_seed(2))
    ties, large = (normal * 4).round(), normal / normal.abs().max() * torch.finfo(torch.float32).max
    yield from (normal, ties, normal * 1e-41, normal * 1e-37, normal**5, large, 0 * normal)
    yield from (normal[:1], normal[:8], normal[:4096], normal[::3], normal.half(), normal.bfloat16())
    yield normal.double() * 1e-30
    yield torch.where(torch.arange(8192) % 4000 == 0, 1e-45, 0.0)


# in the interpreter of triton 3.2, the kernel for int8(8000) reports a NaN that is not there
@pytest.mark.parametrize("text", [pytest.param(x, marks=pytest.mark.newer) if x == "int8(8000)" else x for x in TEXTS])
def test_kernels_produce_the_same_bytes_as_a_cpu(text: str, with_kernels: Callable[..., Any]) -> None:
    for tensor in samples():
        made = with_kernels(first_packet, parse(text), tensor.to(DEVICE))
        assert made.to_bytes() == first_packet(parse(text), tensor).to_bytes(), (tensor.dtype, tensor[:9])


@pytest.mark.parametrize("text", TEXTS)
def test_kernels_decode_the_same_bits_as_a_cpu(text: str, with_kernels: Callable[..., Any]) -> None:
    for tensor in samples():
        packet = first_packet(parse(text), tensor)
        out = torch.full_like(tensor, 5.0, device=DEVICE, memory_format=torch.contiguous_format)
        assert torch.equal(bits(with_kernels(decode, packet, out)), bits(decode(packet)))
        total, expected = (tensor.to(device, copy=True).contiguous() for device in (DEVICE, "cpu"))
        with_kernels(accumulate, packet, total, -1.0)  # as feedback does
        accumulate(packet, expected, -1.0)
        assert torch.equal(bits(total), bits(expected))


def bits(tensor: Tensor) -> Tensor:
    """Return the bytes, in which a negative zero differs from zero."""
    return tensor.cpu().contiguous().view(torch.uint8)


@pytest.mark.parametrize("text", ["int8", "int4", "nf4", "sign"])
def test_unused_codes_are_decoded_as_on_a_cpu(text: str, with_kernels: Callable[..., Any]) -> None:
    made = first_packet(parse(text), torch.ones(4096))
    codes = 4096 * parse(text).bits // 8  # type: ignore[attr-defined]
    payload = bytes(made.payload[:-codes]) + (bytes(range(256)) * 16)[:codes]
    packet = Packet(made.version, made.stages, made.dtype, made.shape, payload)
    assert torch.equal(bits(with_kernels(decode, packet, torch.empty(4096, device=DEVICE))), bits(decode(packet)))


@pytest.mark.parametrize("at", [0, 4_500, 5_000])
@pytest.mark.parametrize("text", TEXTS)
def test_kernels_refuse_nan_and_inf_at_any_position(text: str, at: int, with_kernels: Callable[..., Any]) -> None:
    for bad in (float("nan"), -float("nan"), float("inf"), -float("inf"), 1e39):
        tensor = torch.ones(5_001, dtype=torch.float64, device=DEVICE)
        tensor[at] = bad
        for each in (tensor, tensor.float()):
            with pytest.raises(CodecError, match="cannot encode NaN, Inf"):
                with_kernels(first_packet, parse(text), each)


@pytest.mark.slow
@pytest.mark.skipif(DEVICE != "cpu", reason="the contract's tensors are on the CPU: they are interpreted there")
@pytest.mark.parametrize("check", [c for c in CHECKS if c not in (check_damaged_packets, check_merged)])
def test_a_codec_with_kernels_passes_the_contract(
    check: Callable[[Codec], None], with_kernels: Callable[..., Any]
) -> None:
    with_kernels(check, parse("int4"))


def test_torch_encodes_blocks_that_are_too_large_for_a_kernel(with_kernels: Callable[..., Any]) -> None:
    tensor = torch.randn(40_000, generator=torch.Generator().manual_seed(2))
    assert (
        with_kernels(first_packet, parse("int4(16384)"), tensor).to_bytes()
        == first_packet(parse("int4(16384)"), tensor).to_bytes()
    )


def test_a_missing_triton_is_reported(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setitem(sys.modules, "plesio.codecs.kernels.gpu", None)
    monkeypatch.delattr(kernels, "gpu", raising=False)
    assert kernels.gpu_kernels.__wrapped__("cuda") is None
    assert "slower on GPUs" in capsys.readouterr().err
    assert kernels.gpu_kernels.__wrapped__("cpu") is None and not capsys.readouterr().err


@pytest.mark.slow  # half a minute
def test_compiled_kernels_have_no_inexact_instructions(tmp_path: Path) -> None:
    script = Path(__file__).parents[2] / "scripts" / "gpu_code.py"
    plain = {key: value for key, value in os.environ.items() if key != "TRITON_INTERPRET"}
    plain["TRITON_CACHE_DIR"] = str(tmp_path)
    output = subprocess.run([sys.executable, script], check=True, timeout=170, env=plain, capture_output=True).stdout
    made: dict[str, str] = json.loads(output)
    assert {what.split()[0] for what in made} == {"encode_blocks", "decode_blocks"} and len(made) == 40
    for what, code in made.items():
        used = set(re.findall(r"\b(?:add|sub|mul|div|fma|mad|rcp|neg)\.[a-z.]*f(?:32|64)\b", code))
        assert used and used <= {f"{o}.rn.f{n}" for o in ("add", "sub", "mul", "div") for n in (32, 64)}, what
        assert ".ftz" not in code and ".approx" not in code, what
        if "encode" in what:
            assert "div.rn" in code, what
