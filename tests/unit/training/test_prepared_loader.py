"""Prepared DataLoaders: each learner trains its own batches, but a script that only reads its data gets all of them."""

from __future__ import annotations

import contextlib
import copy
import io
import itertools
import os
import pickle
import random
import subprocess
import sys
import tempfile
import threading
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler, TensorDataset

from plesio.errors import UserError
from plesio.integrations.lightning_loader import EpochLoader
from plesio.records import DataPosition
from plesio.training.learner import loads
from plesio.training.learner.edits import WeightEdits
from plesio.training.learner.first import FirstRole
from plesio.training.learner.loaded_settings import LoadedSettings
from plesio.training.learner.units import LeasedUnits
from plesio.training.prepared.checkpoints import save_whole_files
from plesio.training.prepared.evaluation import evaluate
from plesio.training.prepared.objects import prepare_loaders
from plesio.training.prepared.restarts import BEHIND
from plesio.training.prepared.script import PreparedScript
from plesio.training.tensors.flat import Layout

SAMPLES, BATCH, LEARNERS = 40, 4, 2


class Dealer:
    """Deals the units of one data set to all learners, as the coordinator does."""

    def __init__(self, started_unix_s: float = 1.0) -> None:
        self.started_unix_s = started_unix_s
        self.free: dict[int, deque[int]] = {}
        self.done: list[tuple[int, int]] = []
        self.shared: dict[str, tuple[float, ...]] = {}
        self.position = DataPosition()  # for the next learner that joins
        self.part: int | None = None  # likewise

    def take(self, epoch: int | None, units: int) -> tuple[int, int] | None:
        if epoch is None:
            return next(unit for number in itertools.count() if (unit := self.take(number, units)))
        left = self.free.setdefault(epoch, deque(range(units)))
        return (epoch, left.popleft()) if left else None


class Engine:
    """A learner's engine without a network. Waiting is not possible, because all learners share one thread."""

    def __init__(self, dealer: Dealer, base: int) -> None:
        self.dealer, self.tokens = dealer, 0
        self.data_part, self.check_batch = (0, 1), lambda batch: None
        self.meter = SimpleNamespace(phase="", backwards=0, steps=0, epoch=0)
        self.participant = SimpleNamespace(units=LeasedUnits(), rejoins=0, first=FirstRole("learner-0"))
        self.participant.edits = SimpleNamespace(held=None, resume=lambda: None, checksums=dict)
        self.participant.edits.before_replayed_batch = lambda: None
        self.participant.answers = SimpleNamespace(newest={})
        self.participant.came_late, self.ignore_step = base > 0, lambda: None
        self.participant.units.seed, self.participant.announce_cap = 5, lambda: None
        self.push_log = SimpleNamespace(
            base=SimpleNamespace(lineage=1, number=base), unsent=SimpleNamespace(steps=0), in_flight={}
        )
        self.arrivals = SimpleNamespace(
            spec=SimpleNamespace(learners=LEARNERS, epochs=None, until_tokens=None, started_unix_s=dealer.started_unix_s),
            steps=base * LEARNERS, run_over=False, position=dealer.position, part=dealer.part, live=0,
        )  # fmt: skip
        optimizers = SimpleNamespace(before_step=None, after_step=None, skipping=False, adopt=lambda _: False)
        optimizers.searching, optimizers.loaded, optimizers.applied = "", LoadedSettings(), []
        self.replica = SimpleNamespace(
            optimizers=optimizers, kind="local", drop_gradients=lambda: None, reset_buffers=lambda: None, parameters=[],
            buffers={}, base_buffers={}, layout=SimpleNamespace(places=(), names=(), untrained=()),
        )  # fmt: skip

    def next_unit(self, dataset: Any, steps: int, epoch: int, *, wait: bool = True) -> tuple[int, int] | None:
        self.meter.epoch = 0 if epoch is None else epoch + 1
        return self.unit_in_advance(dataset, epoch)

    def unit_in_advance(self, dataset: Any, epoch: int) -> tuple[int, int] | None:
        waiting = self.participant.units.waiting
        self.participant.units.dealt = sum(dataset.units - len(left) for left in self.dealer.free.values())
        return waiting.popleft() if waiting else self.dealer.take(epoch, dataset.units)

    def has_next(self, dataset: Any, epoch: int) -> bool:
        unit = self.unit_in_advance(dataset, epoch)
        self.participant.units.put_back([unit] if unit else [])
        return unit is not None

    def log(self, values: dict[str, Any]) -> None:
        pass

    def share(self, name: str, values: tuple[float, ...]) -> None:
        if not values:
            self.participant.answers.newest[name] = self.dealer.shared.get(name, ())
        elif name.startswith("newest ") or name not in self.dealer.shared:
            self.dealer.shared[name] = values

    def ask_part(self, name: str, parts: int) -> Any:
        return SimpleNamespace(sums=self.dealer.shared[name]) if name in self.dealer.shared else None

    def step(self, tokens: int, *args: Any, **kwargs: Any) -> None:
        self.tokens += tokens
        self.dealer.done += self.participant.units.count_step()[0]


