"""Codecs on a simulated device: they never mix its tensors with CPU tensors, and produce the same bytes.

The simulated device computes on the CPU. tests/unit/codecs/test_on_gpu.py uses a real one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_flatten, tree_map

from plesio.codecs import accumulate, decode, is_finite, kernels, parse
from plesio.errors import CodecError
from plesio.testing.contracts import first_packet

DEVICE = torch.device("cuda", 0)
TEXTS = (
    "none", "bf16", "fp16", "int8", "int8(3)", "int4", "int2", "nf4", "codebook(16)", "sign", "topk(1/64)", "topk(1/2)+int8",
    "topk(1/64)+int2", "randomk(1/64)", "powersgd(2)", "powersgd(2)+int8", "bf16+int8", "ef(int4)", "ef(topk(1/16)+int4)",
)  # fmt: skip


class DeviceTensor(Tensor):
    """A tensor on the simulated device."""

    __torch_function__ = torch._C._disabled_torch_function_impl


class SimulatedDevice(TorchFunctionMode):
    """Gives torch the device `DEVICE` in a with block."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        tensors = [each for each in tree_flatten((args, kwargs))[0] if isinstance(each, Tensor)]
        on_device = [isinstance(each, DeviceTensor) for each in tensors]
        if func == Tensor.device.__get__:  # type: ignore[attr-defined]
            return DEVICE if on_device[0] else torch.device("cpu")
        if func is Tensor.numpy and on_device[0]:
            raise TypeError("a tensor on another device has no numpy array")
        operands = [tensors[0]] if func is Tensor.copy_ or func is Tensor.__setitem__ else tensors
        named = [each for each in (*args, kwargs.get("device")) if isinstance(each, torch.device)]
        if func is Tensor.cpu:
            to_device = False
        elif func is Tensor.to:  # the argument is a device, a tensor on a device, or a dtype
            to_device = named[0] == DEVICE if named else isinstance(tensors[-1], DeviceTensor)
        else:
            to_device = any(isinstance(each, DeviceTensor) for each in operands) or DEVICE in named
            mixed = [each for each in operands if to_device and not isinstance(each, DeviceTensor) and each.dim()]
            assert not mixed, f"{func} of tensors on two devices"
        cpu_args, cpu_kwargs = tree_map(_as_cpu, (args, kwargs))
        found = func(*cpu_args, **cpu_kwargs)
        return tree_map(_as_device, found) if to_device else found


def _as_cpu(each: Any) -> Any:
    if isinstance(each, DeviceTensor):
        return each.as_subclass(Tensor)
    return torch.device("cpu") if isinstance(each, torch.device) else each


def _as_device(each: Any) -> Any:
    return each.as_subclass(DeviceTensor) if isinstance(each, Tensor) else each


@pytest.fixture(params=["in torch", "by kernels"])
def device(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[torch.device]:
    """The simulated device. Quantisers use torch's operations, or the interpreted GPU kernels."""
    from plesio.codecs.kernels import gpu

    found = gpu if request.param == "by kernels" else None
    monkeypatch.setattr(kernels, "gpu_kernels", lambda kind: found if kind == "cuda" else None)
    with SimulatedDevice(), np.errstate(all="ignore"):
        yield DEVICE


def matrices() -> Iterator[Tensor]:
    normal = torch.randn(90, 70, generator=torch.Generator().manual_seed(3))
    yield from (normal, normal.T, normal[:1, :5], normal.bfloat16(), normal.double(), normal[:0])


@pytest.mark.parametrize("text", TEXTS)
def test_encoding_produces_the_same_bytes_as_on_the_cpu(text: str, device: torch.device) -> None:
    for tensor in matrices():
        assert first_packet(parse(text), tensor.to(device)).to_bytes() == first_packet(parse(text), tensor).to_bytes()


@pytest.mark.parametrize("text", TEXTS)
def test_the_default_device_of_torch_changes_nothing(text: str) -> None:
    for tensor in list(matrices()):
        packet, into = first_packet(parse(text), tensor), torch.zeros_like(tensor).contiguous()
        with torch.device("meta"):
            again, decoded = first_packet(parse(text), tensor), decode(packet)
            accumulate(packet, into, 1.0)
        assert again.to_bytes() == packet.to_bytes() and torch.equal(decoded, decode(packet)) and torch.equal(into, decoded)


@pytest.mark.parametrize("text", TEXTS)
def test_a_packet_is_decoded_and_added_on_the_device(text: str, device: torch.device) -> None:
    for tensor in matrices():
        packet = first_packet(parse(text), tensor)
        out = torch.empty(packet.shape, dtype=tensor.dtype, device=device)
        assert decode(packet, out) is out and torch.equal(out.cpu(), decode(packet))
        into, expected = torch.ones(packet.shape, device=device), torch.ones(packet.shape)
        accumulate(packet, into, 0.5)
        accumulate(packet, expected, 0.5)
        torch.testing.assert_close(into.cpu(), expected)


def test_the_residual_stays_on_the_device(device: torch.device) -> None:
    codec, tensor = parse("ef(topk(1/16)+int4)"), next(matrices())
    states = [codec.init(each) for each in (tensor, tensor.to(device))]
    for _ in range(3):
        pairs = [codec.encode(each, state) for each, state in zip((tensor, tensor.to(device)), states, strict=True)]
        assert pairs[0][0].to_bytes() == pairs[1][0].to_bytes() and is_finite(pairs[0][0])
        states = [after for _, after in pairs]
    assert states[1].residual.device == device


@pytest.mark.parametrize(
    "text", ["int8", "int4", "int2", "nf4", "codebook(16)", "sign", "randomk(1/64)", "topk(1/64)+int4"]
)
def test_nan_and_inf_are_refused_on_the_device(text: str, device: torch.device) -> None:
    for bad in (float("nan"), float("inf")):
        with pytest.raises(CodecError, match="NaN"):
            first_packet(parse(text), torch.full((70, 90), bad).to(device))
