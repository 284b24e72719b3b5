"""Divides the evaluation of held-out data among the learners. Pure. A restarted coordinator forgets all evaluations.

The learners' scripts reach an evaluation at about the same time. Each learner asks for a part, measures it, and asks for
the next one. When all parts have been assigned, the learner gets a part that another learner has not finished yet.
So no learner waits for a slow or dead learner.
"""

from __future__ import annotations

import msgspec

from plesio.training.core import effects as e
from plesio.training.core import stimuli as s

KEPT = 64  # how many evaluations the coordinator remembers, for learners that come back or are late
RATES, KEPT_RATES = "rates ", 8  # the names of what learners share in each epoch begin like this; so many are enough
NEWEST = "newest "  # a shared value whose name begins like this replaces the earlier one
MAX_PARTS = 4096


class Evaluation(msgspec.Struct):
    """One evaluation, divided into parts.

    `results`: part number -> (weight, sums); see AskPart.
    `dealt`: a counter with which `next_part` cycles through the parts.
    """

    parts: int
    results: dict[int, tuple[float, tuple[float, ...]]] = {}
    dealt: int = 0

    def next_part(self) -> int:
        """Choose a part without a result; one must exist. Each part is assigned once before any is assigned again."""
        while True:
            part = self.dealt % self.parts
            self.dealt += 1
            if part not in self.results:
                return part


class PartAnswers:
    """Keeps the last answer to this learner, and the latest values of each evaluation whose name has the prefix `NEWEST`."""

    def __init__(self) -> None:
        self.last: e.EvaluatePart | None = None
        self.newest: dict[str, tuple[float, ...]] = {}

    def add(self, message: e.EvaluatePart) -> None:
        self.last = message
        if message.evaluation.startswith(NEWEST):
            self.newest[message.evaluation] = message.sums


def answer(evaluations: dict[str, Evaluation], asked: s.AskPart) -> e.EvaluatePart:
    """Record the part that a learner has measured, and answer with its next part or with the result."""
    if asked.done is not None and asked.evaluation.startswith(NEWEST):
        evaluations.pop(asked.evaluation, None)
    found = evaluations.get(asked.evaluation)
    if found is None and asked.parts == 1 and asked.done is None:  # a mere question must not displace results
        return e.EvaluatePart(asked.name, asked.generation, asked.evaluation, 0)
    if found is None:
        if len(evaluations) >= KEPT:  # each epoch shares its rates, which must not displace older results
            rates = [name for name in evaluations if name.startswith(RATES)]
            del evaluations[rates[0] if len(rates) >= KEPT_RATES else next(iter(evaluations))]
        found = evaluations[asked.evaluation] = Evaluation(min(max(1, asked.parts), MAX_PARTS))
    if asked.done is not None and 0 <= asked.done < found.parts:
        found.results.setdefault(asked.done, (asked.weight, asked.sums))
    if len(found.results) < found.parts:
        return e.EvaluatePart(asked.name, asked.generation, asked.evaluation, found.next_part())
    weight = sum(weight for weight, _ in found.results.values())
    sums = tuple(map(sum, zip(*(sums for _, sums in found.results.values() if sums), strict=False)))
    return e.EvaluatePart(asked.name, asked.generation, asked.evaluation, None, weight, sums)
