"""Loaders and scripts that rely on `len(loader)`: samplers without an end, guards in the loop, and tables of values."""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from torch.utils.data import DataLoader

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.launch.recorded_errors import recorded_error
from plesio.training.prepared.evaluation import evaluate
from plesio.training.prepared.objects import prepare_loaders, replace_loader, sort
from plesio.training.prepared.order import OTHER_ORDER, OTHER_SAMPLES
from plesio.training.protocol import NOT_TRAINED, TRAINED_TWICE
from tests.unit.training.test_prepared_loader import (
    BATCH,
    LOOPS,
    SAMPLES,
    Dealer,
    Learner,
    learners,
    loop_of,
    numbers,
    trained,
    values,
)


class Repeated:
    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        for _ in range(5000):  # stands for `while True`
            yield from self.sampler
        raise AssertionError("the sampler is read without end")


class Infinite(DataLoader[Any]):
    """YOLOv5's InfiniteDataLoader, and timm's MultiEpochsDataLoader."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        name = "sampler" if self.batch_sampler is None else "batch_sampler"
        object.__setattr__(self, name, Repeated(getattr(self, name)))
        self.iterator = super().__iter__()

    def __len__(self) -> int:
        return len((self.sampler if self.batch_sampler is None else self.batch_sampler).sampler)  # type: ignore[union-attr]

    def __iter__(self) -> Any:
        for _ in range(len(self)):
            yield next(self.iterator)


class Doubling(Infinite):
    def __iter__(self) -> Any:
        for _ in range(len(self)):
            yield [2 * next(self.iterator)[0]]


class Claims(Repeated):
    def __len__(self) -> int:
        return SAMPLES


def test_loaders_that_keep_one_endless_iterator_are_divided_in_each_epoch() -> None:
    both = learners(lambda: [Infinite(numbers(), BATCH), Infinite(numbers(), BATCH, shuffle=True)])
    assert both[0].script.dealt is both[0].loaders[1]
    for number in (1, 1, 0):
        seen = [value for pair in zip(*(trained(one, number) for one in both), strict=True) for value in pair]
        assert sorted(seen) == list(range(SAMPLES))
    assert sorted(values(both[0].loaders[1])) == list(range(SAMPLES))


@pytest.mark.parametrize("batch_size", [BATCH, None])
def test_a_loader_that_keeps_one_endless_iterator_is_evaluated_in_parts(batch_size: int | None) -> None:
    parts, seen = iter([1, 0, *range(2, 8), None]), []
    engine: Any = SimpleNamespace(ask_part=lambda *_, **__: SimpleNamespace(part=next(parts), weight=1.0, sums=(0.0,)))
    evaluate(engine, Infinite(numbers(), batch_size), lambda batch: seen.extend(batch[0].view(-1).tolist()) or 0, "a", 1)
    assert sorted(seen) == list(range(SAMPLES))


@pytest.mark.parametrize(
    "make", [lambda: DataLoader(numbers(), BATCH, sampler=Claims(range(SAMPLES))), lambda: Doubling(numbers(), BATCH)]
)
def test_another_sampler_without_an_end_is_refused(make: Any) -> None:
    with pytest.raises(UserError, match=r"len\(loader\) is 10.*end after one epoch"):
        list(trained(learners(lambda: [make()])[0]))


def fast_learner() -> Learner:
    """Return a learner that can get all 10 batches of an epoch, although `len(loader)` is 5."""
    return learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])[0]


@pytest.mark.parametrize(("taken", "ahead", "warnings"), [(6, False, 1), (5, True, 1), (5, False, 0), (3, True, 0)])
def test_a_guard_that_only_a_fast_learner_reaches_is_reported(
    taken: int, ahead: bool, warnings: int, capsys: pytest.CaptureFixture[str]
) -> None:
    learner = fast_learner()
    loader = learner.loaders[0]
    for _ in range(3):
        for _ in itertools.islice(loader, min(taken, 5) if learner.script.equal_parts else taken):
            learner.train()
            assert not (ahead and loader.last and not learner.script.equal_parts)  # `last` leases the next unit
    assert capsys.readouterr().err.count(NOT_TRAINED) == warnings


@pytest.mark.parametrize(("error", "length", "hints"), [("IndexError", 5, 1), ("IndexError", 3, 0), ("KeyError", 5, 0)])
def test_an_index_error_after_more_batches_than_the_length_is_explained(
    error: str, length: int, hints: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(logs.LOG_VARIABLE, str(tmp_path / "log"))
    monkeypatch.setattr("plesio.training.prepared.dealt.succeeded", SimpleNamespace(is_set=lambda: False))
    learner = fast_learner()
    for _ in itertools.islice(learner.loaders[0], length + 1):
        learner.train()
    (tmp_path / "log.error").write_text(json.dumps({"type": error, "message": "", "file": "a.py", "line": 1}))
    learner.script.dealt.at_exit()  # type: ignore[union-attr]
    assert str(recorded_error("learner-0", True, tmp_path / "log")).count("run.step") == hints


@pytest.mark.parametrize("took_over", [False, True])
def test_a_missing_name_after_a_take_over_is_explained(took_over: bool, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv(logs.LOG_VARIABLE, str(tmp_path / "log"))
    monkeypatch.setattr("plesio.training.prepared.dealt.succeeded", SimpleNamespace(is_set=lambda: False))
    script = fast_learner().script
    script.engine.participant.first.took_over = took_over
    (tmp_path / "log.error").write_text(json.dumps({"type": "NameError", "message": "", "file": "a.py", "line": 1}))
    script.at_exit()
    assert ("in every learner" in str(recorded_error("learner-0", True, tmp_path / "log"))) == took_over


def test_a_class_of_another_library_with_the_name_of_torchs_is_refused_with_its_module() -> None:
    with pytest.raises(UserError, match=r"fastai\.data\.DataLoader, because it is no subclass of torch's"):
        sort([type("DataLoader", (), {"__module__": "fastai.data"})()], first=True)


def test_batches_from_a_trainers_own_iterable_are_refused_with_a_way_out() -> None:
    with pytest.raises(UserError, match=r"DataLoader\(dataset, batch_size=None\)"):
        sort([iter(range(3))], first=False)


def test_a_subclass_of_dataloader_without_a_data_set_is_refused_with_a_way_out() -> None:
    prior = type("PriorDataLoader", (DataLoader,), {"__init__": lambda self: None})()
    with pytest.raises(UserError, match="A loop without a DataLoader"):
        prepare_loaders([prior], mock.Mock(dealt=None))


def test_a_loss_gets_the_size_of_the_whole_data_set_and_a_progress_line_gets_the_share() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH)])[0]
    for index, _ in enumerate(loader := learner.loaders[0]):
        for _ in range(2):  # samples of the weights
            assert len(loader.dataset) == SAMPLES
            learner.model(torch.ones(1, 1)).sum().backward()
        if index % 2 == 0:
            learner.train()
        assert len(loader.dataset) == SAMPLES // 2


def test_a_running_mean_gets_the_share_again_after_a_batch_without_a_step() -> None:
    learner, sizes = learners(lambda: [DataLoader(numbers(), BATCH)])[0], []
    for index, _ in enumerate(loader := learner.loaders[0]):
        if index != 1:
            learner.train()
        sizes.append(len(loader.dataset))
    assert set(sizes[2:]) == {SAMPLES // 2}


def test_a_loss_that_is_also_logged_after_the_step_keeps_the_whole_size() -> None:
    def size_in_loss() -> int:
        return len(loader.dataset)

    learner, sizes = learners(lambda: [DataLoader(numbers(), BATCH)])[0], set()
    for _ in (loader := learner.loaders[0]):
        for _ in range(2):  # samples of the weights
            sizes.add(size_in_loss())
            learner.model(torch.ones(1, 1)).sum().backward()
        learner.train()
        sizes.add(size_in_loss())
    assert sizes == {SAMPLES}


def test_an_inner_optimizer_leaves_the_length_after_the_loop_unchanged() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH)])[0]
    for _ in learner.loaders[0]:
        learner.script.new_optimizers.count += 1
        learner.train()
    assert len(learner.loaders[0]) == SAMPLES // BATCH


class Buckets:
    """The BucketingSampler of deepspeech.pytorch."""

    def __init__(self) -> None:
        self.bins = [list(range(start, start + BATCH)) for start in range(0, SAMPLES, BATCH)]

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self.bins)

    def __len__(self) -> int:
        return len(self.bins)

    def shuffle(self) -> None:
        random.shuffle(self.bins)


@pytest.mark.parametrize("shuffled", ["with a seed", "without a seed", "the data"])
@pytest.mark.parametrize("started_with", [1, 2])
def test_a_shuffle_between_epochs_loses_no_samples_or_causes_a_warning(
    shuffled: str, started_with: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{Learner.__module__}.LEARNERS", started_with)
    warnings: list[str] = []
    monkeypatch.setattr(logs, "warn", warnings.append)
    random.seed(0)
    data: Any = [[(n,) for n in range(SAMPLES)] for _ in range(2)]
    samplers, dealer, orders = [Buckets(), Buckets()], Dealer(), set()
    both = [Learner(dealer, index, DataLoader(data[index], batch_sampler=samplers[index])) for index in range(2)]
    for epoch in range(3):
        seen = [value for pair in zip(*map(trained, both), strict=True) for value in pair]
        assert sorted(seen) == list(range(SAMPLES)) or shuffled != "with a seed"
        orders.add(tuple(seen))
        for sampler, own in zip(samplers, data, strict=True):
            if shuffled == "with a seed":
                random.seed(epoch)
            random.shuffle(own) if shuffled == "the data" else sampler.shuffle()
    assert len(orders) == 3 and TRAINED_TWICE in OTHER_ORDER
    assert warnings == {"with a seed": [], "without a seed": [OTHER_ORDER], "the data": [OTHER_SAMPLES]}[shuffled]


def test_a_method_of_a_sampler_draws_from_the_seed_that_the_script_has_set() -> None:
    own, alone = Buckets(), Buckets()
    Learner(Dealer(), 0, DataLoader(numbers(), batch_sampler=own))
    random.seed(7)
    own.shuffle()
    random.Random(7).shuffle(alone.bins)
    assert own.bins == alone.bins


class Counted:
    """A data set that counts how many samples it has loaded."""

    loaded = 0

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[int]:
        self.loaded += 1
        return (index,)


class Twice(DataLoader[Any]):
    def __iter__(self) -> Any:
        return (batch for batch in super().__iter__() for _ in range(2))


@pytest.mark.parametrize(("kind", "workers"), [(DataLoader, 0), (DataLoader, 1), (Twice, 0)])
def test_a_late_learner_continues_an_endless_loader_at_the_runs_step(kind: Any, workers: int) -> None:
    late = Learner(Dealer(), 1, kind(Counted(), 1, sampler=range(10**9), num_workers=workers), base=15)
    assert values(itertools.islice(late.loaders[0], 3)) == ([15, 17, 17] if kind is Twice else [31, 33, 35])


def test_a_late_learner_does_not_load_the_skipped_batches_of_an_endless_loader() -> None:
    loader = DataLoader(data := Counted(), 1, sampler=range(10**9))  # type: ignore[arg-type,var-annotated]
    next(iter(Learner(Dealer(), 1, loader, base=15).loaders[0]))
    assert data.loaded == 2


def test_a_late_learner_does_not_load_the_skipped_batches_of_a_second_loader() -> None:
    def learner(index: int, base: int = 0) -> Learner:
        return Learner(dealer, index, DataLoader(numbers(), 1), DataLoader(data, 1), base=base)  # type: ignore[arg-type]

    dealer, data, share, loop = Dealer(), Counted(), SAMPLES // 2, next(iter(LOOPS))
    list(zip(*(loop_of(learner(index), loop, 3) for index in range(2)), strict=True))
    late, data.loaded = learner(1, 3 * share + 5), 0
    steps = [samples[0] for _, samples in loop_of(late, loop, 4)]
    assert steps == list(range(11, SAMPLES, 2)) and data.loaded <= len(steps) + 8


def test_a_wrapper_of_an_optimizer_is_refused_with_the_mend() -> None:
    inner = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    with pytest.raises(UserError, match="give run.prepare the optimizer inside it"):
        sort([SimpleNamespace(optim=inner, step=inner.step, zero_grad=inner.zero_grad)], first=True)


class Patches(torch.utils.data.Dataset[Any]):
    """Like TorchIO's Queue."""

    def __init__(self) -> None:
        self.left = [numbers()[index] for index in range(SAMPLES)]

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> Any:
        return self.left.pop()


