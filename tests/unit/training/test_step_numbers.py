"""Scripts that evaluate at every n-th step of the run do so once, however fast their learner is."""

from __future__ import annotations

from typing import Any

import pytest

from plesio.training.prepared.step_numbers import StepLag, estimate, next_number


@pytest.mark.parametrize("speed", [0.2, 0.5, 1.0, 1.7, 3.0])
def test_multiples_of_five_occur_once_for_learners_of_any_speed(speed: float) -> None:
    """speed: how many steps the run takes while this learner takes one."""
    seen, own_steps = [0], 0
    while seen[-1] < 200:
        own_steps += 1
        seen.append(next_number(seen[-1], int(own_steps * speed)))
    assert seen == sorted(seen)
    assert [number for number in seen if number % 5 == 0] == list(range(0, 201, 5))
    assert abs(own_steps * speed - 200) <= 5


def test_equal_learners_see_every_number_once() -> None:
    seen = [0]
    while seen[-1] < 50:
        seen.append(next_number(seen[-1], len(seen)))
    assert seen == list(range(51))


@pytest.mark.parametrize("every", [1, 7, 32])
@pytest.mark.parametrize("speed", [0.5, 0.9, 1.0, 1.3, 4.0])
def test_a_schedule_for_the_steps_of_each_learner_is_never_exceeded(speed: float, every: int) -> None:
    """speed: of the other learner, compared with this one. Both take 200 steps, and push after `every` steps."""
    known = 0
    for own in range(1, 201):
        other = min(200, int(own * speed))
        merged_own, merged_other = own // every * every, other // every * every
        known = max(known, estimate(merged_own + merged_other, own - merged_own, 2 * own, 2))
        assert own + other - 2 * every <= known <= 400


@pytest.mark.parametrize(("speed", "period", "most_behind"), [(6, 50, 40), (13, 50, 80), (70, 500, 700)])
def test_a_very_slow_learner_keeps_up_and_names_its_period(speed: int, period: int, most_behind: int, capsys: Any) -> None:
    lag, seen = StepLag(), [0]
    for own_steps in range(1, 400):
        seen.append(lag.next(seen[-1], own_steps * speed))
        assert own_steps * speed - seen[-1] <= most_behind
    assert set(range(0, seen[-1], period)) <= set(seen)
    assert capsys.readouterr().err.count(f"each multiple of {period}.") == 1


def test_a_learner_that_catches_up_after_each_long_round_skips_no_multiple_of_5(capsys: Any) -> None:
    lag, seen = StepLag(), [0]
    for own_steps in range(1, 1000):
        seen.append(lag.next(seen[-1], own_steps + own_steps // 100 * 300))
    assert set(range(0, seen[-1], 5)) <= set(seen) and not capsys.readouterr().err
