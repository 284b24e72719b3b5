"""Cron schedules when summer time begins and ends."""

import itertools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from datetime import UTC, datetime

import pytest

from plesio.pool.client.periodic import PeriodicTask, timetable

AUTUMN, SPRING = (datetime(2026, month, day, 1, tzinfo=UTC).timestamp() for month, day in ((10, 25), (3, 29)))


@pytest.fixture(autouse=True)
def central_european_time() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("cron", "change_s", "minutes"),
    [
        ("*/30 * * * *", AUTUMN, [-60, -30, 0, 30, 60, 90]),
        ("*/30 * * * *", SPRING, [-60, -30, 0, 30, 60, 90]),
        ("10 * * * *", AUTUMN, [-50, 10, 70]),
        ("30 2 * * *", AUTUMN, [-30, 24 * 60 + 30]),
        ("30 2 * * *", SPRING, [30, 23 * 60 + 30]),
    ],
)
def test_no_start_is_lost_or_repeated(cron: str, change_s: float, minutes: list[int]) -> None:
    _, next_s = timetable(None, cron)
    now_s = change_s - 61 * 60
    assert [((now_s := next_s(now_s)) - change_s) / 60 for _ in minutes] == minutes


def test_a_schedule_follows_a_clock_that_is_set_back() -> None:
    times, started = itertools.chain([1e6], itertools.count(0.0, 1.0)), threading.Event()
    schedule = PeriodicTask("math:gcd", lambda: started.set() or Future(), times.__next__, lambda now_s: now_s + 1)
    schedule.start(None)
    try:
        assert started.wait(30)
    finally:
        schedule.stop()
