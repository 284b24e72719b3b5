"""Chooses the settings that matter over a slow link: the codec, the local steps between pushes, and the number of
synchronous rounds at the start. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable

import msgspec

BITS = {"int8": 8.13, "int4": 4.13}  # codec -> bits per parameter; the most exact codec is first
USUAL_EVERY = 32  # if a codec needs more local steps than this between two pushes, choose a less exact one
LEAST_EVERY = 8
START_ROUNDS = 60


class LinkSettings(msgspec.Struct, frozen=True):
    """Settings for a link. `exchange_s`: how long it takes to send a push, and then a version, with this codec.

    `start_s`: how long START_ROUNDS synchronous rounds would take at least, because each waits for network transfers.
    """

    codec: str
    every: int
    start_rounds: int
    exchange_s: float
    start_s: float


def choose(
    parameters: int, step_s: float, up_bytes_per_s: float, down_bytes_per_s: float, round_trip_s: float
) -> LinkSettings:
    """Choose the settings for a model with this many parameters, whose steps compute for `step_s`.

    An exchange takes at most half of the time between two pushes. So it does not delay the learner, and the version is not
    much older than the learner's model. Synchronous rounds at the start are worth it only if the link hardly delays them.
    """
    found = []
    for codec, bits in BITS.items():
        size_bytes = parameters * bits / 8
        exchange_s = round_trip_s + size_bytes / up_bytes_per_s + size_bytes / down_bytes_per_s
        every = max(LEAST_EVERY, 8 * math.ceil(2 * exchange_s / step_s / 8))
        start_rounds = START_ROUNDS if exchange_s <= step_s else 0
        found.append(LinkSettings(codec, every, start_rounds, exchange_s, START_ROUNDS * exchange_s))
    return next((settings for settings in found if settings.every <= USUAL_EVERY), found[-1])


def next_codec(codec: str, exchange_steps: int) -> str:
    """Return the codec for a learner's next pushes. `exchange_steps`: how many steps an exchange took with `codec`.

    An exchange takes twice as long with the more exact codec. The limits for changing the codec leave a margin,
    so that the learner does not switch back and forth.
    """
    exact, small = BITS
    if exchange_steps > USUAL_EVERY / 2:
        return small
    return exact if exchange_steps <= USUAL_EVERY / 6 else codec


def codec_of_version(pushed: Iterable[str]) -> str:
    """Return the coarsest of the pushes' codecs, so that the version suits the slowest link; '' if none is in BITS."""
    return min((codec for codec in pushed if codec in BITS), key=BITS.__getitem__, default="")
