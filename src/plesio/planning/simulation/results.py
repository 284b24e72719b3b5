"""Collects the statistics of a simulation. The result is available as numbers, as a picture and as a Perfetto trace."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from html import escape
from typing import Any, NamedTuple

import msgspec

from plesio.records import PushId
from plesio.sim.world import World
from plesio.training.core import facts as f
from plesio.training.reports import trace
from plesio.training.reports.charts import ticks
from plesio.training.reports.spans import Line

SHOWN = frozenset({"coordinator", "synchronizer", *(f"learner-{i}" for i in range(16))})
MAX_SPANS = 20_000
COLOURS = {"compute": "#3568d4", "send": "#d97706", "receive": "#0f9d76", "merge": "#7c5cd6", "down": "#d1435b"}
LANES = {"send": (14, 5), "receive": (20, 5)}  # (top, height) in a row of the picture; all others: (0, 13)


class TimedSpan(NamedTuple):
    process: str
    kind: str
    began_s: float
    seconds: float


class SimulationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `simulate`.

    `tokens_per_s`, `bytes_per_s` and `goodput` are measured from `start_s`, when the first round has closed.
    The other fields cover the whole simulation.
    `utilisation`: the share of the learners' time in the script. `goodput`: the work that the model keeps, as a share of
    what the learners would do without waits and faults. `staleness_mean`: how many versions a push has missed.
    `pushes`: for each codec, how many pushes it had, and their mean number of steps. `spans`: the timeline's first entries.
    """

    simulated_s: float
    start_s: float
    learners: int
    codec: str
    rounds: int
    tokens: int
    tokens_per_s: float
    utilisation: float
    goodput: float
    energy_j: float
    watts: float
    bytes_per_s: float
    up_bytes: int
    down_bytes: int
    staleness_mean: float
    staleness_max: int
    participants: float
    pushes: dict[str, tuple[int, float]]
    faults: int
    events: int
    spans: list[TimedSpan]

    def __repr__(self) -> str:
        return f"SimulationResult({self.numbers()})"

    def numbers(self) -> dict[str, Any]:
        return {name: value for name, value in msgspec.structs.asdict(self).items() if name != "spans"}

    def trace(self) -> bytes:
        """Return the timeline as a file for ui.perfetto.dev."""
        rows = ((x.process, [(x.kind, int(x.began_s * 1e6), int(x.seconds * 1e6), 0)]) for x in self.spans)
        return msgspec.json.encode(trace.build((Line(process, 0, 0.0, 0, spans) for process, spans in rows), [])[0])

    def picture(self) -> str:
        """Return the timeline as an SVG file: a row for the synchronizer, and for each of the first 16 learners."""
        names = sorted({x.process for x in self.spans}, key=lambda name: (name.startswith("learner"), len(name), name))
        until_s = self.spans[-1].began_s if len(self.spans) >= MAX_SPANS else self.simulated_s
        scale, bottom = 1000 / until_s, 34 + 32 * len(names)
        parts = [f'<text x="96" y="{44 + 32 * i}" text-anchor="end">{escape(name)}</text>' for i, name in enumerate(names)]
        for x in _joined((x for x in self.spans if x.began_s < until_s), 0.5 / scale):
            (top, height), width = LANES.get(x.kind, (0, 13)), scale * min(x.seconds, until_s - x.began_s)
            place = f'x="{104 + scale * x.began_s:.2f}" y="{32 + 32 * names.index(x.process) + top}"'
            parts.append(f'<rect {place} width="{max(0.2, width):.2f}" height="{height}" fill="{COLOURS[x.kind]}"/>')
        for at_s in ticks(0, until_s, 8):
            parts.append(f'<text x="{104 + scale * at_s:.0f}" y="{bottom + 10}" text-anchor="middle">{at_s:g} s</text>')
        for index, (kind, colour) in enumerate(COLOURS.items()):
            parts.append(f'<rect x="{104 + 100 * index}" y="6" width="11" height="11" fill="{colour}"/>')
            parts.append(f'<text x="{120 + 100 * index}" y="16">{kind}</text>')
        head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 1140 {bottom + 20}" font-family="sans-serif"'
        return f'{head} font-size="12"><rect width="100%" height="100%" fill="white"/>{"".join(parts)}</svg>\n'


