"""Tests that every codec must pass. To test your own codec, call `codec_contract(MyCodec())`.

A failed check raises AssertionError. A codec may lose any amount of precision. But under error feedback, a packet must never
be further from the original tensor than a packet of zeros would be.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from plesio.codecs import Codec, ErrorFeedback, Stage, accumulate, decode, load_state, merged, parse, save_state
from plesio.codecs.packets import Packet, dtype_of
from plesio.errors import CodecError

DTYPES = (torch.float64, torch.float32, torch.bfloat16, torch.float16)
FEEDBACK_STEPS = 30


def codec_contract(codec: Codec) -> None:
    """Run all checks. The codec must be registered under its name.

    Raises AssertionError for the first check that fails, or the exception that the codec has raised in a check.
    """
    for check in CHECKS:
        check(codec)


def tensors(dtype: torch.dtype) -> Iterator[tuple[str, Tensor]]:
    """Yield tensors of many shapes, strides and values, each with a description."""

    def normal(*shape: int) -> Tensor:
        return torch.randn(*shape, generator=torch.Generator().manual_seed(7)).to(dtype)

    yield "empty", torch.empty(0, dtype=dtype)
    yield "empty matrix", torch.empty(3, 0, 5, dtype=dtype)
    yield "scalar", torch.tensor(-1.25, dtype=dtype)
    yield "one element", torch.tensor([3.0], dtype=dtype)
    yield "odd", normal(7, 37, 3)
    yield "transposed", normal(33, 9).T
    yield "matrix", normal(130, 70)
    yield "strided", normal(1000)[::3]
    yield "expanded", torch.tensor(0.7, dtype=dtype).expand(300, 2)
    yield "zeros", torch.zeros(257, dtype=dtype)
    yield "blocks of zeros", torch.cat([torch.zeros(4096, dtype=dtype), normal(100)])
    yield "denormal", torch.full((300,), torch.finfo(dtype).smallest_normal / 4, dtype=dtype)
    if dtype in (torch.float32, torch.bfloat16):  # Some codecs encode float32 at once, but bfloat16 in chunks.
        yield "more than a chunk", normal((1 << 18) + 300)


def first_packet(codec: Codec, tensor: Tensor) -> Packet:
    """Encode a tensor with a new state, and return the packet."""
    return codec.encode(tensor, codec.init(tensor))[0]


def energy(tensor: Tensor) -> float:
    """Return the sum of the squares of all values."""
    return float(tensor.double().square().sum())


def lost_energy(codec: Codec, tensor: Tensor) -> float:
    """Return the sum of the squared errors of the decoded packet. The codec encodes as it does under error feedback."""
    back = decode(first_packet(codec.under_feedback(), tensor))
    return energy(back.double() - tensor.double())


def check_write(codec: Codec) -> None:
    """A stage's `write` sets every byte of the payload, and returns a state only if `init` does."""
    if not isinstance(codec, Stage) or not codec.can_end or type(codec).encode is not Stage.encode:
        return
    flat = torch.linspace(-1, 1, 71)
    state, size_bytes = codec.init(flat), codec.payload_bytes(len(flat), flat.dtype)
    payloads = [torch.full((size_bytes,), byte, dtype=torch.uint8) for byte in (0, 255)]
    for payload in payloads:
        after = codec.write(flat, payload, codec.init(flat))
        assert state is not None or after is None, f"{codec!r}: `write` must return None, because `init` gives no state"
        assert state is None or after is not None, f"{codec!r}: `write` must return the next state"
    assert torch.equal(*payloads), f"{codec!r}: `write` must set every byte of `payload` in place, as with `payload.copy_`"


