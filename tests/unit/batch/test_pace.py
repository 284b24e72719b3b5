"""The rate of a map, from which it estimates the time that is left."""

from plesio.batch.pace import Pace


def test_the_time_before_the_first_results_does_not_count() -> None:
    pace = Pace(began_s=100.0, records=80)
    assert pace.measure(109.0, 80, 400) == (0.0, None)
    assert pace.measure(110.0, 90, 400) == (1.0, None)
    assert pace.measure(120.0, 290, 400) == (20.0, 5.5)
    assert pace.measure(120.0, 290, None) == (20.0, None)


def test_results_that_arrive_together_give_no_estimate() -> None:
    pace = Pace(began_s=0.0, records=0)
    pace.measure(60.0, 64, 6400)
    assert pace.measure(64.0, 512, 6400) == (8.0, None)


def test_without_further_results_there_is_no_estimate() -> None:
    pace = Pace(began_s=0.0, records=0)
    pace.measure(1.0, 8, 400)
    assert pace.measure(8.0, 8, 400) == (1.0, None)
