"""Measure the network between this machine and a run, with small probes that are limited in time and size.

`cli/checks.py` turns the measurements into verdicts.
"""

from __future__ import annotations

import asyncio
import functools
import os
import socket
import time
from statistics import median
from typing import Any

import msgspec

from plesio.errors import WireError
from plesio.training import protocol as m
from plesio.training.viewer import CONNECT_S, Target, connect
from plesio.wire import channel as wire

ROUND_TRIPS = 9
ANSWER_S = 10.0
FIRST_BYTES = 16 << 10
LONG_S = 0.25  # probes grow until one takes this many seconds
MEASURE_S = 2.0  # seconds to measure the speed in one direction
MEASURE_BYTES = 8 << 20  # largest total size of the probes in one direction


@functools.cache
def noise() -> memoryview:
    """Return the payload for answers to probes. It is random, so that a link cannot compress it and seem faster."""
    return memoryview(os.urandom(m.PROBE_BYTES))


class LargeProbeLost(TimeoutError):
    """Small probes were answered, but the first large one was not. `up`: whether it went to the run."""

    def __init__(self, up: bool) -> None:
        super().__init__(f"small messages pass, but one of {FIRST_BYTES >> 10} KiB did not arrive within {ANSWER_S:g} s")
        self.up = up


class Exchange(msgspec.Struct, frozen=True):
    """A probe and its answer. `sent_unix_s`: by this machine's clock; `elapsed_s`: the time until the whole answer came."""

    answer: m.Probed
    sent_unix_s: float
    elapsed_s: float
    up_bytes: int
    down_bytes: int


class LinkMeasurement(msgspec.Struct, frozen=True):
    """The speed of the link to a run. `clock_ahead_s`: how far the run's clock is ahead of ours, +- `clock_error_s`."""

    round_trip_s: float
    round_trip_max_s: float
    clock_ahead_s: float
    clock_error_s: float
    up_bytes_per_s: float
    down_bytes_per_s: float


class Prober:
    """Sends probes to a run, one at a time. Call `close` at the end."""

    def __init__(self) -> None:
        self._channel: wire.Channel | None = None
        self._answer: asyncio.Future[tuple[m.Probed, int]] | None = None
        self._number = 0
        self._lost = ""

    async def open(self, target: Target) -> None:
        """Connect to a run. Raises what `viewer.connect` raises."""
        self._channel = await connect(target, self._on_message, self._on_close)

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()

    async def ask(self, up_bytes: int = 0, down_bytes: int = 0) -> Exchange:
        """Send a probe and wait for the answer. Raises WireError if the connection ends, TimeoutError after ANSWER_S."""
        assert self._channel is not None
        if self._lost:
            raise WireError(self._lost)
        self._number += 1
        payload = os.urandom(up_bytes)
        self._answer = asyncio.get_running_loop().create_future()
        body = m.encode(m.Probe(self._number, down_bytes))
        sent_unix_s, began_s = time.time(), time.monotonic()
        async with asyncio.timeout(ANSWER_S):
            await self._channel.send_bulk(body, payload)
            answer, down_bytes = await self._answer
        return Exchange(answer, sent_unix_s, time.monotonic() - began_s, up_bytes, down_bytes)

    def _on_message(self, channel: wire.Channel, body: Any, payload: memoryview | None) -> None:
        message = m.decode("from", body)
        waits = self._answer
        if isinstance(message, m.Probed) and message.number == self._number and waits is not None and not waits.done():
            waits.set_result((message, len(payload or b"")))

    def _on_close(self, channel: wire.Channel, error: Exception | None) -> None:
        self._lost = f"the run closed the connection{f': {error}' if error else ''}"
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(WireError(self._lost))
            self._answer.exception()  # asyncio warns if nobody reads an exception, and `ask` may have timed out


async def resolve(host: str, port: int) -> list[str]:
    """Return the addresses of a host name. Raises OSError if the name is unknown, TimeoutError after CONNECT_S."""
    made = asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    found = await asyncio.wait_for(made, CONNECT_S)
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


async def reach(host: str, port: int) -> None:
    """Check that a port accepts connections. Raises OSError if it does not, TimeoutError after CONNECT_S."""
    _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), CONNECT_S)
    writer.close()


async def measure(prober: Prober) -> LinkMeasurement:
    """Measure the round trip, the clocks' difference, and the speed in both directions. Raises what `Prober.ask` raises."""
    trips = [await prober.ask() for _ in range(ROUND_TRIPS)]
    ahead_s, error_s = clock_ahead_s(trips)
    shortest_s = min(t.elapsed_s for t in trips)
    up = await _sized(prober, up=True)
    down = await _sized(prober, up=False)
    typical_s, longest_s = median(t.elapsed_s for t in trips), max(t.elapsed_s for t in trips)
    return LinkMeasurement(
        round_trip_s=typical_s, round_trip_max_s=longest_s, clock_ahead_s=ahead_s, clock_error_s=error_s,
        up_bytes_per_s=bytes_per_s(up, shortest_s), down_bytes_per_s=bytes_per_s(down, shortest_s),
    )  # fmt: skip


async def _sized(prober: Prober, up: bool) -> list[Exchange]:
    """Send probes in one direction, one after the other. Double their size until a probe takes LONG_S."""
    until_s, size, spent = time.monotonic() + MEASURE_S, FIRST_BYTES, 0
    done: list[Exchange] = []
    while not done or (time.monotonic() < until_s and spent + size <= MEASURE_BYTES):
        try:
            done.append(await prober.ask(up_bytes=size) if up else await prober.ask(down_bytes=size))
        except TimeoutError as error:
            if done:
                raise
            raise LargeProbeLost(up) from error
        spent += size
        if done[-1].elapsed_s < LONG_S:
            size = min(m.PROBE_BYTES, 2 * size)
    return done


def clock_ahead_s(exchanges: list[Exchange]) -> tuple[float, float]:
    """Return (seconds that the run's clock is ahead of ours, largest possible error), from the shortest round trip.

    The run read its clock at some time during the round trip, so the error is at most half the round-trip time (as in NTP).
    """
    best = min(exchanges, key=lambda x: x.elapsed_s)
    middle_s = best.sent_unix_s + best.elapsed_s / 2
    return best.answer.unix_s - middle_s, best.elapsed_s / 2


def bytes_per_s(exchanges: list[Exchange], round_trip_s: float) -> float:
    """Return the speed of the largest probes. Subtract `round_trip_s` from each time, but at most 90% of the time."""
    sizes = [x.up_bytes + x.down_bytes for x in exchanges]
    large = [x for x, size in zip(exchanges, sizes, strict=True) if size == max(sizes)]
    spent_s = sum(max(x.elapsed_s - round_trip_s, x.elapsed_s / 10) for x in large)
    return max(sizes) * len(large) / max(spent_s, 1e-9)