def _joined(spans: Iterable[TimedSpan], gap_s: float) -> list[TimedSpan]:
    """Join steps between which the picture could show no gap."""
    found: list[TimedSpan] = []
    for span in sorted(spans, key=lambda x: (x.kind == "down", x)):
        last = found[-1] if found and found[-1][:2] == span[:2] == (span.process, "compute") else None
        if last is not None and span.began_s - last.began_s - last.seconds < min(gap_s, 0.1 * span.seconds):
            found[-1] = last._replace(seconds=span.began_s + span.seconds - last.began_s)
        else:
            found.append(span)
    return found


class Tally:
    """The counters of one simulation.

    `merged`: for each (learner, generation), the number of its newest push that a closed round contains.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.rounds = 0
        self.busy_s: dict[str, float] = defaultdict(float)
        self.moved_bytes = [0.0, 0.0]  # down, up
        self.merged: dict[tuple[str, int], int] = {}
        self._bases: dict[PushId, int] = {}  # of the pushes that wait for their round
        self._stale: Counter[int] = Counter()
        self._codecs: dict[str, list[int]] = defaultdict(lambda: [0, 0])  # codec -> [pushes, steps]
        self._faults = self._participants = 0
        self._spans: list[TimedSpan] = []

    def _span(self, process: str, kind: str, began_s: float, seconds: float) -> None:
        if process in SHOWN and len(self._spans) < MAX_SPANS:
            self._spans.append(TimedSpan(process, kind, began_s, seconds))

    def on_computed(self, learner: str, began_s: float, seconds: float, script_s: float) -> None:
        self.busy_s[learner] += script_s
        self._span(learner, "compute", began_s + seconds - script_s, script_s)

    def on_sent(self, learner: str, up: bool, size_bytes: int, began_s: float) -> None:
        self.moved_bytes[up] += size_bytes
        if began_s < self.world.now_s:
            self._span(learner, "send" if up else "receive", began_s, self.world.now_s - began_s)

    def on_merge(self, began_s: float, seconds: float, moved_bytes: float) -> None:
        self.moved_bytes = [own + moved_bytes / 2 for own in self.moved_bytes]
        self._span("synchronizer", "merge", began_s, seconds)

    def on_fault(self, process: str, seconds: float) -> None:
        self._faults += 1
        self._span(process, "down", self.world.now_s, min(seconds, 1e9))

    def on_fact(self, fact: Any) -> None:
        if isinstance(fact, f.ContributionAccepted):
            push = fact.contribution
            self._bases[push.id], counts = push.bases[0].number, self._codecs[push.codec]
            counts[0], counts[1] = counts[0] + 1, counts[1] + push.steps
        elif isinstance(fact, f.RoundClosed):
            self.rounds, self._participants = self.rounds + 1, self._participants + len({x[0] for x in fact.pushes})
            self._stale.update(fact.version.number - 1 - self._bases.pop(push) for push in fact.pushes)
            self.merged.update((push[:2], push[2]) for push in fact.pushes)
        elif isinstance(fact, f.MemberEnded):
            self.merged.pop((fact.name, fact.generation), None)
        elif isinstance(fact, f.RolledBack):
            self._bases.clear()

    def totals(self) -> dict[str, Any]:
        return {
            "down_bytes": int(self.moved_bytes[0]), "up_bytes": int(self.moved_bytes[1]),
            "staleness_mean": sum(x * count for x, count in self._stale.items()) / self._stale.total(),
            "staleness_max": max(self._stale), "participants": self._participants / self.rounds, "faults": self._faults,
            "pushes": {codec: (count, steps / count) for codec, (count, steps) in self._codecs.items()},
            "spans": self._spans,
        }  # fmt: skip
