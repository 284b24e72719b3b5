"""An epoch of an engine of Ignite is one pass over a prepared loader."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from ignite.engine import Engine, Events

from tests.unit.training.test_prepared_loader import Dealer, Learner
from tests.unit.training.test_prepared_surprises import loader_of


def trainer_of(learner: Learner, ends: list[Any]) -> Engine:
    trainer, script = Engine(lambda *_: learner.train()), learner.script
    state = lambda: (trainer.state.epoch, trainer.state.iteration, trainer.state.epoch_length)  # noqa: E731
    trainer.on(Events.EPOCH_COMPLETED)(lambda: ends.append((*state(), script.replaying, bool(trainer.state.batch))))
    return trainer


def test_a_restarted_trainer_replays_the_finished_epochs_and_trains_the_rest() -> None:
    dealer, ends = Dealer(), []
    for epoch, _ in [*itertools.product(range(2), range(10)), *[(2, 0)] * 7]:
        dealer.done.append(dealer.take(epoch, 10))
    learner = Learner(dealer, 0, loader_of(10), base=13)
    trainer_of(learner, ends).run(learner.loaders[0], max_epochs=4)
    assert sorted(dealer.done) == list(itertools.product(range(4), range(10)))  # the other learner is gone
    assert ends == [(epoch, 5 * epoch, 5, epoch <= 2, True) for epoch in range(1, 5)]


@pytest.mark.parametrize("batches", [1, 6, 20])
def test_an_evaluator_gets_all_batches_of_a_prepared_loader_and_uses_up_none(batches: int) -> None:
    dealer, sizes = Dealer(), []
    learner = Learner(dealer, 0, loader_of(batches), loader_of(7))
    trainer, evaluator = trainer_of(learner, []), Engine(lambda *_: None)
    trainer.on(Events.EPOCH_COMPLETED)(lambda: sizes.extend(evaluator.run(x).iteration for x in learner.loaders))
    trainer.run(learner.loaders[0], max_epochs=2)
    assert sizes == [batches, 7] * 2
    assert sorted(dealer.done) == list(itertools.product(range(2), range(batches)))


@pytest.mark.parametrize("base", [0, 3])
def test_a_restarted_trainer_with_its_own_epoch_length_warns(base: int, capsys: pytest.CaptureFixture[str]) -> None:
    learner, ends = Learner(Dealer(), 0, loader_of(10), base=base), []
    trainer_of(learner, ends).run(learner.loaders[0], max_epochs=5, epoch_length=3)
    assert [end[1] for end in ends] == [3, 6, 9, 12, 15]
    assert capsys.readouterr().err.count("trains for longer than planned") == bool(base)


def test_an_evaluator_within_an_epoch_gets_all_batches() -> None:
    learner, sizes = Learner(Dealer(), 0, loader_of(10)), []
    trainer, evaluator = trainer_of(learner, []), Engine(lambda *_: None)
    trainer.on(Events.ITERATION_COMPLETED(once=2))(lambda: sizes.append(evaluator.run(learner.loaders[0]).iteration))
    trainer.run(learner.loaders[0])
    assert sizes == [10]
