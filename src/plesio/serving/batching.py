"""Chooses the records for a model's next batch. Pure. A batch never waits for further records."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

AGE_S = 0.05  # a record that has waited this long goes into the next batch, unless others have a higher priority
PADDING, PADDING_TOKENS = 0.15, 32  # a batch may have this share of padding, plus this many tokens of padding


class WaitingRecord(NamedTuple):
    """One record of a request. `tokens`: its length. `position`: its position in the request."""

    tokens: int
    id: int
    position: int
    priority: int
    since_s: float
    value: Any


def next_batch(waiting: Sequence[WaitingRecord], now_s: float, budget: int, most: int) -> list[WaitingRecord]:
    """Return records of the highest priority and of similar length: the fullest such batch, or that of an old record.

    `waiting`: not empty; oldest first. `budget`: the most tokens in a batch, padding included; a longer record runs alone.
    `most`: the most records in a batch.
    """
    priority = max(record.priority for record in waiting)
    urgent = [record for record in waiting if record.priority == priority]
    batches = _batches(sorted(urgent), budget, most)
    if now_s - urgent[0].since_s >= AGE_S:
        return next(batch for batch in batches if any(record is urgent[0] for record in batch))
    return max(batches, key=len)


def _batches(by_length: list[WaitingRecord], budget: int, most: int) -> Iterator[list[WaitingRecord]]:
    batch: list[WaitingRecord] = []
    useful = 0
    for record in by_length:
        useful += record.tokens
        padded = (len(batch) + 1) * record.tokens
        if batch and (len(batch) >= most or padded > budget or padded - useful > PADDING * useful + PADDING_TOKENS):
            yield batch
            batch, useful = [], record.tokens
        batch.append(record)
    yield batch