class Learner:
    """A script with prepared loaders."""

    def __init__(self, dealer: Dealer, index: int, *loaders: DataLoader[Any], base: int = 0) -> None:
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        engine = Engine(dealer, base)
        engine.replica.layout.names, engine.replica.parameters = zip(*self.model.named_parameters(), strict=True)
        self.script = PreparedScript(engine, [self.model], [self.optimizer], index, True)  # type: ignore[arg-type]
        self.loaders = prepare_loaders(loaders, self.script)

    def train(self) -> None:
        self.model(torch.ones(1, 1)).sum().backward()
        self.script._before_step()
        self.script._after_step(self.optimizer, None)


def numbers(n: int = SAMPLES) -> TensorDataset:
    return TensorDataset(torch.arange(n))


def learners(make: Any) -> list[Learner]:
    dealer = Dealer()
    return [Learner(dealer, index, *make()) for index in range(LEARNERS)]


def values(batches: Any) -> list[int]:
    return [int(value) for (batch,) in batches for value in batch]


def trained(learner: Learner, number: int = 0) -> Iterator[int]:
    """Train on one batch after the other, and yield its samples."""
    for (batch,) in learner.loaders[number]:
        learner.train()
        yield from map(int, batch)


def test_each_sample_is_trained_once_in_an_epoch() -> None:
    both = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])
    seen = [value for pair in zip(*map(trained, both), strict=True) for value in pair]
    assert sorted(seen) == list(range(SAMPLES))


def test_the_steps_of_a_learner_that_trains_alone_are_not_counted_for_the_others() -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH, shuffle=True))
    for _ in learner.loaders[0]:
        learner.script.engine.push_log.unsent.steps += 1
        learner.train()
        last = learner.script.steps
    assert last == SAMPLES // BATCH


def test_the_learner_that_asks_for_units_first_counts_the_steps_of_the_others_before_a_merge() -> None:
    learner = Learner(dealer := Dealer(), 0, DataLoader(numbers(400), BATCH, shuffle=True))
    engine = learner.script.engine
    engine.participant.units.put_back([dealer.take(0, 100) for _ in range(20)])  # it does not hear of later leases
    for _ in itertools.islice(learner.loaders[0], 5):
        engine.push_log.unsent.steps += 1
        learner.train()
        last = learner.script.steps
    assert last == 5 * LEARNERS


@pytest.mark.parametrize("untrained", [True, False])
def test_a_learner_that_has_joined_again_keeps_no_unit_of_its_old_lease(untrained: bool) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH, shuffle=True))
    batches, units = iter(learner.loaders[0]), learner.script.engine.participant.units
    next(batches)
    units.reset()
    learner.script.put_back([], untrained=untrained)
    assert not units.waiting


def test_a_first_learner_that_has_missed_epochs_says_so_and_counts_its_steps(capsys: pytest.CaptureFixture[str]) -> None:
    first, other = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])
    list(trained(first))
    for _ in range(3):
        list(trained(other))
    capsys.readouterr()
    for _ in range(2):
        list(trained(first))
    assert capsys.readouterr().err.count(BEHIND) == 1
    assert first.script.own_steps == SAMPLES // BATCH + 2  # a schedule compares this number with the calls of its `step`


def test_a_script_that_only_reads_its_data_gets_all_of_them() -> None:
    both = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])
    for learner in both:
        assert sorted(values(learner.loaders[0])) == list(range(SAMPLES))
    seen = [value for pair in itertools.zip_longest(*map(trained, both)) for value in pair if value is not None]
    assert sorted(seen) == list(range(SAMPLES))  # reading has used up no batch


def test_a_small_data_set_is_read_by_all_learners() -> None:
    for learner in learners(lambda: [DataLoader(numbers(3), BATCH, shuffle=True)]):
        assert sorted(values(learner.loaders[0])) == [0, 1, 2]


def test_a_script_that_never_leaves_evaluation_mode_trains_its_own_batches() -> None:
    both = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])
    for learner in both:
        learner.model.eval()
    seen = [value for pair in zip(*map(trained, both), strict=True) for value in pair]
    assert sorted(seen) == list(range(SAMPLES))