def check_shapes_dtypes_and_sizes(codec: Codec) -> None:
    """Decoding restores shape and dtype. The packet has the predicted size. Encoding does not change the tensor."""
    for dtype in DTYPES:
        for name, tensor in tensors(dtype):
            before, case = tensor.clone(), f"{codec!r}, {name}, {dtype}"
            data = first_packet(codec, tensor).to_bytes()
            predicted = codec.wire_bytes(tensor.shape, dtype)
            assert len(data) == predicted or codec.varies and len(data) < predicted, f"{case}: `wire_bytes` is wrong"
            packet = Packet.from_bytes(data)
            expected = dtype, tuple(tensor.shape)
            assert (dtype_of(packet), packet.shape) == expected, f"{case}: wrong dtype or shape in the packet"
            back = decode(packet)
            assert (back.dtype, tuple(back.shape)) == expected, f"{case}: wrong dtype or shape after decoding"
            slack = 1 + 1e-3 if dtype in (torch.bfloat16, torch.float16) else 1 + 1e-6
            assert lost_energy(codec, tensor) <= energy(tensor) * slack + 1e-60, (
                f"{case}: the error is larger than the tensor, so error feedback can grow; check that decoding reverses "
                "encoding, or use more levels or smaller blocks"
            )
            assert torch.equal(tensor, before), f"{case}: `encode` changed its argument"


def check_accumulate(codec: Codec) -> None:
    """`accumulate` adds a decoded packet to a tensor of any strides. If the shapes differ, it adds nothing and raises."""
    for name, tensor in tensors(torch.float32):
        packet = first_packet(codec, tensor)
        for into in (torch.ones(tensor.shape), torch.ones(*tensor.shape, 2)[..., 0], torch.ones(tensor.shape).double()):
            expected = into + 0.25 * decode(packet).to(into.dtype)
            accumulate(packet, into, 0.25)
            assert torch.allclose(into, expected, 1e-5, 1e-5), f"{codec!r}, {name}: the sum is wrong"
    other = torch.zeros(5)
    try:
        accumulate(first_packet(codec, torch.ones(4)), other, 1.0)
    except CodecError:
        assert not other.any(), f"{codec!r}: a packet of another shape was refused, but also added"
    else:
        raise AssertionError(f"{codec!r}: `accumulate` must refuse to add a packet to a tensor of another shape")


def check_merged(codec: Codec) -> None:
    """`merged` gives exactly the same sum as `accumulate`, called once for each packet."""
    large = torch.randn(1_300_001, generator=torch.Generator().manual_seed(11))  # `merged` yields it in pieces
    for name, tensor in [*tensors(torch.float32), *tensors(torch.bfloat16), ("large", large)]:
        packets, weights = [first_packet(codec, tensor)] * 2, (0.25, 0.7)
        expected = torch.zeros(tensor.shape)
        for packet, weight in zip(packets, weights, strict=True):
            accumulate(packet, expected, weight)
        found = torch.full((tensor.numel(),), torch.nan)
        for start, sums in merged(packets, weights):
            found[start : start + len(sums)] = sums
        assert torch.equal(found, expected.view(-1)), f"{codec!r}, {name}, {tensor.dtype}: the sum is wrong"


def check_special_values(codec: Codec) -> None:
    """`encode` refuses integers. NaN and Inf are refused or stay non-finite. Huge values are refused or stay finite."""
    for bad in (float("nan"), float("inf"), float("-inf")):
        for tensor in (torch.tensor([1.0, bad, 2.0]), torch.cat([torch.ones(5000), torch.tensor([bad])])):
            try:
                back = decode(first_packet(codec, tensor))
            except CodecError as error:
                assert "NaN" in str(error), f"{codec!r}: this error does not name NaN: {error}"
            else:
                assert not bool(back.isfinite().all()), f"{codec!r}: {bad} became a finite value"
    for top in (1e30, torch.finfo(torch.float32).max):
        tensor = torch.tensor([top, -top / 3, 0.0])
        try:
            back = decode(first_packet(codec, tensor))
        except CodecError:
            continue
        assert bool(back.isfinite().all()), f"{codec!r}: {top} became infinite"
        limit = energy(tensor) * (1 + 1e-6)
        assert lost_energy(codec, tensor) <= limit, f"{codec!r}: the packet of {top} is worse than sending zeros"
    try:
        first_packet(codec, torch.arange(3))
    except CodecError:
        return
    raise AssertionError(f"{codec!r}: `encode` accepted a tensor of integers; it must raise CodecError")


