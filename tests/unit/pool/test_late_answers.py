"""How long a call waits after its timeout."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from plesio.core.late_answers import LATE_S, LateAnswers


@given(timeout=st.floats(1e-6, 100), late_s=st.floats(0.001, LATE_S))
def test_the_second_call_outlasts_a_delay_that_has_not_changed(timeout: float, late_s: float) -> None:
    answers = LateAnswers()
    answers.expire(1, "jobs", timeout, 0.0)
    answers.add_answer(1, late_s)
    assert answers.expire(2, "other", 1.0, 50.0) == 0
    assert late_s <= answers.expire(3, "jobs", timeout, 50.0) <= LATE_S
    assert answers.expire(4, "jobs", 1.0, 100.0) == 0, "a pool that has stopped answering delays only one call"


def test_a_loop_of_cancelled_calls_gets_a_warning_but_a_shutdown_does_not() -> None:
    answers = LateAnswers()
    for number in range(16):
        answers.cancel(number, "shutdown", number, 20.0)
        answers.cancel(16 + number, "loop", number, number + 1)
    assert {answers.add_answer(number, 21.0) for number in range(32)} == {"", "loop"}
