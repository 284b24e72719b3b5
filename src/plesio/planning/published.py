"""The bandwidth that a method needs to keep its accelerators busy, as in the paper on Streaming DiLoCo (arXiv 2501.18512).

A forward pass takes a third of a step, and a backward pass two thirds. A layer's transfer joins one first-in, first-out link
when the layer's backward pass ends. The layer's next forward pass waits for it; with overlap, only the one after that does.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from plesio.errors import UserError

METHODS = ("data_parallel", "diloco", "streaming", "streaming_overlap", "streaming_overlap_int4")
GRID = tuple(1e8 * 1e4 ** (index / 49) for index in range(50))  # the paper's 50 speeds, from 0.1 to 1000 Gbit/s
PAYLOAD_FACTOR = 0.84  # the result of `fit_payload_factor`
BITS, FACTORS = 16, tuple(percent / 100 for percent in range(50, 151))
UTILISATIONS = (0.5, 0.8, 0.9, 0.95, 0.99)
MODEL: dict[str, Any] = {"params": 1e9, "layers": 24, "step_s": 0.1, "every": 100}
TABLE_GBITS = {  # published for MODEL
    "data_parallel": (86.8, 152.6, 184.2, 222.3, 569.0),
    "diloco": (1.4, 6.2, 13.3, 23.3, 86.8),
    "streaming": (1.4, 5.2, 9.1, 16.0, 28.1),
    "streaming_overlap": (1.4, 4.3, 6.2, 9.1, 11.0),
    "streaming_overlap_int4": (0.4, 0.9, 1.7, 2.0, 3.0),
}


def utilisation_at(
    bits_per_s: float, method: str, *, params: float, layers: int, step_s: float, every: int, fragment_layers: int = 3,
    payload_factor: float | None = None,
) -> float:  # fmt: skip
    """Return the share of time in which the accelerators compute, with a link of this speed; see `bandwidth_for`."""
    if method not in METHODS:
        raise UserError(f"method {method!r} is unknown; choose one of {', '.join(METHODS)}")
    factor = PAYLOAD_FACTOR if payload_factor is None else payload_factor
    given = {"params": params, "layers": layers, "step_s": step_s, "every": every, "fragment_layers": fragment_layers}
    for name, value in (given | {"payload_factor": factor, "bits_per_s": bits_per_s}).items():
        if not value > 0:
            raise UserError(f"{name}={value} must be above 0")
    layer_s = factor * BITS * params / layers / bits_per_s / (4 if method.endswith("int4") else 1)
    every = 1 if method == "data_parallel" else every
    fragments = math.ceil(layers / fragment_layers) if method.startswith("streaming") else 1
    sent: dict[int, list[int]] = {}  # step of the period -> the layers that are sent in it; fragments are strided
    for layer in reversed(range(layers)):
        sent.setdefault(layer % fragments * every // fragments, []).append(layer)
    return every * step_s / _period_s(sent, every, layers, step_s, layer_s, "overlap" in method)


def _period_s(sent: dict[int, list[int]], every: int, layers: int, step_s: float, layer_s: float, overlap: bool) -> float:
    """Return the seconds that a period of `every` steps takes. Skip the first four periods, so the link's queue settles."""
    forward_s, now_s, free_s, began_s = step_s / 3 / layers, 0.0, 0.0, 0.0
    due: dict[int, list[tuple[int, float]]] = {}  # step -> (layer, when its transfer ends)
    for step in range(6 * every):
        began_s = now_s if step == 4 * every else began_s
        now_s = max([now_s, *(at_s - layer * forward_s for layer, at_s in due.pop(step, ()))])
        for layer in sent.get(step % every, ()):
            free_s = max(free_s, now_s + step_s - 2 * layer * forward_s) + layer_s
            due.setdefault(step + 1 + overlap, []).append((layer, free_s))
        now_s += step_s
    return (now_s - began_s) / 2


def bandwidth_for(
    utilisation: float, method: str, *, params: float, layers: int, step_s: float, every: int, fragment_layers: int = 3,
    payload_factor: float | None = None,
) -> float:  # fmt: skip
    """Return the lowest link speed, in bit/s, that reaches `utilisation`. Tries the speeds of the Streaming DiLoCo paper.

    `utilisation`: above 0 and below 1. `method`: one of METHODS. `every`: the steps between two exchanges of a layer.
    `payload_factor`: the bytes on the link, as a share of 16 bits for each parameter; by default PAYLOAD_FACTOR.
    Each speed is 21 % above the last, also beyond 1000 Gbit/s. Raises UserError for arguments that are out of range.
    """
    if not 0 < utilisation < 1:
        raise UserError(f"utilisation={utilisation} must be above 0 and below 1; write 0.95 for 95 %")
    index, ratio = 0, GRID[1] / GRID[0]
    while utilisation > utilisation_at(
        GRID[0] * ratio**index, method, params=params, layers=layers, step_s=step_s, every=every,
        fragment_layers=fragment_layers, payload_factor=payload_factor,
    ):  # fmt: skip
        index += 1
    return float(GRID[0] * ratio**index)


def steps_off(method: str, payload_factor: float | None = None) -> list[int]:
    """Return by how many steps of the grid each cell of a row is above the published one."""
    found = [bandwidth_for(share, method, **MODEL, payload_factor=payload_factor) for share in UTILISATIONS]
    return [_steps_between(own / 1e9, published) for own, published in zip(found, TABLE_GBITS[method], strict=True)]


def _steps_between(own: float, published: float) -> int:
    """The table has one decimal, so a small figure can stand for two points of the grid."""
    return 0 if round(own, 1) == published else round(math.log(own / published) / math.log(GRID[1] / GRID[0]))


def fit_payload_factor(candidates: Sequence[float] = FACTORS) -> float:
    """Return the middle one of the factors that reproduce the row of DiLoCo best. No other row has a part in the fit."""
    errors = {factor: sum(map(abs, steps_off("diloco", factor))) for factor in candidates}
    best = [factor for factor, error in errors.items() if error == min(errors.values())]
    return best[len(best) // 2]
