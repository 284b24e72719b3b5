"""Loaders whose batches the coordinator cannot deal: what each learner gets, and where a late learner continues."""

from __future__ import annotations

import gc
import itertools
import random
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, SequentialLR
from torch.utils.data import BatchSampler, ChainDataset, DataLoader, IterableDataset

from plesio.records import NO_PART, DataPosition
from plesio.training.prepared.accelerated import AcceleratedLoader
from tests.unit.training.test_prepared_loader import (
    BATCH,
    SAMPLES,
    Dealer,
    Learner,
    again_and_again,
    learners,
    numbers,
    trained,
    values,
)

OWN = list(range(0, SAMPLES, 2))  # the samples of learner 0 in each epoch of a stream


@pytest.fixture(autouse=True, scope="module")
def restored_constructors() -> Iterator[None]:
    """Each script wraps some constructors of torch. Hundreds of such wrappers would exceed the recursion limit."""
    Learner(Dealer(), 0)  # imports much of torch
    gc.freeze()  # each script searches all other objects for schedulers
    with pytest.MonkeyPatch.context() as patch:
        for kind in (torch.optim.Optimizer, LRScheduler, SequentialLR, ChainedScheduler):
            patch.setattr(kind, "__init__", kind.__init__)
        yield


class Stream(IterableDataset[Any]):
    def __init__(self, length: int = SAMPLES) -> None:
        self.length = length

    def __iter__(self) -> Iterator[tuple[int]]:
        return ((n,) for n in range(self.length))


def with_stream(dealer: Dealer, base: int = 0) -> Learner:
    return Learner(dealer, 0, DataLoader(Stream()), base=base)


def counted_samples(learner: Learner, group: int = 1, reads_ahead: bool = False, steps: int = 999) -> list[int]:
    """Train for four epochs or `steps` steps, with `group` batches in a step. Return the samples that count."""
    found = []
    for _ in range(4):
        batches, samples = learner.loaders[0], []
        if reads_ahead:
            batches = (batch for batch, _ in itertools.pairwise(itertools.chain(batches, [None])))
        for (batch,) in batches:
            samples.append(int(batch))
            learner.model(torch.ones(1, 1)).sum().backward()
            if len(samples) % group == 0:
                found += [] if learner.script.ignores_steps else samples[-group:]
                learner.train()
                if len(found) == steps * group:
                    return found
    return found


def restarted(learner: Learner, base: int, *, own: bool = True) -> Learner:
    """Return a learner that gets the position of `learner`. Without `own`, it is a new learner, which gets no steps."""
    dealer, position = Dealer(), learner.script.engine.push_log.position
    dealer.position = position if own else DataPosition(None, position.batches)
    return Learner(dealer, 0, learner.loaders[0]._loader, base=base)


def test_a_new_learner_skips_all_batches_of_each_step() -> None:
    counted_samples(first := with_stream(Dealer()), 4)
    late = restarted(first, base=12, own=False)
    assert counted_samples(late, 4) == (4 * OWN)[4 * 13 :]  # a late learner's first step is ignored
    assert not late.script.late


@settings(max_examples=20, deadline=None)
@example([39], 1, True, True)
@given(st.lists(st.integers(3, 25), max_size=3), st.sampled_from([1, 4]), st.booleans(), st.booleans())
def test_restarts_neither_skip_nor_repeat_a_record(lives: list[int], group: int, reads_ahead: bool, stream: bool) -> None:
    loader = DataLoader(Stream()) if stream else DataLoader(numbers(), batch_sampler=WithoutLength(torch.arange, 1))
    learner, found = Learner(Dealer(), 0, loader), []
    for steps in lives:
        found += (new := counted_samples(learner, group, reads_ahead, steps))
        if not new:
            break
        learner = restarted(learner, base=30)  # the mean of all learners' steps does not matter
    else:
        found += counted_samples(learner, group, reads_ahead)
    assert found == 4 * OWN