def test_two_loaders_of_equal_size_are_both_divided() -> None:
    both = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True) for _ in range(2)])
    seen: tuple[list[int], list[int]] = ([], [])
    for learner in both:
        for (a,), (b,) in zip(*learner.loaders, strict=False):
            learner.train()
            seen[0].extend(map(int, a))
            seen[1].extend(map(int, b))
            if len(seen[0]) % (SAMPLES // 2) == 0:
                break
    assert all(sorted(found) == list(range(SAMPLES)) for found in seen)


def again_and_again(loader: Any) -> Iterator[Any]:
    while True:
        yield from loader


def counted(loader: Any) -> Iterator[Any]:
    batches = iter(loader)
    for _ in range(len(loader)):
        yield (next(batches),)


# a script's loop over loaders of 22 and 14 batches -> each learner's steps in one pass
LOOPS = {
    "zip(large, small)": 7,
    "zip(small, large)": 7,
    "zip(cycle(small), large)": 11,
    "zip(large, cycle(small))": 11,
    "zip(large, again_and_again(small))": 11,
    "zip(again_and_again(large), small)": 7,
    "islice(zip(large), 8)": 8,
    "counted(large)": 11,
    "((next(iter(large)),) for _ in range(9))": 9,
}


def loop_of(learner: Learner, loop: str, passes: int) -> Iterator[tuple[int, list[int]]]:
    """Train with one of the LOOPS. Yield the pass and the samples of each step that counts."""
    small, large = sorted(learner.loaders, key=lambda loader: len(loader.sampler))
    for number in range(passes):
        for batches in eval(loop, {**globals(), **vars(itertools), "small": small, "large": large}):
            counts = not learner.script.ignores_steps
            learner.train()
            if counts:
                yield number, values(batches)


def two_loaders(dealt: str) -> list[DataLoader[Any]]:
    both = [DataLoader(TensorDataset(torch.arange(*span)), 1, shuffle=True) for span in ((0, 22), (100, 114))]
    return both if dealt == "large" else both[::-1]


@pytest.mark.parametrize("dealt", ["large", "small"])
@pytest.mark.parametrize("loop", LOOPS)
def test_every_pass_has_its_steps_and_new_samples_whatever_ends_the_loop(loop: str, dealt: str) -> None:
    both = learners(lambda: two_loaders(dealt))
    steps = list(zip(*(loop_of(learner, loop, 8) for learner in both), strict=True))
    for own in zip(*steps, strict=True):
        assert Counter(number for number, _ in own) == dict.fromkeys(range(8), LOOPS[loop])
    assert {sample for pair in steps for _, samples in pair for sample in samples} >= set(range(22))
    done = both[0].script.engine.dealer.done  # type: ignore[attr-defined]
    assert len(done) == len(set(done))
    for loader in both[0].loaders:  # a loop that only reads still gets each sample once
        assert sorted(values(loader)) == loader.dataset.tensors[0].tolist()


@pytest.mark.parametrize("dealt", ["large", "small"])
@pytest.mark.parametrize("loop", list(LOOPS)[:4])
def test_a_learner_that_comes_back_takes_the_remaining_steps_of_zipped_loaders(loop: str, dealt: str) -> None:
    dealer, share = Dealer(), LOOPS[loop]
    earlier = [loop_of(Learner(dealer, index, *two_loaders(dealt)), loop, 3) for index in range(LEARNERS)]
    list(zip(*earlier, strict=True))
    steps = list(loop_of(Learner(dealer, 1, *two_loaders(dealt), base=3 * share), loop, 5))
    takes_over = "cycle" in loop and dealt == "large"  # the other learner is gone
    assert Counter(number for number, _ in steps) == dict.fromkeys((3, 4), share * (1 + takes_over))
    assert len({max(samples) for number, samples in steps if number == 3}) > 4, "`cycle` repeats too few batches"


def test_a_learner_that_comes_back_gets_new_batches_from_a_new_iterator_in_each_step() -> None:
    dealer, loop = Dealer(), list(LOOPS)[-1]
    list(loop_of(Learner(dealer, 0, *two_loaders("large")), loop, 3))
    late, before = Learner(dealer, 1, *two_loaders("large"), base=27), len(dealer.done)
    steps = [samples[0] for _, samples in loop_of(late, loop, 2)]
    assert len(set(steps)) == len(steps) == len(dealer.done) - before == 16  # two steps show what the script does


@pytest.mark.parametrize("workers", [0, 1])
def test_a_second_loop_within_the_training_loop_uses_up_no_batch(workers: int) -> None:
    learner = learners(lambda: [DataLoader(numbers(), 2 * BATCH, shuffle=True, num_workers=workers)])[0]
    loader, seen = learner.loaders[0], []
    for batch, _ in zip(loader, loader, strict=True):  # as for mixup
        next(iter(loader))
        learner.train()
        seen += values([batch])
    assert sorted(seen) == list(range(SAMPLES)) and not learner.script.equal_parts


@pytest.mark.parametrize("base", [0, 3])
def test_a_script_that_keeps_the_iterator_of_a_first_look_trains_all_its_batches(base: int) -> None:
    dealer = Dealer()
    learner = Learner(dealer, 0, DataLoader(numbers(), BATCH, shuffle=True, num_workers=1), base=base)
    kept = iter(learner.loaders[0])
    next(kept)
    for _ in range(2):
        list(trained(learner))
    assert sorted(dealer.done) == list(itertools.product(range(2), range(SAMPLES // BATCH)))


def test_one_step_to_warm_up_leaves_the_rest_of_the_epoch_to_the_next_loop() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])[0]
    first = list(itertools.islice(trained(learner), BATCH))
    assert sorted([*first, *trained(learner)]) == list(range(SAMPLES))


def test_a_script_that_asks_for_too_many_batches_is_told_why_there_are_none() -> None:
    fast, slow = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])
    list(trained(fast))
    batches = iter(slow.loaders[0])
    with pytest.raises(StopIteration, match="fewer batches than len"):
        for _ in range(len(slow.loaders[0])):
            next(batches)
            slow.train()


