"""Codecs on a CUDA device produce the same bytes as on a CPU, with and without Triton kernels. `make test-gpu`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch import Tensor

from plesio.codecs import accumulate, decode, kernels, parse
from plesio.errors import CodecError
from plesio.testing.contracts import DTYPES, first_packet, tensors

pytestmark = pytest.mark.gpu

TEXTS = (
    "none", "bf16", "fp16", "int8", "int8(3)", "int4", "int4(32)", "int2", "nf4", "codebook(16)", "sign", "sign(40)",
    "topk(1/64)", "topk(1/2)+int8", "topk(1/64)+int2", "randomk(1/64)", "bf16+int8", "ef(int4)", "ef(topk(1/16)+int4)",
)  # fmt: skip


@pytest.fixture(params=["by kernels", "in torch"], autouse=True)
def path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test with Triton kernels, and with torch's operations."""
    assert torch.cuda.is_available(), "these tests need a CUDA device, and a torch that knows of it"
    if request.param == "in torch":
        monkeypatch.setattr(kernels, "gpu_kernels", lambda kind: None)
    else:
        assert kernels.gpu_kernels("cuda") is not None, "triton is installed"


def samples(dtype: torch.dtype) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of the contract, large ones, and values that are hard to round."""
    yield from tensors(dtype)
    normal = torch.randn(3_000_001, generator=torch.Generator().manual_seed(2))
    yield "large", normal.to(dtype)
    yield "aligned", normal[: 1 << 21].to(dtype)
    yield "ties", (normal[:300_000] * 4).round().to(dtype)
    if dtype == torch.float32:
        yield "tiny", normal[:300_000] * 1e-41
        yield "the largest", normal / normal.abs().max() * torch.finfo(dtype).max


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("text", TEXTS)
def test_a_gpu_produces_the_same_bytes_as_a_cpu(text: str, dtype: torch.dtype) -> None:
    for what, tensor in samples(dtype):
        if what == "the largest" and text.startswith(("bf16", "fp16", "ef")):
            continue  # bf16 and fp16 refuse it; with feedback, the sum with the residual is beyond float32
        assert first_packet(parse(text), tensor.cuda()).to_bytes() == first_packet(parse(text), tensor).to_bytes(), what


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("text", TEXTS)
def test_a_gpu_decodes_the_same_values_as_a_cpu(text: str, dtype: torch.dtype) -> None:
    for what, tensor in samples(dtype):
        if what == "the largest":
            continue
        packet = first_packet(parse(text), tensor)
        out = torch.full(packet.shape, 5.0, dtype=dtype, device="cuda")
        assert decode(packet, out) is out and torch.equal(out.cpu(), decode(packet)), what
        total, expected = tensor.cuda().contiguous(), tensor.clone().contiguous()
        accumulate(packet, total, -1.0)
        accumulate(packet, expected, -1.0)
        assert torch.equal(total.cpu(), expected), what
        accumulate(packet, total, 0.3)
        # With 16 bits, a CPU rounds the weight and the product, too. A GPU rounds only the sum, as this line does.
        exact = expected.to(torch.promote_types(dtype, torch.float32)).add(decode(packet), alpha=0.3)
        torch.testing.assert_close(total.cpu(), exact.to(dtype), msg=lambda text, what=what: f"{what}: {text}")


@pytest.mark.parametrize("text", ["ef(int8)", "ef(int4)", "ef(sign)", "ef(topk(1/16)+int4)"])
def test_feedback_is_the_same_on_a_gpu_and_a_cpu(text: str) -> None:
    codec, draw = parse(text), torch.Generator().manual_seed(4)
    states = [codec.init(torch.zeros(300, 700, device=device)) for device in ("cuda", "cpu")]
    for _ in range(10):
        tensor = torch.randn(300, 700, generator=draw)
        on_gpu, on_cpu = (codec.encode(tensor.to(state.residual.device), state) for state in states)
        assert on_gpu[0].to_bytes() == on_cpu[0].to_bytes()
        states = [on_gpu[1], on_cpu[1]]
    assert states[0].residual.is_cuda and torch.equal(states[0].residual.cpu(), states[1].residual)


def test_powersgd_is_as_accurate_on_a_gpu() -> None:
    tensor = torch.randn(300, 8, generator=torch.Generator().manual_seed(4)) @ torch.ones(8, 200).tril()
    codec = parse("powersgd(8)")
    torch.testing.assert_close(decode(first_packet(codec, tensor.cuda())), tensor, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("text", ["int8", "int4", "int2", "nf4", "codebook(16)", "sign"])
def test_a_gpu_refuses_nan_and_inf(text: str) -> None:
    for bad in (float("nan"), float("inf"), -float("inf")):
        for at in (0, 299_999):
            tensor = torch.ones(300_000, device="cuda")
            tensor[at] = bad
            with pytest.raises(CodecError, match="NaN"):
                first_packet(parse(text), tensor)
