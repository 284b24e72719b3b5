"""Silent processes are suspected, but not for the time in which the coordinator itself was stalled."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from plesio.core.failure_detector import SUSPICION_FLOOR_S, Heartbeats
from plesio.pool.coordinator import PoolCoordinator
from plesio.training.coordinator import RunCoordinator
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule


def test_the_longest_silence_and_missed_deadlines_are_counted() -> None:
    heartbeats, now_s = Heartbeats(0.0), 0.0
    for gap_s in (0.25, 0.5, SUSPICION_FLOOR_S, 0.25):
        now_s += gap_s
        heartbeats.beat(now_s)
    assert heartbeats.longest_s == SUSPICION_FLOOR_S and heartbeats.missed == 1


def test_a_silence_just_under_the_deadline_is_not_missed() -> None:
    heartbeats = Heartbeats(0.0)
    heartbeats.beat(0.99 * SUSPICION_FLOOR_S)
    assert heartbeats.longest_s == pytest.approx(0.99 * SUSPICION_FLOOR_S) and heartbeats.missed == 0


class ManualClock:
    """A clock that moves only when the test says so."""

    def __init__(self) -> None:
        self.seconds = 100.0

    def now_s(self) -> float:
        return self.seconds


def run_coordinator(folder: Path, clock: ManualClock) -> tuple[RunCoordinator, dict[str, Heartbeats]]:
    spec = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
    coordinator = RunCoordinator(folder, spec, "", clock)
    return coordinator, coordinator.state.volatile.heartbeats


def pool_coordinator(folder: Path, clock: ManualClock) -> tuple[PoolCoordinator, dict[str, Heartbeats]]:
    coordinator = PoolCoordinator(folder, "", clock, None, "normal", embedded=False)
    return coordinator, coordinator.state.volatile.slot_heartbeats


both = pytest.mark.parametrize("make", [run_coordinator, pool_coordinator])


def suspects(make: Callable[..., Any], folder: Path, steps_s: list[float]) -> bool:
    """Is a silent process suspected after these steps? The coordinator's event loop runs after each step."""
    clock = ManualClock()
    coordinator, heartbeats = make(folder, clock)
    coordinator.driver.check_stall()
    heartbeats["x"] = Heartbeats(clock.now_s())
    for step_s in steps_s:
        clock.seconds += step_s
        coordinator.driver.check_stall()
    return heartbeats["x"].suspected(clock.now_s())


@both
def test_a_silent_process_is_suspected(make: Callable[..., Any], tmp_path: Path) -> None:
    assert not suspects(make, tmp_path, [0.25] * 7)
    assert suspects(make, tmp_path, [0.25] * 9)


@both
def test_the_time_in_which_the_coordinator_was_stalled_does_not_count(make: Callable[..., Any], tmp_path: Path) -> None:
    assert not suspects(make, tmp_path, [0.25, 60.0])
    assert not suspects(make, tmp_path, [60.0, *[0.25] * 7])
    assert suspects(make, tmp_path, [60.0, *[0.25] * 9])


@both
def test_a_coordinator_that_stalls_again_and_again_still_suspects_a_silent_process(
    make: Callable[..., Any], tmp_path: Path
) -> None:
    """Each turn of a busy coordinator's event loop can take 1.5 seconds."""
    assert not suspects(make, tmp_path, [1.5] * 9)
    assert suspects(make, tmp_path, [1.5] * 11)


@both
def test_a_long_wait_for_the_store_is_no_silence_of_peers(make: Callable[..., Any], tmp_path: Path) -> None:
    clock = ManualClock()
    coordinator, heartbeats = make(tmp_path, clock)
    heartbeats["x"] = Heartbeats(coordinator.driver.check_stall())
    with coordinator.driver.waiting():
        for _ in range(100):
            clock.seconds += 0.25
            coordinator.driver.tick_due()
    assert not heartbeats["x"].suspected(coordinator.driver.check_stall())