def test_the_loader_that_shuffles_is_dealt_and_others_are_split() -> None:
    fast, _ = learners(lambda: [DataLoader(numbers(12), 3), DataLoader(numbers(), BATCH, shuffle=True)])
    assert sorted(trained(fast, 1)) == list(range(SAMPLES))  # it takes over the batches of the idle learner
    assert list(trained(fast, 0)) == [0, 1, 2, 6, 7, 8]


def test_lengths_are_those_of_the_last_pass() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True), DataLoader(numbers(), BATCH)])[0]
    train, test = learner.loaders
    assert len(train) == 5 and len(train.dataset) == 20
    under_way = trained(learner)
    assert len(list(itertools.islice(under_way, 12))) == 12 and len(train.dataset) == 20
    under_way.close()
    assert len(train) == 3 and len(train.dataset) == 12  # a script divides by this to print the mean over the pass
    with torch.no_grad():
        assert len(values(test)) == SAMPLES
    assert len(test) == 10 and len(test.dataset) == SAMPLES
    assert len(train) == 3
    torch.optim.SGD(learner.model.parameters(), lr=0.1)
    assert len(train) == 5  # a script makes a new schedule together with a new optimizer
    assert len(DataLoader(train.dataset)) == SAMPLES and isinstance(train.dataset, TensorDataset)


def test_a_script_that_leaves_out_its_first_batches_trains_a_part_of_the_others() -> None:
    both = learners(lambda: [DataLoader(numbers(), 1, shuffle=True)])

    def resumed(learner: Learner) -> Iterator[int]:
        for count, (batch,) in enumerate(learner.loaders[0]):
            if count >= 10:  # as scripts do that were interrupted in an epoch
                learner.train()
                yield int(batch)

    seen = [value for pair in itertools.zip_longest(*map(resumed, both)) for value in pair if value is not None]
    assert set(seen) == set(range(SAMPLES))
    assert len(seen) <= SAMPLES + LEARNERS  # each learner notices after one batch that the script trains


class Stateful(Sampler[list[int]]):
    """A batch sampler with random numbers of its own, which also shuffles its list in place."""

    def __init__(self, generator: Any) -> None:
        self.order = list(range(SAMPLES))
        self.generator = generator

    def __len__(self) -> int:
        return SAMPLES // BATCH

    def __iter__(self) -> Iterator[list[int]]:
        self.generator.shuffle(self.order)
        return iter([self.order[i : i + BATCH] for i in range(0, SAMPLES, BATCH)])


@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, np.random.RandomState])
def test_samplers_with_a_state_choose_the_same_batches_on_all_learners(make: Any) -> None:
    both = learners(lambda: [DataLoader(numbers(), batch_sampler=Stateful(make()))])
    list(both[0].loaders[0])  # one learner has used its sampler before
    seen = [value for pair in itertools.zip_longest(*map(trained, both)) for value in pair if value is not None]
    assert sorted(seen) == list(range(SAMPLES))


class Stream(IterableDataset[Any]):
    """Records that can only be read in order."""

    def __init__(self) -> None:
        self.stop = SAMPLES

    def __iter__(self) -> Iterator[Any]:
        return iter([(torch.tensor(i),) for i in range(self.stop)])


def test_records_of_a_stream_are_split_and_its_attributes_can_be_set() -> None:
    def limit(_: int) -> None:
        info = torch.utils.data.get_worker_info()
        assert info is not None
        info.dataset.stop = SAMPLES // 2  # type: ignore[attr-defined]

    both = learners(lambda: [DataLoader(Stream(), BATCH, num_workers=1, worker_init_fn=limit)])
    assert sorted(value for learner in both for value in trained(learner)) == list(range(SAMPLES // 2))


def test_all_learners_get_equally_many_batches_of_a_further_loader() -> None:
    for size, expected in ((2, [[0, 1], [0, 1]]), (12, [[0, 1, 2, 3, 8, 9, 10, 11], [0, 1, 2, 3, 4, 5, 6, 7]])):
        both = learners(
            lambda size=size: [DataLoader(numbers(), BATCH, shuffle=True), DataLoader(numbers(size), BATCH)]
        )
        assert [sorted(trained(learner, 1)) for learner in both] == expected
        assert sorted(values(both[1].loaders[1])) == list(range(size))


def test_models_and_schedulers_can_be_copied_and_saved() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])[0]
    learner.script.engine.lock = threading.Lock()  # type: ignore[attr-defined]  cannot be copied or saved
    scheduler = torch.optim.lr_scheduler.StepLR(learner.optimizer, 3)
    for found in (learner.model, scheduler, learner.optimizer):
        file = io.BytesIO()
        torch.save(found, file)
        file.seek(0)
        for copied in (copy.deepcopy(found), torch.load(file, weights_only=False)):
            assert copied.state_dict().keys() == found.state_dict().keys()
    assert copy.deepcopy(learner.model)(torch.ones(1, 1)).shape == (1, 1)


