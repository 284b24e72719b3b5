"""How long a call waits after its timeout."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plesio.core.late_answers import LATE_S, LateAnswers
from plesio.pool.client import lock_calls
from plesio.pool.protocol import Query, QueryReply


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


def test_a_holder_is_not_blamed_for_the_time_in_which_the_pool_did_not_answer(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    clock, sent = SimpleNamespace(monotonic=lambda: 0.0), list[Any]()
    monkeypatch.setattr(lock_calls, "time", clock)
    link: Any = SimpleNamespace(send=sent.append, refuse_in_callback=None)
    calls = lock_calls.LockRequests(link)
    calls.begin_session("session")
    calls._begin(lambda requests: requests.acquire("lock", "L", "me", False, 1, True))

    def printed(asked_s: float, answered_s: float) -> str:
        sent.clear()
        calls.renew(asked_s)
        (query,) = (x for x in sent if isinstance(x, Query))
        clock.monotonic = lambda: answered_s
        calls.receive(QueryReply(query.number, b'"held by another process"'))
        return capsys.readouterr().err

    assert printed(11.0, 40.0) == ""
    assert "held by another process" in printed(51.0, 51.1)
