"""Quantisers that users derive from Blocks, or from plesio's quantisers, give the same results on every path."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch
from torch import Tensor

from plesio import registry
from plesio.codecs import Stage, decode, kernels, merged, parse
from plesio.codecs.blocks import Blocks
from plesio.codecs.int2 import Int2
from plesio.codecs.int4 import Int4
from plesio.codecs.int8 import Int8
from plesio.codecs.nf4 import NF4
from plesio.codecs.scales import inverse_scales, largest_magnitudes, round_scales
from plesio.codecs.stage_format import Payload
from plesio.codecs.stochastic import Stochastic
from plesio.errors import CodecError, UserError
from plesio.testing.contracts import first_packet

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
VALUES = torch.randn(2 * kernels.FEW + 5, generator=torch.Generator().manual_seed(1))


class SquareLaw:
    bits: ClassVar[int]

    def levels(self, head: Payload) -> Tensor:
        even = torch.linspace(-1, 1, 1 << self.bits)
        return even * even.abs()

    def quantise(self, rows: Tensor, head: Payload, padding: int) -> tuple[Tensor, Tensor]:
        top, levels = largest_magnitudes(rows), self.levels(head).to(rows.device)
        scales = round_scales(top, top, 1)
        return scales, torch.bucketize(rows * inverse_scales(scales), (levels[1:] + levels[:-1]) / 2).to(torch.uint8)


@dataclass(frozen=True, repr=False)
class FromBlocks(SquareLaw, Blocks):
    block: int = 64
    name = "fromblocks"
    bits = 4


class WithRule(FromBlocks):
    name, rule = "withrule", "levels"


class TwoBits(FromBlocks):
    name, bits = "twobits", 2


class FromInt4(SquareLaw, Int4):
    name = "fromint4"


class FromInt8(SquareLaw, Int8):
    name = "fromint8"


class EvenLevels(NF4):
    name = "evenlevels"

    def levels(self, head: Payload) -> Tensor:
        return torch.linspace(-1, 1, 16)


class TwosComplement(TwoBits):
    name = "twoscomplement"

    def levels(self, head: Payload) -> Tensor:
        return torch.tensor([0.0, 1.0, -2.0, -1.0])


OWN = (FromBlocks, WithRule, TwoBits, FromInt4, FromInt8, EvenLevels)


@pytest.fixture(autouse=True)
def registered(monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in (*OWN, TwosComplement):
        for names in (registry.CODECS, registry.STAGES):
            monkeypatch.setitem(names, kind.name, f"{__name__}:{kind.__name__}")


@pytest.mark.parametrize("kind", OWN)
@pytest.mark.parametrize("on_gpu", [False, True])
def test_a_quantiser_is_encoded_and_decoded_as_its_own_methods_say(
    kind: type[Blocks], on_gpu: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    from plesio.codecs.kernels import gpu

    codec, device = parse(kind.name), DEVICE if on_gpu else "cpu"
    assert isinstance(codec, Blocks)
    padding = -len(VALUES) % codec.block
    scales, codes = codec.quantise(torch.nn.functional.pad(VALUES, (0, padding)).view(-1, codec.block), b"", padding)
    expected = (codec.levels(b"")[codes.int()] * scales[:, None]).view(-1)[: len(VALUES)]
    assert (expected - VALUES).norm() < VALUES.norm() * 3 / 2**codec.bits
    if on_gpu:
        monkeypatch.setattr(kernels, "gpu_kernels", lambda _: gpu)
    packet = first_packet(codec, VALUES.to(device))
    assert torch.equal(decode(packet, torch.empty_like(VALUES, device=device)).cpu(), expected)
    torch.testing.assert_close(torch.cat([sums.clone() for _, sums in merged([packet] * 4, [0.25] * 4)]), expected)


@pytest.mark.parametrize("kind", (*OWN, TwosComplement))
def test_stochastic_rounding_of_an_own_quantiser_is_right_on_average(kind: type[Blocks]) -> None:
    codec = parse(f"sr({kind.name})")
    state, errors = codec.init(VALUES), []
    for _ in range(64):
        packet, state = codec.encode(VALUES, state)
        errors.append(decode(packet) - VALUES)
    assert torch.stack(errors).mean(0).norm() < errors[0].norm() / 6


def test_the_quantisers_of_plesio_keep_their_loops_and_kernels() -> None:
    from plesio.codecs.kernels import gpu

    for text in ("int8", "int4", "int2", "nf4", "codebook", "sign", "evenlevels"):
        codec = parse(text)
        assert isinstance(codec, Blocks) and codec.has_loops and gpu.takes(codec) == (text != "int2")


def test_what_blocks_cannot_do_is_refused() -> None:
    class ThreeBits(FromBlocks):
        bits = 3

    class OtherPairs(Int2):
        def levels(self, head: Payload) -> Tensor:
            return torch.tensor([1.0, 1.0, -1.0, -1.0])

    with pytest.raises(UserError, match="`bits` must be 1, 2, 4 or 8, not 3"):
        ThreeBits()
    with pytest.raises(UserError, match="cannot be used in 'sr', because it has its own method `dequantise`"):
        Stochastic(OtherPairs())


@pytest.mark.parametrize("spans", [[(0, 6)], [(0, 4), (5, 10)], [(0, 6), (4, 10)], [(0, 11)], []])
def test_a_codec_that_does_not_read_each_value_once_is_refused(spans: list[tuple[int, int]]) -> None:
    @dataclass(frozen=True, repr=False)
    class Gaps(Stage):
        name: ClassVar[str] = "gaps"

        def read(self, payload: Payload, numel: int, dtype: torch.dtype) -> Iterator[tuple[int, Tensor]]:
            return ((start, torch.ones(stop - start)) for start, stop in spans)

    with pytest.raises(CodecError, match="`read` of codec gaps gave"):
        Gaps().read_into(b"", torch.empty(10))
    with pytest.raises(CodecError, match="`read` of codec gaps gave"):
        Gaps().add_into(b"", torch.zeros(10), 1.0, torch.float32)