class Crops(Patches):
    def __getitem__(self, index: int) -> Any:
        self.last = random.choice(self.left)
        return self.last


class Searched(Patches):
    def __getitem__(self, index: int) -> Any:
        return next(x for place, x in enumerate(self.left) if place == index)


@pytest.mark.parametrize("kind", [Patches, Crops, Searched])
def test_a_data_set_that_returns_its_next_sample_for_any_index_warns_and_loses_none(kind: Any, capsys: Any) -> None:
    learner = learners(lambda: [DataLoader(torch.utils.data.Subset(kind(), range(SAMPLES)), BATCH)])[0]
    for _ in learner.loaders[0]:
        learner.train()
    assert capsys.readouterr().err.count(TRAINED_TWICE) == (kind is Patches)


def test_each_learner_measures_all_of_a_data_set_that_ignores_its_index() -> None:
    engine: Any = SimpleNamespace(ask_part=lambda *_, **__: pytest.fail("the learners would measure the same samples"))
    evaluate(engine, DataLoader(data := Patches(), BATCH), lambda batch: 0.0, "test", 2)
    assert not data.left


class Curriculum:
    def __init__(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return self.epoch + 1

    def __iter__(self) -> Iterator[int]:
        self.epoch += 1
        return iter(range(self.epoch))


def test_a_replaced_loaders_sampler_counts_from_its_own_first_epoch_and_strong_growth_warns(capsys: Any) -> None:
    learner, lengths = Learner(Dealer(), 0, DataLoader(numbers(), sampler=Curriculum(0))), []
    for epoch in range(6):
        if epoch in (2, 4):
            assert replace_loader(learner.loaders[0], DataLoader(numbers(), sampler=Curriculum(epoch)))
        lengths.append(len(list(trained(learner))))
    assert lengths == [1, 2, 3, 4, 5, 6]
    assert capsys.readouterr().err.count("Begin with a larger epoch") == 1


def test_a_script_with_relative_imports_is_told_to_run_as_a_module(tmp_path: Path) -> None:
    message = "attempted relative import with no known parent package"
    (tmp_path / "log.error").write_text(json.dumps({"type": "ImportError", "message": message, "file": "a.py", "line": 1}))
    assert "plesio run -m PACKAGE.MODULE" in str(recorded_error("learner-0", True, tmp_path / "log"))