@pytest.mark.parametrize("streams", [1, 2])
@pytest.mark.parametrize("steps", [7, 20, 45])
def test_a_restarted_learner_in_eval_mode_continues_its_stream(steps: int, streams: int) -> None:
    dealer, found = Dealer(), []
    for base, limit in ((0, steps), (30, 999)):
        learner = Learner(dealer, 0, *(DataLoader(Stream()) for _ in range(streams)), base=base)
        learner.model.eval()
        assert sorted(seen := values(learner.loaders[-1])) == list(range(SAMPLES))
        assert streams == 1 or seen == list(range(SAMPLES))  # a validation stream keeps its order
        found += counted_samples(learner, steps=limit)
        dealer.position = learner.script.engine.push_log.position
    assert found == 4 * OWN


@pytest.mark.parametrize(("interval", "evaluates"), [(1, True), (2, True), (10, True), (2, False), (10, False)])
@pytest.mark.parametrize("batches", [1, 25])
@pytest.mark.parametrize("steps", [33, 65])
def test_a_cycled_validation_stream_loses_no_record(steps: int, batches: int, interval: int, evaluates: bool) -> None:
    def records(learner: Learner) -> Iterator[int]:
        held_out = again_and_again(learner.loaders[1])
        for number, (batch,) in enumerate(batch for _ in range(4) for batch in learner.loaders[0]):
            counts = not learner.script.ignores_steps
            learner.train()
            yield from [int(batch)] * counts
            if number % interval == 0:
                learner.model.train(not evaluates)
                values(itertools.islice(held_out, batches))
                learner.model.train()

    dealer, found = Dealer(), []
    for base, limit in ((0, steps), (30, None)):
        learner = Learner(dealer, 0, DataLoader(Stream()), DataLoader(Stream()), base=base)
        found += itertools.islice(records(learner), limit)
        dealer.position = learner.script.engine.push_log.position
    assert found == 4 * OWN


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("steps", [7, 20, 65])
def test_a_short_cycled_stream_costs_a_long_one_no_record_after_a_restart(steps: int, order: int) -> None:
    (dealer := Dealer()).position = DataPosition(steps, (1.0, 1.0))
    late, found = Learner(dealer, 0, DataLoader(ChainDataset([Stream()] * 4)), DataLoader(Stream()), base=30), []
    for batches in zip(*[late.loaders[0], again_and_again(late.loaders[1])][::order], strict=False):
        found += [] if late.script.ignores_steps else values(batches[::order][:1])
        late.train()
    assert found == (4 * OWN)[steps:]


@pytest.mark.parametrize("main", [0, 1])
@pytest.mark.parametrize("is_old", [False, True])
def test_steps_on_another_stream_cause_a_warning_and_no_lost_record(main: int, is_old: bool, capsys: Any) -> None:
    dealer, counts = Dealer(), []
    for base, epochs in ((0, 3), (30, 4)):
        learner = Learner(dealer, 0, DataLoader(Stream()), DataLoader(Stream()), base=base)
        extra = trained(learner, 1 - main)
        for sample in (sample for _ in range(epochs) for sample in trained(learner, main)):
            counts.append(not learner.script.replaying)
            if sample == 20:
                next(extra, None)
        saved = learner.script.engine.push_log.position
        dealer.position = DataPosition(saved.steps, saved.batches, saved.idle) if is_old else saved
    assert sum(counts) == 4 * len(OWN) - 3 * is_old
    assert "only estimate its position" in capsys.readouterr().err


def steps_with_two_streams(learner: Learner, interval: int, together: bool) -> Iterator[dict[int, Any]]:
    """Yield the batches of each step, by loader. The second loader is cycled, and used after every `interval` batches."""
    second = again_and_again(learner.loaders[1])
    for number, batch in enumerate((batch for _ in range(4) for batch in learner.loaders[0]), 1):
        yield {0: batch, 1: next(second)} if together and number % interval == 0 else {0: batch}
        if not together and number % interval == 0:
            yield {1: next(second)}