def test_a_learner_that_comes_back_trains_the_rest_of_a_stream() -> None:
    learner = Learner(Dealer(), 1, base=3)
    learner.loaders = prepare_loaders([DataLoader(Stream(), BATCH)], learner.script)
    assert len(list(trained(learner))) == SAMPLES // LEARNERS - 3 * BATCH
    assert not learner.script._hooked.skipping


def test_the_last_optimizer_step_on_a_batch_ends_its_unit() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])[0]
    engine, critic = learner.script.engine, torch.optim.SGD(learner.model.parameters(), lr=0.1)
    ended = []
    engine.step = lambda tokens, loss, ends_unit, **options: ended.append(ends_unit)  # type: ignore[method-assign]
    engine.replica.kind = "replicated"
    for _ in learner.loaders[0]:
        for optimizer in (critic, critic, learner.optimizer):
            learner.script._after_step(optimizer, None)
    assert ended[3:] == [False, False, True] * (len(ended) // 3 - 1)


def test_a_script_that_makes_an_optimizer_for_each_step_is_refused() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])[0]
    for _ in range(100):
        torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=0.1)  # other models do not matter
    with pytest.raises(UserError, match="make one, and change its learning rate"):
        for _ in range(100):
            learner.optimizer = torch.optim.SGD(learner.model.parameters(), lr=0.1)
            learner.train()


def test_steps_on_a_single_batch_count() -> None:
    learner = learners(lambda: [DataLoader(numbers(), BATCH, shuffle=True)])[0]
    under_way = iter(learner.loaders[0])
    next(under_way)
    for _ in range(100):
        learner.train()
    assert learner.script.own_steps > 80


def test_a_learner_that_comes_back_keeps_the_run_s_model_when_its_script_loads_a_checkpoint() -> None:
    saved = Learner(Dealer(), 0)
    saved.optimizer.param_groups[0]["lr"] = 0.05
    states = copy.deepcopy((saved.model.state_dict(), saved.optimizer.state_dict()))
    for base, kept in ((0, False), (3, True)):  # at the start of a run, the script may load a checkpoint
        learner = Learner(Dealer(), 1, base=base)
        before = learner.model.weight.clone()
        learner.model.load_state_dict(states[0])
        learner.optimizer.load_state_dict(states[1])
        assert torch.equal(learner.model.weight, before) == kept
        assert learner.optimizer.param_groups[0]["lr"] == 0.05
        learner.train()
        learner.model.load_state_dict(states[0])
        assert torch.equal(learner.model.weight, saved.model.weight)


