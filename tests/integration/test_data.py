"""Batches that a pool prepares are the same as those that the learner prepares itself, even if slots die."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import plesio
from chaos.pool_command import PoolCommand
from chaos.waiting import wait_for
from plesio.data import batches, open_source
from plesio.data.feed import Feed
from plesio.pool.client import Client
from plesio.training.run import Run

SCRIPTS = Path(__file__).parents[1] / "scripts"


@pytest.fixture
def source(tmp_path: Path) -> str:
    path = tmp_path / "data.jsonl"
    path.write_text("".join(json.dumps({"x": i / 256, "y": 2 * i / 256}) + "\n" for i in range(256)))
    return str(path)


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with plesio.connect(folder=tmp_path_factory.mktemp("p"), workers=2) as client:
        yield client


@pytest.fixture
def client(pool: Client) -> Client:
    """Return the client after both slots are connected and idle. Earlier tests cancel tasks and kill slots."""
    wait_for(lambda: [row["tasks"] for row in pool.ask("workers") if row["connected"]] == [0, 0], "two idle slots")
    assert pool.submit("math:sqrt", 4).result(60) == 2
    return pool


def noisy(records: list[Any], seed: int) -> Any:
    """Return the records with noise that depends on the seed only, and the process that called this."""
    noise = np.random.default_rng(seed).normal(size=len(records))
    return np.array([r["x"] for r in records]) + noise, os.getpid()


def pick(records: list[Any], seed: int) -> Any:
    if any(r["x"] == 0.5 for r in records):
        raise ValueError("this record is bad")
    return len(records)


def test_a_batch_is_the_same_wherever_it_was_prepared(source: str, client: Client) -> None:
    alone = [batch for _, (batch, _) in batches(Run(None, True), open_source(source), 8, noisy, epochs=2, seed=3)]
    fed = list(batches(Run(None, True), open_source(source), 8, noisy, client=client, epochs=2, seed=3))
    assert len(fed) == len(alone) == 64
    assert all(np.array_equal(a, b) for a, (_, (b, _)) in zip(alone, fed, strict=True))
    assert {pid for _, (_, pid) in fed} - {os.getpid()}, "the pool prepared no batch"


def test_each_epoch_and_unit_has_a_seed_of_its_own(source: str) -> None:
    fed = [batch for _, (batch, _) in batches(Run(None, True), open_source(source), 256, noisy, epochs=2)]
    assert not np.array_equal(np.sort(fed[0]), np.sort(fed[1]))


def test_killed_slots_cost_no_batch(source: str, client: Client) -> None:
    seen = []
    for n, (unit, (_, pid)) in enumerate(batches(Run(None, True), open_source(source), 4, noisy, client=client)):
        seen.append(unit.index)
        if n in (10, 25, 40) and pid != os.getpid():
            os.kill(pid, signal.SIGKILL)
    assert seen == list(range(64))


def test_an_exception_on_the_pool_is_raised_in_the_learner(
    source: str, client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    run = Run(None, True)
    feed = Feed(open_source(source), pick, client, 8, 0, 0)
    with pytest.raises(ValueError, match="this record is bad"):
        for unit in run.units(256, 8):
            feed.look_ahead([unit])
            feed.in_flight[unit.epoch, unit.index].exception(60)  # wait until the task has ended
            feed.batch(unit)
    assert (
        capsys.readouterr().err.count(
            "could not prepare a batch (ValueError: this record is bad), so this learner prepares it"
        )
        == 1
    )


def test_a_busy_pool_does_not_delay_the_learner(source: str, client: Client) -> None:
    held = [client.submit("time:sleep", 600, priority=9) for _ in range(2)]
    fed = list(batches(Run(None, True), open_source(source), 64, noisy, client=client))
    assert [pid for _, (_, pid) in fed] == [os.getpid()] * 4
    client.cancel([task.name for task in held])
    assert all(isinstance(task.exception(60), Exception) for task in held)


def test_tasks_for_units_that_no_longer_come_are_cancelled(source: str, client: Client) -> None:
    held = [client.submit("time:sleep", 600, priority=9) for _ in range(2)]
    run = Run(None, True)
    feed = Feed(open_source(source), noisy, client, 4, 0, 1)
    units = iter(run.units(256, 8))
    feed.look_ahead([next(units), *run.upcoming(8)])
    assert len(feed.in_flight) == 4
    futures = list(feed.in_flight.values())
    feed.look_ahead([])
    assert all(isinstance(future.exception(60), Exception) and future.cancelled() for future in futures)
    client.cancel([task.name for task in held])


def brightness(records: list[Any], seed: int) -> Any:
    return np.stack([r["image"] for r in records]).mean((1, 2, 3)), os.getpid()


def test_the_pool_decodes_the_images_of_the_batches(tmp_path: Path, client: Client) -> None:
    from PIL import Image

    for i in range(64):
        Image.new("L", (8, 8), i).save(tmp_path / f"{i:02}.png")
    source = open_source(str(tmp_path), "images")
    fed = list(batches(Run(None, True), source, 4, brightness, client=client, seed=1))
    assert all(np.array_equal(batch, unit.samples) for unit, (batch, _) in fed) and len(fed) == 16
    assert {pid for _, (_, pid) in fed} - {os.getpid()}, "the pool decoded no image"


@pytest.mark.slow
@pytest.mark.timeout(480)
def test_a_run_with_prepared_batches_loses_and_repeats_no_unit(source: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    os.environ |= {"FEEDING": str(log), "FEEDING_SOURCE": source}
    with PoolCommand(tmp_path, workers=3) as pool:
        shutil.copy(SCRIPTS / "feeding.py", pool.code)
        run = pool.command(
            "run", "--on", str(pool.folder), "--name", "fed", "--learners", "1", "--strategy", "decoupled(every=4)",
            "--start-rounds", "2", "feeding.py",
        )  # fmt: skip
        for tokens in (100, 250):
            pool.wait_for_tokens("fed", tokens)
            busy = pool.pids("a learner's slot")
            idle = [pid for pid in pool.pids("a slot") if pid not in busy]
            os.kill(idle[-1], signal.SIGKILL)
        _, words = run.communicate(timeout=180)
        assert run.returncode == 0, words
        units = json.loads((pool.folder / "runs" / "fed" / "summary.json").read_text())["units"]
    rows = [line.split() for line in log.read_text().splitlines()]
    assert units["applied"] == 64 and units["lost"] == units["duplicated"] == 0
    assert {(epoch, index) for epoch, index, _ in rows} == {(str(e), str(i)) for e in range(2) for i in range(32)}
    assert any(own == "False" for _, _, own in rows), "the pool prepared no batch"


def unchanged(records: list[Any], seed: int) -> list[Any]:
    return records


def test_a_worker_opens_a_replaced_source_again(client: Client, tmp_path: Path) -> None:
    for number in range(4):  # more often than there are workers
        (tmp_path / "new").write_text(f"{number}\n")
        (tmp_path / "new").replace(tmp_path / "in.jsonl")
        feed = Feed(open_source(str(tmp_path / "in.jsonl")), unchanged, client, 1, 0, 0)
        feed.look_ahead(list(Run(None, True).units(1, 1, epochs=1)))
        assert [future.result(60) for future in feed.in_flight.values()] == [[number]]