def counted_in_lives(lengths: list[int], lives: list[Any], steps: Any) -> list[list[int]]:
    """Restart a learner after each number of steps in `lives`. Return the counted samples of each stream."""
    dealer, found = Dealer(), [[] for _ in lengths]
    for base, life in enumerate(lives):
        learner = Learner(dealer, 0, *(DataLoader(Stream(length)) for length in lengths), base=base)
        position = learner.script.position
        for batches in steps(learner):
            for number, batch in batches.items():
                found[number] += [] if learner.script.ignores_steps else values([batch])
            learner.train()
            if position.steps - position.joined == life:
                break
        dealer.position = getattr(learner.script.engine.push_log, "position", dealer.position)
    return found


@settings(max_examples=40, deadline=None)
@example([38, 30], 1, False, 14)
@example([38, 30], 1, True, 100)
@given(st.lists(st.integers(12, 38), max_size=2), st.sampled_from([1, 2, 5]), st.booleans(), st.integers(4, 200))
def test_a_second_stream_costs_the_first_no_record(lives: list[int], interval: int, together: bool, length: int) -> None:
    found = counted_in_lives([SAMPLES, length], [*lives, None], lambda x: steps_with_two_streams(x, interval, together))
    assert found[0] == 4 * OWN


@pytest.mark.parametrize("lengths", [[9999, 9999, 9999], [9999, 14, 6]])
@pytest.mark.parametrize("seed", range(3))
def test_each_stream_of_a_mixture_continues_at_its_own_position(seed: int, lengths: list[int]) -> None:
    def steps(learner: Learner) -> Iterator[dict[int, Any]]:
        streams = [again_and_again(loader) for loader in learner.loaders]
        return ({n: next(streams[n])} for n in generator.choices(range(3), (5, 4, 1), k=999))

    generator = random.Random(seed)
    for found, length in zip(counted_in_lives(lengths, [70, 30, 50], steps), lengths, strict=True):
        assert found and found == [2 * n % length for n in range(len(found))]


@pytest.mark.parametrize("live", [1, 2])
def test_a_stream_counts_no_steps_for_learners_that_have_ended(live: int) -> None:
    learner = with_stream(Dealer())
    learner.script.engine.arrivals.live = live
    for _ in trained(learner):
        learner.script.engine.push_log.unsent.steps += 1
    assert learner.script.steps == live * len(OWN)


def test_a_learner_that_may_take_over_dealt_batches_continues_at_the_mean_step() -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH, shuffle=True), DataLoader(Stream()))
    for _ in zip(learner.loaders[0], itertools.cycle(learner.loaders[1]), strict=False):
        learner.train()
    assert learner.script.engine.push_log.position == DataPosition(None, (1.0, 1.0))


@pytest.mark.parametrize("lives", [[7], [20], [27, 24], [79]])
@pytest.mark.parametrize("mean", [3, 60])
def test_a_zip_continues_at_its_own_step_whatever_the_others_have_trained(lives: list[int], mean: int) -> None:
    dealer, loaders = Dealer(), (DataLoader(numbers()), DataLoader(numbers()))
    for number, life in enumerate([*lives, None]):
        learner = Learner(dealer, 0, *loaders, base=mean if number else 0)
        for _ in (pair for _ in range(4) for pair in zip(*learner.loaders, strict=False)):
            learner.train()
            if learner.script.position.steps - learner.script.position.joined == life:
                break
        dealer.position = getattr(learner.script.engine.push_log, "position", None)
    assert len(set(dealer.done)) == len(dealer.done) == 4 * len(OWN)


def test_a_late_learner_that_reads_ahead_skips_its_epochs() -> None:
    assert counted_samples(with_stream(Dealer(), base=45), reads_ahead=True) == (4 * OWN)[45:]


@pytest.mark.parametrize("base", [7, 20, 45])
@pytest.mark.parametrize("looks_at", [1, SAMPLES])
def test_a_look_at_the_data_changes_nothing_for_a_late_learner(base: int, looks_at: int) -> None:
    late = with_stream(Dealer(), base)
    seen = values(late.loaders[0] if looks_at == SAMPLES else itertools.islice(late.loaders[0], 1))
    assert len(seen) == len(set(seen)) == looks_at
    assert counted_samples(late) == counted_samples(with_stream(Dealer(), base))


