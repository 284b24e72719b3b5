"""Learners must share an evaluation only if they measure the same data at the same point of the training."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from torch.utils.data import DataLoader

from plesio.training.learner.first import FirstRole
from plesio.training.prepared import evaluation
from tests.unit.training.test_prepared_loader import BATCH, Dealer, Learner, numbers, trained
from tests.unit.training.test_split_loader import Stream, at_own_step, with_stream


@pytest.fixture(autouse=True)
def one_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation, "call_path", lambda: "line")


def name(learner: Any) -> str:
    learner.script.engine.participant.first = FirstRole("learner-1")
    return evaluation.next_name(learner.script.engine, learner.script, vars(learner).setdefault("calls", Counter()))


def after_epochs(learner: Learner, epochs: int) -> list[str]:
    return [name(learner) for _ in range(epochs) if list(trained(learner))]


@pytest.mark.parametrize("loads", [True, False], ids=["loads a checkpoint", "skips the evaluations of its replay"])
def test_a_restarted_learner_gets_no_result_of_an_earlier_epoch(loads: bool) -> None:
    dealer, loader = Dealer(), DataLoader(numbers(), BATCH)
    earlier = after_epochs(first := Learner(dealer, 0, loader), 2)
    late = Learner(dealer, 1, loader, base=10)
    if loads:
        late.optimizer.load_state_dict(first.optimizer.state_dict())
    else:
        assert list(trained(late)) and list(trained(late))
    assert (later := after_epochs(late, 1)) == after_epochs(first, 1) and later[0] not in earlier


def test_calls_within_an_epoch_do_not_shift_the_one_after_it() -> None:
    dealer, loader = Dealer(), DataLoader(numbers(), BATCH)
    fast, slow = Learner(dealer, 0, loader), Learner(dealer, 1, loader)
    within = [name(fast) for _ in trained(fast)]
    assert [after := name(fast)] == after_epochs(slow, 1)
    assert len({*within, after, name(fast)}) == len(within) + 2


def test_a_restarted_learner_with_a_stream_shares_results_only_if_it_has_skipped_no_call() -> None:
    earlier = after_epochs(with_stream(Dealer()), 3)
    assert after_epochs(Learner(Dealer(), 1, DataLoader(Stream())), 3) == earlier
    assert after_epochs(at_own_step(45), 3) == earlier
    assert list(trained(skipping := at_own_step(25))) and not {*after_epochs(skipping, 2)} & {*earlier}


def test_no_name_repeats_after_the_script_has_left_an_epoch_early() -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH))
    earlier = [name(learner), *after_epochs(learner, 2)]
    next(trained(learner))
    assert name(learner) not in earlier