@pytest.mark.parametrize("ends_well", [False, True])
def test_only_a_script_that_ends_by_itself_ends_late_learners(ends_well: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plesio.training.prepared.dealt.succeeded", SimpleNamespace(is_set=lambda: ends_well))
    dealer = Dealer()
    first, late = (Learner(dealer, index, DataLoader(numbers(), BATCH, shuffle=True), base=index) for index in range(2))
    first.script.engine.exit_requested, first.script.engine.epochs_trained = False, 0
    list(trained(first))
    first.script.at_exit()
    late.script.engine.participant.units.epochs = first.script.engine.epochs_trained
    list(trained(late))  # the replay
    with pytest.raises(SystemExit) if ends_well else contextlib.nullcontext():
        assert len(list(trained(late))) == SAMPLES


def test_a_file_that_is_saved_is_never_seen_half_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(obj: Any, f: Any, *args: Any) -> None:
        Path(f).write_bytes(b"half")
        raise OSError("the disk is full")

    path = tmp_path / "checkpoint.pt"
    monkeypatch.setattr(torch, "save", torch.save)  # restored after the test
    save_whole_files()
    path.touch(0o600)
    torch.save({"epoch": 1}, path)
    assert path.stat().st_mode & 0o777 == 0o600
    monkeypatch.setattr(torch, "save", fail)
    save_whole_files()
    with pytest.raises(OSError, match="full"):
        torch.save({"epoch": 2}, path)
    assert torch.load(path) == {"epoch": 1} and list(tmp_path.iterdir()) == [path]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a link away")
def test_a_save_follows_only_the_users_own_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def as_a_careful_kernel(obj: Any, f: Any) -> None:
        with open(os.open(f, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW), "wb") as file:
            file.write(obj)

    monkeypatch.setattr(torch, "save", as_a_careful_kernel)
    save_whole_files()
    tmp_path.chmod(0o1777)
    (secret := tmp_path / "secret").write_bytes(b"secret")
    for name in ("planted.pt", f"model.pt.{os.getpid()}.part"):
        (tmp_path / name).symlink_to(secret)
        os.lchown(tmp_path / name, 60001, 60001)
    with pytest.raises(OSError, match=r"planted\.pt"):
        torch.save(b"weights", tmp_path / "planted.pt")
    (tmp_path / "own.pt").symlink_to("model.pt")
    torch.save(b"weights", tmp_path / "own.pt")
    assert (secret.read_bytes(), (tmp_path / "model.pt").read_bytes()) == (b"secret", b"weights")
    (bait := tmp_path / "bait.pt").touch()
    os.chown(bait, 60001, 60001)
    bait.chmod(0o4777)
    with contextlib.suppress(PermissionError):  # the kernel may protect such files
        torch.save(b"weights", bait)
    assert bait.stat().st_uid == 60001


def test_a_save_respects_read_only_files_and_folders(tmp_path: Path) -> None:
    program = """if True:
        import contextlib, os, torch
        from plesio.training.prepared.checkpoints import save_whole_files
        save_whole_files()
        os.chmod(".", 0o777)
        torch.save(0, "first.pt")  # imports all that a save needs
        if os.getuid() == 0:
            os.setuid(60001)
        os.mkdir("closed")
        for path in "best.pt", "closed/last.pt":
            torch.save(1, path)
        os.chmod("best.pt", 0o444)
        os.chmod("closed", 0o555)
        with contextlib.suppress(RuntimeError):
            torch.save(2, "best.pt")
        torch.save(2, "closed/last.pt")
        os.chmod("closed", 0o755)
    """
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=100)
    assert (torch.load(tmp_path / "best.pt"), torch.load(tmp_path / "closed/last.pt")) == (1, 2)


def test_the_replaced_functions_of_torch_can_be_pickled_and_fill_an_open_file(monkeypatch: pytest.MonkeyPatch) -> None:
    originals = torch.serialization.save, torch.serialization.load
    monkeypatch.setattr(torch, "save", torch.save)  # restored after the test
    monkeypatch.setattr(torch, "load", torch.load)
    save_whole_files()
    loads.watch()
    for function in (*originals, torch.save, torch.load):
        assert pickle.loads(pickle.dumps(function)).__name__ == function.__name__  # noqa: S301
    with tempfile.NamedTemporaryFile() as file:
        torch.save([1], file.name)
        assert torch.load(file) == [1]
    with tempfile.TemporaryFile() as nameless:
        torch.save([2], f"/proc/self/fd/{nameless.fileno()}")
        assert torch.load(nameless) == [2]


def test_a_learner_that_comes_back_reads_all_data() -> None:
    learner = Learner(Dealer(), 1, DataLoader(numbers(), BATCH, shuffle=True), base=3)
    learner.script.engine.participant.units.seed = 0  # not known before the first answer of the coordinator
    take = learner.script.engine.next_unit

    def answer(*args: Any, **kwargs: Any) -> Any:
        learner.script.engine.participant.units.seed = 5
        return take(*args, **kwargs)

    learner.script.engine.next_unit = answer  # type: ignore[method-assign]
    assert sorted(values(learner.loaders[0])) == list(range(SAMPLES))


class Buckets(Sampler[list[int]]):
    """A batch sampler whose length is only an estimate. Its order depends on `epoch`, as after `set_epoch`."""

    def __init__(self, count: int) -> None:
        self.count, self.epoch = count, 0

    def __len__(self) -> int:
        return 6

    def __iter__(self) -> Iterator[list[int]]:
        order = np.random.default_rng(self.epoch).permutation(SAMPLES).tolist()
        return (order[index :: self.count] for index in range(self.count))


@pytest.mark.parametrize("count", [4, 6, 7, 20])
def test_each_sample_is_trained_once_whatever_length_a_sampler_claims(count: int) -> None:
    both = learners(lambda: [DataLoader(numbers(), batch_sampler=Buckets(count))])
    for epoch in range(1, 3):
        next(iter(both[0].loaders[0]))  # one learner looks at a batch before `set_epoch`
        for learner in both:
            learner.loaders[0].batch_sampler.epoch = epoch
        seen = [value for pair in itertools.zip_longest(*map(trained, both)) for value in pair if value is not None]
        assert sorted(seen) == list(range(SAMPLES))