def test_a_look_at_the_data_in_each_epoch_does_not_use_up_the_missed_batches() -> None:
    late, lengths = with_stream(Dealer(), base=65), []
    for _ in range(4):
        next(iter(late.loaders[0]))
        lengths.append(len(list(trained(late))))
    assert lengths == [1, 1, 1, 15]


@pytest.mark.parametrize("base", [7, 45])
def test_a_kept_iterator_does_not_use_up_the_missed_batches(base: int) -> None:
    late = with_stream(Dealer(), base)
    next(kept := iter(late.loaders[0]))
    assert counted_samples(late) == (4 * OWN)[base:]
    kept.close()


def test_a_late_trainer_skips_all_finished_epochs_of_a_stream() -> None:
    late, counted = with_stream(Dealer(), base=65), []
    late.loaders[0].trains = True
    for _ in range(4):
        for (batch,), _last in AcceleratedLoader(None, late.loaders[0], late.script)._marked():
            counted += [] if late.script.ignores_steps else [int(batch)]
            late.train()
    assert counted == OWN[5:]


def test_a_late_learner_knows_of_groups_that_have_become_smaller() -> None:
    first = with_stream(Dealer())
    for group in (4, 4, 4, 4, 2):  # 400 batches in 120 steps
        counted_samples(first, group)
    assert first.script.engine.push_log.position.batches[0] == pytest.approx(400 / 120, rel=0.02)


class WithoutLength:
    def __init__(self, order: Any, size: int = BATCH) -> None:
        self.order, self.size = order, size

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self.order(SAMPLES).view(-1, self.size).tolist())


@pytest.mark.parametrize("shuffles", [False, True])
def test_a_sampler_without_a_length_is_divided_or_causes_a_warning(shuffles: bool, capsys: Any) -> None:
    sampler = WithoutLength(torch.randperm if shuffles else torch.arange)
    both = learners(lambda: [DataLoader(numbers(), batch_sampler=sampler)])
    loops = [value for learner in both for value in trained(learner)], values(both[0].loaders[0])
    assert shuffles or all(sorted(seen) == list(range(SAMPLES)) for seen in loops)
    assert capsys.readouterr().err.count("were trained twice") == shuffles * len(both)


class Crops(list[Any]):
    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def __getitem__(self, _: Any) -> Any:
        return (self.generator.getrandbits(60),)


@pytest.mark.parametrize("workers", [0, 1])
def test_a_late_learner_does_not_repeat_the_random_numbers_of_skipped_batches(workers: int) -> None:
    def first_five(base: int) -> set[int]:
        data: Any = Crops(random if workers else random.Random(0))
        loader = DataLoader(data, sampler=range(10**9), num_workers=workers, generator=torch.Generator().manual_seed(0))
        return set(values(itertools.islice(Learner(Dealer(), 0, loader, base=base).loaders[0], 5)))

    assert not first_five(0) & first_five(5)


def at_own_step(steps: int, streams: int = 1) -> Learner:
    (dealer := Dealer()).position = DataPosition(steps, (1.0,) * streams)
    return Learner(dealer, 0, *(DataLoader(Stream()) for _ in range(streams)), base=30)


@pytest.mark.parametrize("steps", [1, 19, 20, 21, 40])
def test_zipped_streams_stay_paired_after_a_restart(steps: int) -> None:
    late, pairs = at_own_step(steps, streams=2), []
    for _ in range(4):
        for (first,), (second,) in zip(*late.loaders, strict=False):
            pairs += [] if late.script.ignores_steps else [(int(first), int(second))]
            late.train()
    assert pairs == [(n, n) for n in (4 * OWN)[steps:]]


@pytest.mark.parametrize("group", [1, 4])
def test_a_late_learner_warns_if_it_has_skipped_too_few_batches(group: int, capsys: pytest.CaptureFixture[str]) -> None:
    counted_samples(with_stream(Dealer(), base=12), group)
    assert capsys.readouterr().err.count("were trained twice") == (group > 1)