def check_state_is_not_changed(codec: Codec) -> None:
    """Encoding twice with the same state gives the same bytes, so that a push that was not sent can be encoded again."""
    tensor = torch.randn(5000, generator=torch.Generator().manual_seed(3)).view(50, 100)
    _, state = codec.encode(tensor, codec.init(tensor))
    first, again = (codec.encode(2 * tensor, state)[0].to_bytes() for _ in range(2))
    assert first == again, f"{codec!r}: `encode` changed the state that it was given"


def check_saved_state(codec: Codec) -> None:
    """A state that was saved and loaded encodes to the same bytes as the original."""
    draw = torch.Generator().manual_seed(3)
    first, second = (torch.randn(50, 100, generator=draw) for _ in range(2))
    _, state = codec.encode(first, codec.init(first))
    loaded = load_state(codec, first, save_state(codec, state))
    original, restored = (codec.encode(second, each)[0].to_bytes() for each in (state, loaded))
    assert original == restored, f"{codec!r}: a state that was saved and loaded encodes to other bytes"


def check_feedback_loses_nothing(codec: Codec) -> None:
    """After many steps, all sent packets and the residual add up to all inputs, with a relative error of at most 1e-5."""
    outer = codec if isinstance(codec, ErrorFeedback) else ErrorFeedback(codec)
    draw = torch.Generator().manual_seed(5)
    state = outer.init(torch.zeros(60, 90))
    inputs = torch.zeros(60, 90, dtype=torch.float64)
    sent = inputs.clone()
    for _ in range(FEEDBACK_STEPS):
        tensor = torch.randn(60, 90, generator=draw)
        packet, state = outer.encode(tensor, state)
        inputs = outer.decay * inputs + tensor.double()
        sent = outer.decay * sent + decode(packet).double()
    error = energy(sent + state.residual.double() - inputs)
    assert error <= 1e-10 * (energy(inputs) + energy(state.residual)), f"{codec!r}: feedback lost a part of the inputs"


def check_damaged_packets(codec: Codec) -> None:
    """A damaged packet is refused, or decoded to a tensor of the dtype and shape in its header."""
    for tensor in (torch.linspace(-1, 1, 70).view(7, 10), torch.linspace(-1, 1, 4500)):
        data = first_packet(codec, tensor).to_bytes()
        for changed in [data[:-1], data + b"x", *_flips(data)]:
            try:
                packet = Packet.from_bytes(changed)
            except CodecError:
                continue
            back = decode(packet)
            found = back.dtype, tuple(back.shape)
            assert (dtype_of(packet), packet.shape) == found, f"{codec!r}: wrong dtype or shape from {changed.hex()}"


def _flips(data: bytes) -> Iterator[bytes]:
    """Yield copies of `data`, each with one changed byte: one of the first 200, or one of some later bytes."""
    for at in [*range(min(len(data), 200)), *range(200, len(data), 97)]:
        for flip in (0x01, 0x80, 0xFF):
            yield data[:at] + bytes([data[at] ^ flip]) + data[at + 1 :]


def check_text(codec: Codec) -> None:
    """`parse` turns the text that `repr` returns into an equal codec."""
    assert parse(repr(codec)) == codec, f"{codec!r}: `parse` turns this text into another codec"


CHECKS: tuple[Callable[[Codec], None], ...] = (
    check_write,
    check_shapes_dtypes_and_sizes,
    check_accumulate,
    check_merged,
    check_special_values,
    check_state_is_not_changed,
    check_saved_state,
    check_feedback_loses_nothing,
    check_damaged_packets,
    check_text,
)