@pytest.mark.parametrize("workers", [0, 1])
def test_a_loop_that_ends_within_a_unit_of_several_batches_continues_with_the_next_batch(workers: int) -> None:
    dealer, seen = Dealer(), []
    learner = Learner(dealer, 0, DataLoader(numbers(), batch_sampler=Buckets(20), num_workers=workers))
    for _ in range(10):
        for step, (batch,) in enumerate(learner.loaders[0]):
            if step == 2:
                break
            learner.train()
            seen += batch.tolist()
    assert sorted(seen) == list(range(SAMPLES))
    assert dealer.done == [(0, index) for index in range(6)]


def test_a_batch_is_the_last_one_if_only_units_without_a_batch_follow() -> None:
    dealer = Dealer()
    dealer.free[0] = deque([1, 2, 4])  # of the six units, the odd ones have a batch
    learner = Learner(dealer, 0, DataLoader(numbers(), batch_sampler=Buckets(3)))
    assert {learner.loaders[0].last for _ in trained(learner)} == {True}


class NextQuarter(Sampler[int]):
    """Yields another quarter of the samples in each loop."""

    def __init__(self) -> None:
        self.loops = 0

    def __len__(self) -> int:
        return SAMPLES // 4

    def __iter__(self) -> Iterator[int]:
        self.loops += 1
        return iter(range(self.loops - 1, SAMPLES, 4))


def test_a_sampler_that_counts_its_loops_goes_on_in_each_epoch() -> None:
    both = learners(lambda: [DataLoader(numbers(), 2, sampler=NextQuarter())])
    for epoch in range(4):
        seen = [value for pair in itertools.zip_longest(*map(trained, both)) for value in pair if value is not None]
        assert sorted(seen) == list(range(epoch, SAMPLES, 4))


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("collate", [list, lambda x: torch.tensor([x] * 7)], ids=["no tensor", "time first"])
def test_an_evaluation_weighs_a_batch_by_its_samples(collate: Any, shared: bool) -> None:
    values = [0.0] * 8 + [1.0] * 2
    asked: list[tuple[float, float]] = []

    def ask_part(name: str, parts: int, done: int = -1, weight: float = 0.0, sums: Any = (0.0,), **_: Any) -> Any:
        asked.append((weight, sums[0]))
        weight, total = map(sum, zip(*asked, strict=True))
        return SimpleNamespace(part=done + 1 if done + 1 < parts else None, weight=weight, sums=(total,))

    engine: Any = SimpleNamespace(ask_part=ask_part) if shared else None
    loader: Any = DataLoader(values, batch_size=8, collate_fn=collate)  # type: ignore[arg-type]
    assert evaluate(engine, loader, lambda batch: float(torch.as_tensor(batch).mean()), "1", 2) == pytest.approx(0.2)


def test_an_evaluation_does_not_count_samples_that_the_collate_function_drops() -> None:
    values = [0.0] * 8 + [1.0] * 2 + [-1.0] * 6
    loader: Any = DataLoader(values, 8, collate_fn=lambda x: torch.tensor([v for v in x if v >= 0]))  # type: ignore
    assert evaluate(None, loader, lambda batch: float(batch.mean()), "1", 2) == pytest.approx(0.2)


def test_learners_measure_each_sample_of_a_shuffled_evaluation_once() -> None:
    seen: list[int] = []
    for index in range(2):
        torch.manual_seed(index)
        answers = iter([*range(index, 10, 2), None])
        engine: Any = SimpleNamespace(
            ask_part=lambda *_, own=answers, **__: SimpleNamespace(part=next(own), weight=1, sums=(0,))
        )
        evaluate(engine, DataLoader(numbers(), BATCH, shuffle=True), lambda x: seen.extend(x[0].tolist()) or 0, "1", 2)
    assert sorted(seen) == list(range(SAMPLES))


def test_an_evaluation_weighs_ready_made_batches_by_their_length() -> None:
    loader: Any = DataLoader([torch.zeros(8), torch.ones(2)], collate_fn=lambda x: x[0])  # type: ignore[arg-type]
    assert evaluate(None, loader, lambda batch: float(batch.mean()), "1", 2) == pytest.approx(0.2)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_an_evaluation_counts_the_rows_that_the_collate_function_joins(size: int) -> None:
    recordings: Any = [torch.full((frames, 5), float(frames)) for frames in range(1, 8)]
    loader = DataLoader(recordings, size, collate_fn=lambda x: (torch.cat(x), torch.cat(x)[:, 0]))
    assert evaluate(None, loader, lambda batch: float(batch[1].mean()), "1", 2) == pytest.approx(5)


@pytest.mark.parametrize("collate", [torch.cat, torch.stack, list, lambda x: torch.stack(x, 1), lambda x: torch.cat(x, 1)])
@pytest.mark.parametrize("width", [1, 4])
def test_an_evaluation_counts_full_batches_and_the_last_one_alike(collate: Any, width: int) -> None:
    samples: Any = [torch.full((5, width), float(n == 8)) for n in range(9)]
    found = evaluate(None, DataLoader(samples, 4, collate_fn=collate), lambda batch: float(batch[0].mean()), "1", 2)
    assert found == pytest.approx(1 / 9)