@pytest.mark.parametrize("limit", [5, None])
def test_a_restarted_learner_warns_if_a_counter_ends_its_epochs(limit: int | None, capsys: Any) -> None:
    late = at_own_step(7)
    for _ in range(3):
        list(itertools.islice(trained(late), limit))
    assert capsys.readouterr().err.count("more epochs than planned") == bool(limit)


@pytest.mark.parametrize("steps", [7, 20])
def test_a_learner_warns_if_a_checkpoint_is_ahead_of_its_position(steps: int, capsys: Any) -> None:
    list(trained(first := with_stream(Dealer())))
    at_own_step(steps).optimizer.load_state_dict(first.optimizer.state_dict())
    assert ("steps ahead" in capsys.readouterr().err) == (steps < 20)


@pytest.mark.parametrize("part", [1, NO_PART])
def test_an_added_learner_reads_its_part_or_says_that_it_has_none(part: int, capsys: Any) -> None:
    (dealer := Dealer()).part = part
    samples = counted_samples(Learner(dealer, 1234, DataLoader(Stream())))
    assert samples == 4 * [n + (part == 1) for n in OWN]
    assert capsys.readouterr().err.count("reads another learner's part") == (part == NO_PART)


@pytest.mark.parametrize("group", [1, 4])
@pytest.mark.parametrize("looks_at", [0, 1, SAMPLES + 1])
def test_a_late_learner_trains_all_of_a_new_part(group: int, looks_at: int) -> None:
    (dealer := Dealer()).position = DataPosition(0, (group,))
    late = Learner(dealer, 0, DataLoader(Stream()), base=30)
    seen = values(itertools.islice(late.loaders[0], looks_at))
    assert len(seen) == len(set(seen)) == min(looks_at, SAMPLES)
    assert counted_samples(late, group) == 4 * OWN


