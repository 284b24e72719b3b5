"""The parts that views are made of. Every text is escaped, unless it is `Html`, because names and errors are untrusted."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from html import escape
from urllib.parse import urlencode

from plesio.training.reports.charts import short

CHART_WIDTH = 560
# A state has a sign and a word, so that it can be read without colour. The keys are CSS classes.
TONES = {
    "active": ("▶", "running training leased evaluating serving busy"),
    "good": ("✓", "finished done joined"),
    "bad": ("✕", "dead gone hangs stalls unreadable unavailable disconnected"),
    "odd": ("!", "silent pauses paused degraded differs"),
}


class Html(str):
    """Text that is HTML already."""


def tag(element: str, /, *children: object, **attributes: object) -> Html:
    """Return an element. In the name of an attribute, '_' stands for '-', and is dropped at the end. False omits it."""
    written = "".join(
        f' {name.rstrip("_").replace("_", "-")}="{escape("" if value is True else str(value))}"'
        for name, value in attributes.items()
        if value is not False
    )
    return Html(f"<{element}{written}>" + ("" if element == "input" else f"{join(children)}</{element}>"))


def join(parts: Iterable[object]) -> Html:
    return Html("".join(part if isinstance(part, Html) else escape(str(part)) for part in parts))


def address(view: str, **arguments: object) -> str:
    """Return the address of a view within the page."""
    return "#" + urlencode({"view": view, **arguments}, doseq=True)


def link(text: object, view: str, /, **arguments: object) -> Html:
    return tag("a", text, href=address(view, **arguments))


def heading(title: str, *beside: object, below: object = "") -> Html:
    return tag("div", tag("div", tag("h1", title, tabindex=-1), *beside), below and note(below), class_="heading")


def card(title: str, *parts: object, wide: bool = False, beside: object = "") -> Html:
    head = tag("div", tag("h2", title), beside, class_="card-head")
    return tag("section", head, *parts, class_="card wide" if wide else "card", data_key=title)


def grid(*cards: object) -> Html:
    return tag("div", *cards, class_="cards", data_key="cards")


def note(*parts: object) -> Html:
    return tag("p", *parts, class_="note")


def code(text: str) -> Html:
    return tag("code", text)


def warning(*parts: object) -> Html:
    return tag("p", *parts, class_="warning")


def badge(state: str) -> Html:
    tone, sign = next(((tone, x[0]) for tone, x in TONES.items() if state in x[1].split()), ("calm", "○"))
    return tag("span", tag("i", sign, aria_hidden="true"), state, class_=f"badge {tone}")


def tiles(*facts: tuple[str, object, object]) -> Html:
    """Return a row of important numbers. `facts`: (meaning, number, remark)."""
    boxes = (tag("div", tag("dt", what), tag("dd", value, tag("small", remark))) for what, value, remark in facts)
    return tag("dl", *boxes, class_="tiles", data_key="tiles")


def table(label: str, heads: Sequence[str], rows: Iterable[Sequence[object]], empty: str = "") -> Html:
    """Return a table, or the text `empty` if it has no rows. A head that begins with '>' is that of a column of numbers.

    A phone hides a column whose head ends with '?'.
    """
    classes = [" ".join(["number"] * (head[0] == ">") + ["minor"] * (head[-1] == "?")) or False for head in heads]
    body = [
        tag("tr", *(tag("td", cell, class_=kind) for cell, kind in zip(row, classes, strict=True)), data_key=row[0])
        for row in rows
    ]
    if not body:
        return tag("p", empty, class_="none")
    head = tag("tr", *(tag("th", x.strip(">?"), class_=kind, scope="col") for x, kind in zip(heads, classes, strict=True)))
    whole = tag("table", tag("thead", head), tag("tbody", *body))
    return tag("div", whole, class_="scrolls", role="region", aria_label=label, tabindex=0)


def number(value: float | None, form: str = ".4g") -> str:
    return format(value, form) if value is not None and math.isfinite(value) else "–"


def amount(value: float, unit: str) -> str:
    """Return for example '1.2 MB' for the unit 'B'."""
    return f"{short(value)}{'' if abs(value) >= 1000 else ' '}{unit}"
