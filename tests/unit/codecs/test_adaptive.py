"""Adaptive takes the finest codec that the link has time for, within the error budget."""

from __future__ import annotations

import queue
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from plesio.codecs import LinkEstimate, Packet, decode, for_flat_parameters, parse, with_feedback, with_link_estimate
from plesio.codecs.adaptive import FIRST_RUNG, HYSTERESIS, LADDER, TIME_SHARE, Choice, fitting_rung
from plesio.records import Contribution, Version
from plesio.training.learner.codec_thread import CodecThread
from plesio.training.tensors.flat import Layout
from plesio.training.tensors.updates import Values

NORMAL = torch.randn(1 << 16, generator=torch.Generator().manual_seed(1))
BITS = [8 * codec.wire_bytes(NORMAL.shape, NORMAL.dtype) / len(NORMAL) for codec in LADDER]


def encode_for_link(text: str, bytes_per_s: float, window_s: float = 1.0, tensor: torch.Tensor = NORMAL) -> Packet:
    codec = parse(text)
    state = with_link_estimate(codec, codec.init(tensor), LinkEstimate(bytes_per_s, window_s))
    return codec.encode(tensor, state)[0]


def rung_of(packet: Packet) -> str:
    return "+".join(name for name, _ in packet.stages)


def test_the_ladder_is_ordered_from_fine_to_coarse() -> None:
    assert sorted(BITS, reverse=True) == BITS and BITS[0] > 15 and BITS[-1] < 0.3


def test_a_fast_link_gets_fine_packets_and_a_slow_one_coarse_ones() -> None:
    size = len(NORMAL) * 4
    assert rung_of(encode_for_link("adaptive", 10 * size)) == "bf16"
    assert rung_of(encode_for_link("adaptive", size * 0.6)) == "int8"
    assert rung_of(encode_for_link("adaptive", size * 0.6, window_s=0.5)) == "int4"
    assert rung_of(encode_for_link("adaptive", size * 0.08)) == "sign"
    assert rung_of(encode_for_link("adaptive(1)", size * 0.02)) == "topk+int2"
    codec = parse("adaptive")
    assert rung_of(codec.encode(NORMAL, codec.init(NORMAL))[0]) == "int8", "without a measurement"


def test_the_error_budget_holds_on_a_slow_link() -> None:
    for budget, rung in (
        (1.0, "topk+int2"),
        (0.4, "sign"),
        (0.2, "int2"),
        (0.05, "int4"),
        (0.001, "int8"),
        (1e-6, "bf16"),
    ):
        packet = encode_for_link(f"adaptive({budget})", 1.0)
        assert rung_of(packet) == rung
        lost = (decode(packet) - NORMAL).square().sum() / NORMAL.square().sum()
        assert lost <= 1.05 * budget or rung == "bf16"


def test_the_error_is_measured_on_the_tensor() -> None:
    few = torch.zeros(1 << 16)
    few[::1024] = 1.0
    assert rung_of(encode_for_link("adaptive(0.01)", 1.0, tensor=few)) == "topk+int2"


@given(st.floats(1, 1e9), st.floats(1e-3, 1e3), st.integers(0, len(LADDER) - 1))
def test_the_choice_fits_the_link_and_is_stable(rate: float, window_s: float, last: int) -> None:
    sizes = [int(bits * 1e4) for bits in BITS]
    rung = fitting_rung(sizes, Choice(rate, window_s, last))
    room = rate * window_s * TIME_SHARE
    assert sizes[rung] <= room or rung == len(sizes) - 1
    assert rung >= last or sizes[rung] <= HYSTERESIS * room
    assert fitting_rung(sizes, Choice(rate, window_s, rung)) == rung
    assert fitting_rung(sizes, Choice(rung=last)) == last


@pytest.mark.parametrize("text", ["ef(adaptive, 0.5)", "adaptive+zstd", "byrole(norms=none, rest=adaptive)"])
def test_link_estimates_reach_wrapped_codecs(text: str) -> None:
    whole = with_feedback(for_flat_parameters(parse(text), ["a"], [(256, 256)]))
    slow = with_link_estimate(whole, whole.init(NORMAL), LinkEstimate(1.0, 1.0))
    coarse = whole.encode(NORMAL, slow)[0].to_bytes()
    fine = whole.encode(NORMAL, whole.init(NORMAL))[0].to_bytes()
    assert len(coarse) < len(fine) / 4
    other = parse("ef(int8)")
    state = other.init(NORMAL)
    assert with_link_estimate(other, state, LinkEstimate(1.0, 1.0)).inner is None


class SlowLink:
    """A link that carries one byte a second. It was measured before the first push, when a state was sent."""

    def __init__(self) -> None:
        self.sizes: list[int] = []

    def bytes_per_s(self) -> float:
        return 1.0

    def push(self, message: Any, data: bytes, fragment: Any) -> None:
        self.sizes.append(message.contribution.size_bytes)


def test_a_learner_passes_link_measurements_to_its_codec() -> None:
    link: Any = SlowLink()
    coding = CodecThread(link, queue.SimpleQueue(), Layout(["w"], [(256, 256)], torch.float32))
    coding.set_codec("adaptive", True)
    for seq in range(2):
        push = Contribution("run", "a", 1, seq, (Version(1, 0),), 1, 1, codec="adaptive")
        coding.push(push, Values.whole(NORMAL.flatten().clone()), b"", b"")
        coding.wait()
    coding.stop()
    assert FIRST_RUNG == 1 and link.sizes[0] > 6 * link.sizes[1], "int8 at first, then sign"
