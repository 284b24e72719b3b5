"""Tells a slow transfer from one that has ended or is stuck."""

from __future__ import annotations

DATA_BYTES = 16 << 10  # a transfer counts as progressing each time it has moved this many further bytes


class ByteCounters:
    """Remembers when any of several counters of bytes has last grown by more than DATA_BYTES."""

    def __init__(self, quiet_s: float, moved_s: float) -> None:
        self._marks: dict[str, int] = {}
        self._quiet_s, self._moved_s = quiet_s, moved_s

    def are_moving(self, counters: dict[str, int], now_s: float) -> bool:
        """Return whether data have moved in the last `quiet_s` seconds. `counters`: the bytes so far, by name."""
        for name, count in counters.items():
            self._marks[name] = min(count, self._marks.get(name, count))  # a new connection counts from 0
            if count > self._marks[name] + DATA_BYTES:
                self._marks[name], self._moved_s = count, now_s
        return bool(counters) and now_s < self._moved_s + self._quiet_s