@pytest.mark.parametrize(("workers", "limit"), [(0, None), (1, None), (0, SAMPLES // 2)])
@pytest.mark.parametrize("seed", [0, None])
def test_a_shuffled_stream_is_divided_or_causes_a_warning(seed: Any, workers: int, limit: Any, capsys: Any) -> None:
    class Shuffled(IterableDataset[Any]):
        def __len__(self) -> int:
            return SAMPLES

        def __iter__(self) -> Iterator[tuple[int]]:
            return ((n,) for n in random.Random(seed).sample(range(SAMPLES), SAMPLES))

    both = learners(lambda: [DataLoader(Shuffled(), 3, num_workers=workers)])
    seen = [value for learner in 2 * both for value in itertools.islice(trained(learner), limit)]
    assert seed is None or sorted(seen) == sorted(2 * [*range(SAMPLES)])
    assert capsys.readouterr().err.count("were trained twice") == (seed is None)


@pytest.mark.parametrize("reads_ahead", [False, True])
def test_a_late_learner_begins_a_new_part_only_once(reads_ahead: bool) -> None:
    class Counting(IterableDataset[Any]):
        epochs = itertools.count()

        def __iter__(self) -> Iterator[tuple[int]]:
            first = SAMPLES * next(self.epochs)
            return ((first + n,) for n in range(SAMPLES))

    (dealer := Dealer()).position = DataPosition(0, (1.0,))
    late = Learner(dealer, 0, DataLoader(Counting()), base=30)
    assert sorted(counted_samples(late, reads_ahead=reads_ahead)) == list(range(0, 4 * SAMPLES, 2))


def test_a_checkpoint_after_an_epoch_is_right_although_a_second_loader_stays_open() -> None:
    first = Learner(Dealer(), 0, DataLoader(Stream()), DataLoader(Stream()))
    next(held_out := again_and_again(first.loaders[1]))
    assert list(trained(first)) == list(trained(first)) == OWN and next(held_out)
    (late := at_own_step(47, streams=2)).optimizer.load_state_dict(first.optimizer.state_dict())
    assert counted_samples(late, steps=13) == OWN[7:] and late.script.own_steps == 14


def test_a_stream_with_a_phase_of_its_own_makes_no_other_stream_repeat() -> None:
    def steps(learner: Learner) -> Iterator[dict[int, Any]]:
        yield from ({1: batch} for batch in learner.loaders[1])
        yield from steps_with_two_streams(learner, 4, together=True)

    assert len(counted_in_lives([SAMPLES, 12], [70, None], steps)[0]) <= 4 * len(OWN)


def with_checkpoints(learner: Learner, form: str, saved: dict[str, Any], steps: int | None) -> list[tuple[int, int]]:
    """Continue with the saved epoch, and save after every fifth batch. Return (epoch, sample) for `steps` counted steps."""
    found, second = [], again_and_again(learner.loaders[1])
    if saved:
        learner.optimizer.load_state_dict(saved["optimizer"])
    if form in ("early batch", "only a look"):
        next(second)
    for epoch in range(saved.get("epoch", 0), 4):
        for number, batch in enumerate(learner.loaders[0], 1):
            if form in ("cycled", "early batch"):
                next(second)
            found += [] if learner.script.ignores_steps else [(epoch, *values([batch]))]
            learner.train()
            if number % 5 == 0 and form == "inner loop":
                list(trained(learner, 1))
            if number % 5 == 0 and not learner.script.replaying:
                saved.update(epoch=epoch, optimizer=learner.optimizer.state_dict())
            if len(found) == steps:
                return found
    return found


@pytest.mark.parametrize("form", ["cycled", "early batch", "only a look"])
@pytest.mark.parametrize("lives", [[7], [32], [43], [27, 24], [43, 9]])
@pytest.mark.parametrize("length", [6, 10, 100])
def test_a_checkpoint_within_an_epoch_is_right_beside_a_cycled_loader(form: str, lives: list[int], length: int) -> None:
    dealer, saved, found = Dealer(), {}, []
    for base, life in enumerate([*lives, None]):
        learner = Learner(dealer, 0, DataLoader(Stream()), DataLoader(Stream(length)), base=base)
        found += with_checkpoints(learner, form, saved, life)
        dealer.position = learner.script.engine.push_log.position
    assert found == list(itertools.product(range(4), OWN))


def test_the_end_of_an_inner_loop_is_not_the_end_of_an_epoch() -> None:
    with_checkpoints(Learner(Dealer(), 0, DataLoader(Stream()), DataLoader(Stream(6))), "inner loop", saved := {}, 32)
    assert saved["optimizer"]["param_groups"][0]["plesio"].split()[-1] == str(len(OWN) + 4 * 3)


@pytest.mark.parametrize("loads", [True, False], ids=["with a checkpoint", "without"])
@pytest.mark.parametrize("steps", [7, 32, 43, 77])
@pytest.mark.parametrize("length", [6, 100])
def test_a_cycled_loader_costs_the_dealt_one_no_step_after_a_restart(loads: bool, steps: int, length: int) -> None:
    dealer, saved, loaders = Dealer(), {}, (DataLoader(numbers()), DataLoader(numbers(length)))
    with_checkpoints(Learner(dealer, 0, *loaders), "cycled", saved, steps)
    rest = with_checkpoints(Learner(dealer, 0, *loaders, base=steps), "cycled", saved if loads else {}, None)
    assert steps + len(rest) == 4 * len(OWN)


def test_a_for_statement_shows_the_epochs_of_a_loop_without_a_counter() -> None:
    learner, saved = Learner(Dealer(), 0, DataLoader(Stream()), DataLoader(Stream(6))), []
    second = again_and_again(learner.loaders[1])
    while len(saved) < 3 * len(OWN):
        for _ in learner.loaders[0]:
            next(second)
            learner.train()
            saved.append(int(learner.optimizer.state_dict()["param_groups"][0]["plesio"].split()[-1]))
    assert saved == [epoch * len(OWN) for epoch in range(3) for _ in OWN]


@pytest.mark.parametrize(("base", "reads_step", "warns"), [(30, False, True), (30, True, False), (0, False, False)])
def test_a_late_learner_warns_if_a_library_counts_its_batches(base: int, reads_step: bool, warns: bool, capsys: Any) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers()), base=base)
    for _ in range(4):
        for _ in zip(range(len(OWN)), again_and_again(learner.loaders[0]), strict=False):  # as in Poutyne
            learner.train()
        assert not reads_step or learner.script.step
    assert capsys.readouterr().err.count("more epochs than planned") == warns


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
@pytest.mark.parametrize("base", [0, 1], ids=["slow", "restarted"])
@pytest.mark.parametrize(("group", "overflows"), [(1, {0, 1, 2, 3}), (1, {1, 3, 5}), (2, set()), (2, {1, 3})])
def test_batches_without_a_step_do_not_multiply_a_schedules_position(base: int, group: int, overflows: set[int]) -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers()), base=base)
    scheduler = torch.optim.lr_scheduler.LambdaLR(learner.optimizer, lambda step: 1.0)
    learner.script.engine.arrivals.steps = 2000  # 1000 for each learner
    for number, _ in enumerate(learner.loaders[0]):
        learner.model(torch.ones(1, 1)).sum().backward()
        if (number + 1) % group == 0 and number not in overflows:  # GradScaler skips a step after an overflow
            learner.train()
        scheduler.step()
    assert scheduler.last_epoch == pytest.approx(1000 * group, abs=10)


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
def test_a_schedule_with_a_call_in_each_batch_does_not_overtake_the_batches_after_a_restart() -> None:
    dealer = Dealer()
    for _ in range(3 * SAMPLES):  # these epochs had a step in each batch
        dealer.take(None, SAMPLES)
    learner = Learner(dealer, 0, DataLoader(numbers()), base=3 * SAMPLES // 2)
    scheduler = torch.optim.lr_scheduler.LambdaLR(learner.optimizer, lambda step: 1.0)
    for epoch in range(4):
        for number, _ in enumerate(learner.loaders[0], 1):
            learner.model(torch.ones(1, 1)).sum().backward()
            if epoch < 3 or number % 4 == 0:
                learner.train()
            scheduler.step()
    assert scheduler.last_epoch == pytest.approx(4 * SAMPLES / 2, abs=4)


@pytest.mark.parametrize("options", [
    {"batch_sampler": BatchSampler(itertools.cycle(range(40)), 4, True)},
    {"sampler": BatchSampler(itertools.cycle(range(40)), 4, True), "batch_size": None},
    {"batch_sampler": itertools.repeat([0, 1, 2, 3])},
    {"batch_sampler": itertools.repeat([0, 1, 2, 3]), "collate_fn": lambda samples: torch.zeros(50, len(samples))},
    {"batch_sampler": itertools.repeat([0, 1, 2, 3]), "collate_fn": lambda samples: [{"image": x} for x in samples]},
])  # fmt: skip
def test_each_sample_of_an_endless_batch_sampler_is_a_token(options: dict[str, Any]) -> None:
    learner: Any = Learner(Dealer(), 0, DataLoader(numbers(), **options))
    for _ in itertools.islice(learner.loaders[0], 5):
        learner.train()
    assert learner.script.engine.tokens == 20


@pytest.mark.parametrize("base", [0, 3], ids=["at the start", "after a restart"])
@pytest.mark.parametrize("repeat", [itertools.cycle, lambda x: itertools.chain.from_iterable(itertools.repeat(x))])
def test_only_cycle_gets_a_warning_if_it_repeats_the_tracked_loader(
    repeat: Any, base: int, capsys: pytest.CaptureFixture[str]
) -> None:
    learner = Learner(Dealer(), 0, DataLoader(range(SAMPLES), 4), base=base)
    for _ in range(2):
        for _ in itertools.islice(repeat(learner.loaders[0]), SAMPLES):
            learner.train()
    assert capsys.readouterr().err.count("never trained again") == (repeat is itertools.cycle)
