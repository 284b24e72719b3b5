"""The lines of events.jsonl: one JSON object for each fact, in the journal's order.

The file of a long run begins with a line of the type Thinned, which stands for removed older lines (see eventlog.py).
A version is written as [lineage, number], a span of units as [epoch, start, stop], any other record as an object.
"""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, get_args

import msgspec

from plesio.core.shared_facts import Fact
from plesio.errors import PlesioError
from plesio.records import Contribution, Dataset
from plesio.training.core.facts import AnyFact

Event = dict[str, Any]


_FACTS: dict[str, type[Fact]] = {kind.__name__: kind for kind in get_args(AnyFact)}
TAIL_BYTES = 1 << 20
_SEQ = re.compile(rb'\{"seq":(\d+),')
LARGEST = 1e100  # a larger number, such as the loss of a diverged learner, would overflow in the report's sums
_HUGE = re.compile(rb"\de\+?\d{3}\b")
_PLAIN = msgspec.json.Decoder(Event)
_LIMITED = msgspec.json.Decoder(Event, float_hook=lambda text: max(-LARGEST, min(float(text), LARGEST)))  # slower


def event_line(seq: int, unix_s: float, fact: Fact) -> str:
    """Return a fact as a line, without the newline. `seq`: the number of the journal entry that contains the fact."""
    return msgspec.json.encode({"seq": seq, "unix_s": unix_s, **event_of(fact)}).decode()


def event_of(fact: Fact) -> Event:
    """Return a fact's type and fields, by name."""
    return {"type": type(fact).__name__} | {name: _plain(x) for name, x in msgspec.structs.asdict(fact).items()}


def _plain(value: Any) -> Any:
    if isinstance(value, (Contribution, Dataset)):
        fields = {name: _plain(inner) for name, inner in msgspec.structs.asdict(value).items()}
        # JSON has null for NaN and infinity, but null also means that the script has reported no loss.
        return fields if math.isfinite(fields.get("loss") or 0.0) else fields | {"loss_not_finite": True}
    return msgspec.to_builtins(value)


def pack(state: msgspec.Struct) -> str:
    """Encode a record as text, to store it in a line of events.jsonl."""
    return base64.b85encode(msgspec.msgpack.encode(state)).decode()


def unpack[S: msgspec.Struct](text: str, kind: type[S]) -> S:
    """Decode the text that `pack` returned. Raises PlesioError if it is damaged or from another version of plesio."""
    try:
        return msgspec.msgpack.decode(base64.b85decode(text), type=kind)
    except ValueError as error:  # msgspec's errors are ValueErrors, too
        raise PlesioError(
            f"events.jsonl is damaged or from another version of plesio ({error}); try the version that wrote it"
        ) from error


def fact_of(event: Event) -> Fact | None:
    """Return the fact that a line contains; None if it contains no fact. Raises PlesioError if the line is damaged."""
    kind = _FACTS.get(event.get("type", ""))
    if kind is None:
        return None
    values = dict(event)
    if "contribution" in values:
        values["contribution"] = _row(Contribution, values["contribution"])
    if "dataset" in values:
        values["dataset"] = _row(Dataset, values["dataset"])
    if "loss" in values and values["loss"] is None:
        values["loss"] = math.nan
    try:
        fact: Fact = msgspec.convert([kind.__name__, *_row(kind, values)], kind)
    except msgspec.ValidationError as error:
        raise PlesioError(
            f"event {event.get('seq')} is not a valid {kind.__name__}: events.jsonl is damaged or from another version of "
            f"plesio ({error})"
        ) from error
    return fact


def _row(kind: type[msgspec.Struct], values: Event) -> list[Any]:
    """Return the values in the order of the record's fields. An older line may lack the record's last fields."""
    return [values[name] for name in kind.__struct_fields__ if name in values]


def last_seq(path: Path) -> int:
    """Return the number of the newest journal entry that the file contains completely; 0 if there is none.

    If a crash left a half-written last line, remove all lines of its journal entry, so that the entry can be appended again.
    """
    if not path.exists():
        return 0
    size_bytes = path.stat().st_size
    return _repair_end(path, max(0, size_bytes - TAIL_BYTES)) or _repair_end(path, 0)


def _repair_end(path: Path, start: int) -> int:
    """Remove a half-written last entry. Return the newest entry's number; 0 if none begins after byte `start`."""
    with path.open("rb") as file:
        file.seek(start)
        skipped = len(file.readline()) if start else 0
        whole = file.read().splitlines(keepends=True)
    if whole and not whole[-1].endswith(b"\n"):
        torn = whole.pop()
        match = _SEQ.match(torn)
        seq = int(match[1]) if match else _newest_seq(whole)
        while whole and not torn.startswith(b'{"type"') and _newest_seq(whole[-1:]) == seq:
            whole.pop()
        if not whole and start:
            return 0  # the half-written entry may begin before `start`, so the caller must read the whole file
        with path.open("r+b") as file:
            file.truncate(start + skipped + sum(map(len, whole)))
    return _newest_seq(whole)


def _newest_seq(rows: list[bytes]) -> int:
    return next((int(match[1]) for row in reversed(rows) if (match := _SEQ.match(row))), 0)


def read_events(run_dir: Path) -> list[Event]:
    """Return all events of a run; [] if the run has no events.jsonl. Ignores a half-written last line."""
    rows = _rows(run_dir / "events.jsonl")
    events: list[Event] = []
    for number, row in enumerate(rows, 1):
        event = parse(row)
        if event is not None:
            events.append(event)
        elif number < len(rows):
            raise PlesioError(f"line {number} of {run_dir / 'events.jsonl'} is damaged; restore the file from a copy")
    return events


def is_finished(run_dir: Path) -> bool:
    """Return whether the run is finished, and not only stopped."""
    return any(event["type"] == "RunFinished" for event in read_events(run_dir))


def read_metrics(run_dir: Path) -> list[Event]:
    """Return all samples of metrics.jsonl. Ignores damaged lines, which a crash may leave."""
    return parse_all(_rows(run_dir / "metrics.jsonl"))


def parse(row: bytes) -> Event | None:
    """Return the JSON object in a line; None if the line is damaged. No intact line is an empty object."""
    try:
        event = (_LIMITED if _HUGE.search(row) else _PLAIN).decode(row)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    if event.get("type") == "ContributionVoided":
        event.setdefault("push_seq", event.get("seq"))  # an older plesio wrote the push's number as `seq`
    return event or None


def parse_all(rows: Iterable[bytes]) -> list[Event]:
    """Return the JSON objects in the lines. Ignores damaged lines."""
    return [event for row in rows if (event := parse(row)) is not None]


def _rows(path: Path) -> list[bytes]:
    return path.read_bytes().splitlines() if path.exists() else []


def count(spans: Iterable[list[int]]) -> int:
    """Return the number of units in a list of spans [epoch, start, stop]."""
    return sum(stop - start for _, start, stop in spans)