def test_an_evaluation_takes_a_list_of_batches() -> None:
    batches: Any = [torch.zeros(8), torch.ones(2)]
    assert evaluate(Engine(Dealer(), 0), batches, lambda x: float(x.mean()), "1", 2) == pytest.approx(0.2)  # type: ignore


@pytest.mark.parametrize("is_loader", [False, True])
def test_a_later_loader_that_was_not_prepared_gets_a_warning(is_loader: bool, capsys: Any) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH))
    _held_out = iter(DataLoader(numbers(), 2))  # as with persistent workers
    for source in (learner.loaders[0], DataLoader(numbers(), 2) if is_loader else range(10)):
        for _ in source:
            learner.train()
    assert capsys.readouterr().err.count("that run.prepare(...) did not get") == is_loader


@pytest.mark.parametrize("source", ["prepared", "original"])
def test_training_with_a_new_loader_for_prepared_data_gets_a_warning(source: str, capsys: Any) -> None:
    learner = Learner(Dealer(), 0, original := DataLoader(numbers(), BATCH))
    for _ in DataLoader((original if source == "original" else learner.loaders[0]).dataset, 2):
        learner.train()
    assert capsys.readouterr().err.count("a new DataLoader for the data of a prepared one") == 1


class Rotating:
    """A sampler that counts its own epochs, at their ends."""

    def __init__(self) -> None:
        self.loops = 0

    def __len__(self) -> int:
        return 4 * LEARNERS

    def __iter__(self) -> Iterator[int]:
        yield from ((index + self.loops) % len(self) for index in range(len(self)))
        self.loops += 1


def lightnings_epochs(index: int, skipped: int, every: int, **order: Any) -> list[list[int]]:
    """Return a learner's samples in three epochs with equal parts. Lightning reloads the loader after `every` epochs."""
    learner, epochs = Learner(Dealer(), index), []
    trainer = SimpleNamespace(reload_dataloaders_every_n_epochs=every, current_epoch=0)
    run: Any = SimpleNamespace(script=learner.script)
    learner.loaders = [EpochLoader(None, run, trainer, lambda: 4 * (len(epochs) >= skipped), lambda: 4 * LEARNERS)]
    for epoch in range(3):
        trainer.current_epoch = epoch
        if epoch % every == 0:
            learner.loaders[0].reload(DataLoader(numbers(4 * LEARNERS), **order))
        epochs.append(values([next(iter(learner.loaders[0]))]) if epoch < skipped else list(trained(learner)))
    return epochs


@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize("order", [lambda: {"shuffle": True}, lambda: {"sampler": Rotating()}], ids=["shuffle", "counter"])
def test_a_late_learner_has_the_others_order_in_lightnings_reloaded_loaders(every: int, order: Any) -> None:
    parts = [lightnings_epochs(index, min(index, 1), every, **order()) for index in range(LEARNERS)]
    for epoch in (1, 2):
        assert sorted(sample for part in parts for sample in part[epoch]) == list(range(4 * LEARNERS))
    assert parts[0][1] != parts[0][2]


def test_a_stream_that_goes_beyond_the_option_epochs_gets_a_warning(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    monkeypatch.setattr(PreparedScript, "epochs", 2)
    learner, warned = Learner(Dealer(), 0, DataLoader(Stream(), BATCH)), []
    for _ in range(4):
        list(trained(learner))
        warned.append("`--epochs` does not end" in capsys.readouterr().err)
    assert warned == [False, False, True, False]


@pytest.mark.parametrize(("pushed", "equal_parts"), [(0, False), (1, False), (1, True)])
def test_a_replay_undoes_an_edit_before_the_step_unless_the_epoch_is_new(pushed: int, equal_parts: bool) -> None:
    """With equal parts, a schedule-free optimizer's `eval()` between epochs stays, so its `train()` must stay, too."""
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH, shuffle=True), base=1)
    engine: Any = learner.script.engine
    learner.script._early.end()
    learner.script.equal_parts = equal_parts
    vars(engine.replica).update(
        kind="replicated", layout=Layout.of(dict(learner.model.named_parameters())), anchor=torch.zeros(2)
    )
    engine.replica.optimizers.steppers, engine.participant.units.pushed = [], pushed
    edits = engine.participant.edits = WeightEdits(engine.replica)
    learner.model.weight.data.fill_(8)
    next(batches := iter(learner.loaders[0]))
    learner.model.weight.data.mul_(0.5)
    with edits.stepping(ignored=True):
        assert learner.model.weight.item() == (8 if pushed and not equal_parts else 4)
    batches.close()
