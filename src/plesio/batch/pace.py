"""Measures the rate of a map, and estimates the time that is left."""

from __future__ import annotations


class Pace:
    """The rate since the first results, because the wait for these includes the setup of workers.

    Workers that begin together also finish their first batches together. So that rate is only used after it was measured
    for as long as the first results took. `records`: how many records were complete at `began_s`.
    """

    def __init__(self, began_s: float, records: int) -> None:
        self.began_s = began_s
        self.records = records
        self._first: tuple[float, int] | None = None  # the time of the first results, and the complete records then

    def measure(self, now_s: float, records: int, total: float | None) -> tuple[float, float | None]:
        """Return (records per second, seconds until `total` records are complete). The latter is None while unknown."""
        if records == self.records:
            return 0.0, None
        first_s, first = self._first = self._first or (now_s, records)
        if records == first or now_s - first_s < first_s - self.began_s:
            return (records - self.records) / (now_s - self.began_s), None
        rate = (records - first) / (now_s - first_s)
        return rate, None if total is None else (total - records) / rate
