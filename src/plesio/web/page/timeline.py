"""Who computes, waits and sends when: adds up the spans of a run in short intervals, and draws them."""

from __future__ import annotations

from collections import defaultdict

from plesio.training.reports.charts import short, ticks
from plesio.web.page.markup import Html, join, tag

BINS = 240
RECENT_S = 60.0
# name of a span -> its layer in the drawing; encoding and decoding run beside the main thread, and are left out
LAYERS = dict.fromkeys(("compute", "evaluate", "apply", "merge"), "computes") | {"wait": "waits", "send": "sends"}


class SpanBins:
    """How long each process computes, waits and sends in each interval. With `whole`, the intervals cover the whole run."""

    def __init__(self, whole: bool) -> None:
        self.whole = whole
        self.bin_s = RECENT_S / BINS
        self.last = 0  # the number of the newest interval; the run began with number 0
        self.spent_s: defaultdict[tuple[str, str], defaultdict[int, float]] = defaultdict(lambda: defaultdict(float))

    @property
    def first(self) -> int:
        return max(0, self.last + 1 - BINS)

    def add(self, process: str, layer: str, begin_s: float, end_s: float) -> None:
        """Add a span. Its times count from the start of the run."""
        while self.whole and end_s >= BINS * self.bin_s:
            self._widen()
        end = int(end_s / self.bin_s)
        self.last = max(self.last, end)
        bins = self.spent_s[process, layer]
        for at in range(max(self.first, int(begin_s / self.bin_s)), end + 1):
            bins[at] += min(end_s, (at + 1) * self.bin_s) - max(begin_s, at * self.bin_s)
        if len(bins) > 2 * BINS:
            self.spent_s[process, layer] = defaultdict(float, {at: x for at, x in bins.items() if at >= self.first})

    def _widen(self) -> None:
        self.bin_s, self.last = 2 * self.bin_s, self.last // 2
        for key, bins in self.spent_s.items():
            self.spent_s[key] = defaultdict(float)
            for at, spent_s in bins.items():
                self.spent_s[key][at // 2] += spent_s

    def shares(self, process: str, layer: str) -> list[float]:
        """Return for each interval which share of it the process spent in this layer."""
        bins = self.spent_s[process, layer]
        return [min(1.0, bins.get(at, 0.0) / self.bin_s) for at in range(self.first, self.last + 1)]


def draw(bins: SpanBins, processes: list[str], faults: list[tuple[str, float]]) -> Html:
    """Return a row for each process, an axis and a legend. `faults`: (process, seconds since the start of the run)."""
    begin_s, end_s = bins.first * bins.bin_s, (bins.last + 1) * bins.bin_s

    def place(at_s: float) -> str:
        return f"{100 * (at_s - begin_s) / (end_s - begin_s):.2f}%"

    rows = [
        _row(bins, process, [place(at_s) for name, at_s in faults if name == process and begin_s <= at_s <= end_s])
        for process in processes
    ]
    labels = (tag("text", f"{short(at)} s", x=place(at), y=14, text_anchor="middle") for at in ticks(begin_s, end_s))
    axis = tag("div", tag("span"), tag("svg", *labels, class_="axis", aria_hidden="true"), class_="lane")
    keys = (tag("span", tag("i", class_=f"key {layer}"), layer) for layer in ("computes", "waits", "sends"))
    return join([tag("div", *rows, axis, class_="timeline"), tag("p", *keys, tag("span", "✕ fault"), class_="legend")])


def _row(bins: SpanBins, process: str, faults: list[str]) -> Html:
    computes, waits, sends = (bins.shares(process, layer) for layer in ("computes", "waits", "sends"))
    stacked = [min(1.0, a + b) for a, b in zip(computes, waits, strict=True)]
    visible = [share and max(0.2, share) for share in sends]
    layers = [_area("waits", stacked), _area("computes", computes), _area("sends", visible)]
    marks = tag("svg", *(tag("text", "✕", x=x, y=20, text_anchor="middle") for x in faults), class_="faults")
    computed, waited, sent = (f"{sum(shares) / len(shares):.0%}" for shares in (computes, waits, sends))
    words = f"{process} computes {computed}, waits {waited} and sends {sent} of the time"
    track = tag("div", *layers, marks, class_="track", role="img", aria_label=words, title=words)
    return tag("div", tag("span", process), track, class_="lane")


def _area(layer: str, shares: list[float]) -> Html:
    """Return a drawing with a column for each share."""
    heights = [round(20 * (1 - share)) for share in shares]
    steps = "".join(f"H{at}V{y}" for at, y in enumerate(heights) if not at or y != heights[at - 1])
    shape = tag("path", d=f"M0 20{steps}H{len(heights)}V20z")
    return tag("svg", shape, class_=layer, viewBox=f"0 0 {len(heights)} 20", preserveAspectRatio="none")
