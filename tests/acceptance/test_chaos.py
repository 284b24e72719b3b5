"""A few seeds of each scenario of `python -m chaos`. CI runs one or two of them; `make acceptance` runs twenty."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos import all_together, followers, locks, messages, runs, tasks, training_script
from chaos.driver import Row
from chaos.schedules import KINDS, schedule
from chaos.standby import pool as standby_pool
from chaos.standby import runs as standby_runs

RUNS = range(4)


@pytest.fixture(scope="module")
def rows() -> list[Row]:
    """The results of this process's runs so far, so that schedules share their twins without faults."""
    return []


def test_the_schedules_hold_every_kind_of_fault() -> None:
    assert {fault.kind for seed in RUNS for fault in schedule(seed).faults} == {*KINDS, "hang"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", RUNS)
def test_a_run_loses_and_repeats_nothing_whatever_dies(seed: int, rows: list[Row], tmp_path: Path) -> None:
    for row in runs.run(seed, tmp_path, rows):
        assert row["outcome"] == "passed", row
        assert row["loss"] < 0.5 * training_script.loss_of(None), "the model does not learn"
        rows.append(row)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_no_task_is_lost_or_recorded_twice(seed: int, tmp_path: Path) -> None:
    assert tasks.run(seed, tmp_path)["troubles"] == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_every_acknowledged_message_arrives_in_order(seed: int, tmp_path: Path) -> None:
    assert messages.run(seed, tmp_path)["troubles"] == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 3))
def test_the_histories_of_locks_counters_events_and_barriers_are_linearizable(seed: int, tmp_path: Path) -> None:
    row = locks.run(seed, tmp_path)
    assert row["troubles"] == [] and min(row["operations"].values()) >= locks.LEAST, row


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_followers_go_on_and_catch_up_whatever_dies(seed: int, tmp_path: Path) -> None:
    assert followers.run(seed, tmp_path)["problems"] == []


@pytest.mark.engines
@pytest.mark.parametrize("seed", range(2))
def test_a_run_survives_the_loss_of_its_leader_and_of_its_database(seed: int, tmp_path: Path) -> None:
    row = standby_runs.run(seed, tmp_path)
    assert len(row["recoveries"]) == 4 and not row["problems"], row


@pytest.mark.engines
@pytest.mark.parametrize("seed", range(2))
def test_a_pool_survives_the_loss_of_its_leader_and_of_its_database(seed: int, tmp_path: Path) -> None:
    row = standby_pool.run(seed, tmp_path)
    assert len(row["recoveries"]) == 4 and not row["problems"], row


@pytest.mark.slow
@pytest.mark.timeout(720)
@pytest.mark.parametrize("seed", range(1, 3))
def test_one_pool_under_everything_at_once_keeps_its_promises(seed: int, tmp_path: Path) -> None:
    row = all_together.run(seed, tmp_path)
    assert row["killed"] and not row["problems"], row
