"""What `plesio top` and `plesio doctor` need from a run that ends, or from a slow machine."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from plesio.clock import SystemClock
from plesio.records import Version
from plesio.training import probe
from plesio.training import protocol as m
from plesio.training.coordinator import RunCoordinator
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.reports.events import read_events
from plesio.training.reports.history import fold
from plesio.training.strategies.presets import Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.strategies.text import parse


def test_viewers_get_a_last_status_when_the_run_ends(tmp_path: Path) -> None:
    spec = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
    coordinator = RunCoordinator(tmp_path, spec, "", SystemClock())
    coordinator.state.durable.spec, coordinator.state.durable.finished = spec, "all units applied"
    said: list[Any] = []

    class Watcher:
        def send(self, body: bytes) -> None:
            said.append(m.decode("from", body))

    coordinator.viewers.add(Watcher())  # type: ignore[arg-type]
    coordinator._carry_out([e.EndRun(Version(1, 7), "all units applied")])
    assert [type(each) for each in said] == [e.EndRun, m.Status] and said[1].finished == "all units applied"


def test_a_link_is_measured_even_if_its_time_is_already_over(monkeypatch: pytest.MonkeyPatch) -> None:
    class Prober:
        async def ask(self, up_bytes: int = 0, down_bytes: int = 0) -> probe.Exchange:
            return probe.Exchange(m.Probed(1, 0.0, "", "r", None), 0.0, 0.5, up_bytes, down_bytes)

    monkeypatch.setattr(probe, "MEASURE_S", -1.0)
    link = asyncio.run(probe.measure(Prober()))  # type: ignore[arg-type]
    assert min(link.up_bytes_per_s, link.down_bytes_per_s) > 0


@pytest.mark.parametrize("jump_s", [86400.0, -86400.0])
def test_setting_the_clock_does_not_change_how_long_a_run_took(tmp_path: Path, jump_s: float) -> None:
    async def main(clock: mock.Mock) -> None:
        spec = RunSpec(run="r", learners=1, schedule=parse("sync"))
        coordinator, began_s = RunCoordinator(tmp_path, spec, "", SystemClock()), time.time()
        coordinator.events.open(await coordinator.driver.open(began_s), 0)
        began_s = read_events(tmp_path)[0]["unix_s"]
        for now_s, stimulus in ((0, s.StartRun(spec)), (5, s.Tick()), (7, s.Join("a", "x", "m", 1))):
            clock.monotonic.return_value, clock.time.return_value = now_s, began_s + now_s + (jump_s if now_s else 0)
            await coordinator._handle([stimulus])
        await coordinator.journal.store.close()

    with mock.patch("plesio.training.coordinator.time") as clock:
        asyncio.run(main(clock))
    assert fold(read_events(tmp_path)).wall_s == pytest.approx(7.0, abs=0.01)
