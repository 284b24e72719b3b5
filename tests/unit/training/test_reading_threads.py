"""A thread that reads ahead must not use the learner's engine while the script trains."""

from __future__ import annotations

import itertools
import queue
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from torch.utils.data import DataLoader

from plesio.errors import UserError, WireError
from tests.unit.training.test_prepared_loader import BATCH, SAMPLES, Dealer, Learner, numbers
from tests.unit.training.test_split_loader import restored_constructors  # noqa: F401


def in_background(batches: Iterable[Any], depth: int) -> Iterator[Any]:
    ready: queue.Queue[Any] = queue.Queue(depth)

    def read() -> None:
        for batch in batches:
            ready.put(batch)
        ready.put(None)

    threading.Thread(target=read, daemon=True).start()
    while (batch := ready.get(timeout=60)) is not None:
        yield batch


class BackgroundLoader(DataLoader[Any]):
    def __iter__(self) -> Any:
        return in_background(super().__iter__(), 100)


def test_a_loaders_own_thread_gets_units_only_while_the_script_waits() -> None:
    learner = Learner(Dealer(), 0, BackgroundLoader(numbers(), BATCH, shuffle=True))
    engine, asked, seen = learner.script.engine, threading.Event(), list[int]()
    take = engine.unit_in_advance

    def unit_in_advance(*args: Any) -> Any:
        asked.set()
        threading.Event().wait(0.001)  # lets the script's thread run
        return take(*args)

    engine.unit_in_advance = unit_in_advance  # type: ignore[method-assign, assignment]
    for (batch,) in learner.loaders[0]:
        asked.clear()
        assert not asked.wait(0.01)
        learner.train()
        seen += batch.tolist()
    assert sorted(seen) == list(range(SAMPLES))


def test_the_script_gets_an_error_that_the_loaders_thread_has_met() -> None:
    learner = Learner(Dealer(), 0, BackgroundLoader(numbers(), BATCH, shuffle=True))
    take, own = learner.script.engine.unit_in_advance, threading.current_thread()

    def unit_in_advance(*args: Any) -> Any:
        if threading.current_thread() is not own:
            raise WireError("the run is gone")
        return take(*args)

    learner.script.engine.unit_in_advance = unit_in_advance  # type: ignore[method-assign, assignment]
    with pytest.raises(WireError, match="the run is gone"):
        for _ in learner.loaders[0]:
            learner.train()


def test_a_thread_of_a_loop_that_was_left_takes_no_batches_from_persistent_workers() -> None:
    class Recorded(BackgroundLoader):
        def __iter__(self) -> Any:
            iterators.append(DataLoader.__iter__(self))
            return in_background(iterators[-1], 100)

    iterators: list[Any] = []
    learner = Learner(Dealer(), 0, Recorded(numbers(), BATCH, shuffle=True, num_workers=1, persistent_workers=True))
    for _ in range(2):
        for _ in learner.loaders[0]:
            learner.train()
            break
    assert len(iterators) == 2 and iterators[0] is not iterators[1]


def test_a_script_may_wait_for_a_step_in_another_thread() -> None:
    learner, seen = Learner(Dealer(), 0, DataLoader(numbers(), BATCH, shuffle=True)), list[int]()
    with ThreadPoolExecutor(1) as helper:
        for (batch,) in learner.loaders[0]:
            helper.submit(learner.train).result(60)
            seen += batch.tolist()
        assert sorted(seen) == list(range(SAMPLES))
        with pytest.raises(UserError, match="another thread loops"):
            for _ in itertools.pairwise(learner.loaders[0]):  # it reads ahead
                helper.submit(learner.train).result(60)


def test_a_thread_that_loops_over_the_prepared_loader_is_refused() -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH, shuffle=True))
    with pytest.raises(UserError, match="another thread loops over the prepared DataLoader"):
        for _ in in_background(learner.loaders[0], 1):
            learner.train()
