"""FrameReader returns every frame of a stream, however the stream is cut, and raises only WireError for invalid bytes."""

from __future__ import annotations

import random

import pytest

from plesio.errors import WireError
from plesio.wire.frames import BEFORE_AUTH, BUFFER_BYTES, HEADER, FrameReader, Limits, header, lengths

SMALL = Limits(body_bytes=1 << 16, payload_bytes=1 << 16)
Frames = list[tuple[bytes, bytes]]


def feed(reader: FrameReader, stream: bytes, cut: random.Random | None = None) -> Frames:
    """Feed the stream to the reader in pieces of random sizes, as a socket does."""
    view, got = memoryview(stream), Frames()
    while view:
        space = reader.space()
        assert len(space) > 0
        size = min(len(space), len(view), cut.choice([1, 7, 100, 10_000]) if cut else len(view))
        space[:size] = view[:size]
        view = view[size:]
        reader.received(size)
        got += [(body, bytes(payload or b"")) for body, payload in reader.frames()]
    return got


@pytest.mark.parametrize("seed", range(20))
def test_frames_are_complete_and_in_order_however_the_stream_is_cut(seed: int) -> None:
    rng = random.Random(seed)
    sizes = [(rng.choice([0, 1, 50, 9000]), rng.choice([0, 0, 1, 5000])) for _ in range(60)]
    frames = [(rng.randbytes(body), rng.randbytes(payload)) for body, payload in sizes]
    stream = b"".join(header(len(b), len(p)) + b + p for b, p in frames)
    assert feed(FrameReader(SMALL), stream, rng) == frames
    assert feed(FrameReader(SMALL), stream) == frames


def test_the_buffer_grows_for_a_long_body_and_shrinks_afterwards() -> None:
    reader, body = FrameReader(Limits()), random.Random(0).randbytes(5 * BUFFER_BYTES + 3)
    assert feed(reader, header(len(body), 2) + body + b"pp") == [(body, b"pp")]
    assert len(reader.space()) == BUFFER_BYTES


def test_a_large_payload_has_its_own_writable_memory() -> None:
    reader, payload = FrameReader(Limits()), random.Random(0).randbytes(3 << 20)
    stream, got = memoryview(header(1, len(payload)) + b"x" + payload), []
    while stream:
        space = reader.space()
        size = min(len(space), len(stream))
        space[:size], stream = stream[:size], stream[size:]
        reader.received(size)
        got += list(reader.frames())
    [(body, view)] = got
    assert view is not None and not view.readonly and bytes(view) == payload


OVER = [(0, 1 << 63), (0, (8 << 30) + 1), ((16 << 20) + 1, 0), (2**32 - 1, 2**64 - 1)]


@pytest.mark.parametrize("lengths", OVER)
def test_a_frame_over_the_limit_is_refused_before_memory_is_allocated(lengths: tuple[int, int]) -> None:
    reader = FrameReader(Limits())
    with pytest.raises(WireError):
        feed(reader, HEADER.pack(*lengths))
    assert reader._payload is None and len(reader._buffer) == BUFFER_BYTES


def test_an_unauthenticated_peer_can_send_4_kib_and_no_payload() -> None:
    reader = FrameReader(BEFORE_AUTH)
    assert len(reader.space()) == 4096 + HEADER.size
    assert feed(reader, header(4096, 0) + bytes(4096)) == [(bytes(4096), b"")]
    with pytest.raises(WireError):
        feed(reader, header(4097, 0))
    with pytest.raises(WireError):
        feed(FrameReader(BEFORE_AUTH), header(0, 1))


def test_limits_can_change_between_two_frames_of_one_read() -> None:
    reader, stream = FrameReader(BEFORE_AUTH), header(1, 0) + b"a" + header(1, 3) + b"bccc"
    reader.space()[: len(stream)] = stream
    reader.received(len(stream))
    frames = reader.frames()
    assert next(frames) == (b"a", None)
    reader.limits = Limits()
    assert [(body, bytes(payload or b"")) for body, payload in frames] == [(b"b", b"ccc")]


def test_random_bytes_raise_only_wire_error() -> None:
    refused = 0
    for seed in range(2000):
        rng = random.Random(seed)
        stream = rng.randbytes(rng.randrange(2000))
        if seed % 2:  # valid headers, then random bytes
            stream = header(rng.randrange(300), rng.randrange(300)) + stream
        try:
            feed(FrameReader(SMALL), stream, rng)
        except WireError:
            refused += 1
    assert refused > 1500


def test_the_answer_of_an_http_server_is_named() -> None:
    with pytest.raises(WireError, match="an HTTP server answers"):
        lengths(b"HTTP/1.1 400 Bad Request\r\n", 0, BEFORE_AUTH)
