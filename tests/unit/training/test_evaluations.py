"""The learners divide an evaluation, and nobody waits for a learner that is slow or dead."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from plesio.training.core.evaluations import KEPT, Evaluation, answer
from plesio.training.core.stimuli import AskPart


@given(parts=st.integers(1, 12), order=st.lists(st.tuples(st.integers(0, 3), st.booleans()), max_size=60))
def test_each_part_counts_once_whoever_measures_it_and_whoever_dies(parts: int, order: list[tuple[int, bool]]) -> None:
    evaluations: dict[str, Evaluation] = {}
    working: dict[int, int] = {}  # by learner: its part
    for learner, dies in [*order, *[(9, False)] * (2 * parts + 1)]:
        done = working.pop(learner, None)
        if dies:
            continue
        sums = () if done is None else (float(done), 1.0)
        found = answer(evaluations, AskPart(f"learner-{learner}", 1, "1", parts, done, 2.0 if sums else 0.0, sums))
        if found.part is not None:
            working[learner] = found.part
    assert (found.part, found.weight, found.sums) == (None, 2.0 * parts, (parts * (parts - 1) / 2, float(parts)))


def test_old_evaluations_are_forgotten() -> None:
    evaluations: dict[str, Evaluation] = {}
    for number in range(2 * KEPT):
        answer(evaluations, AskPart("learner-0", 1, str(number), 3))
    assert list(evaluations) == [str(number) for number in range(KEPT, 2 * KEPT)]


def test_the_rates_of_many_epochs_displace_no_other_result() -> None:
    evaluations: dict[str, Evaluation] = {}
    for name in ("first inputs", *(f"rates {epoch}" for epoch in range(2 * KEPT))):
        answer(evaluations, AskPart("a", 1, name, 1, 0, 1.0, (0.1,)))
    assert {"first inputs", f"rates {2 * KEPT - 1}"} <= evaluations.keys() and len(evaluations) == KEPT


def test_only_a_newest_value_replaces_the_earlier_one() -> None:
    evaluations: dict[str, Evaluation] = {}
    for name, kept in (("rates", 1.0), ("newest rates", 2.0)):
        for value in (1.0, 2.0):
            answer(evaluations, AskPart("learner-0", 1, name, 1, 0, 1.0, (value,)))
        assert answer(evaluations, AskPart("learner-1", 1, name, 1)).sums == (kept,)
