"""The DataLoader that gives each learner a fixed part of the data, because the coordinator cannot deal its batches."""

from __future__ import annotations

import copy
import itertools
import sys
import threading
from collections import deque
from collections.abc import Generator, Iterator, Sized
from contextlib import suppress
from typing import Any
from zlib import crc32

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from plesio.processes import logs
from plesio.records import NO_PART
from plesio.training.prepared.drawn import MeanSize
from plesio.training.prepared.loader import PreparedLoader
from plesio.training.prepared.order import BatchOrder, describe, load, thinned
from plesio.training.prepared.place import is_for_loop, loop_counters
from plesio.training.prepared.sampling.copies import is_endless
from plesio.training.prepared.script import PreparedScript
from plesio.training.prepared.step_numbers import LONGEST_ITERATION
from plesio.training.protocol import TOO_EARLY, TOO_LONG, TRAINED_TWICE
from plesio.training.tensors.seeds import has_generator, mix

READS_AGAIN = "this learner first reads and skips {} batches of its DataLoader, to reach the run's step"
SHARES_PART = (
    "the run's stream has {} part(s), and none is free, so this learner reads another learner's part. If the stream "
    f"is the same on both machines, {TRAINED_TWICE}. Start the run with a higher `--total-learners`, which counts the "
    "learners on all machines. If this learner is meant to replace a lost one, run its command again"
)
READ_AHEAD = 4  # how many batches a script may hold beyond those of its step; see `_until_counted`
COMPARED_RECORDS = 8  # for a stream's checksum
OTHER_STREAM = (
    "this learner's stream has begun with other records than another learner's, but each learner takes every n-th record. "
    f"If the stream shuffles, {TRAINED_TWICE}, and others not at all. Each learner has its own random numbers, so "
    "shuffle with a generator such as `random.Random(epoch)`. Ignore this warning if the records themselves are random"
)
ESTIMATED = (
    "some steps use only another loader, so this restarted learner can only estimate its position in the data. It may "
    f"skip or repeat batches, and its script may {TOO_EARLY}. To prevent that, use all loaders in each step"
)
IGNORES_EPOCHS = (
    "`--epochs` does not end this run, because the run cannot count the epochs of a stream. Let the script end the "
    "training, or use `--until-tokens`"
)
NOT_HELD_OUT = (
    "plesio has taken a further DataLoader for held-out data, but the script computes gradients while it reads that one. "
    "So each learner has got its first batch once more, and gets only a part of the others. To train on it, call "
    "`model.train()` before its loop. To evaluate on it, use a DataLoader that run.prepare(...) has not got"
)
BREAKS = (
    "the script leaves its loop before its DataLoader ends, so this restarted learner cannot tell which epochs are over. It "
    f"may {TOO_LONG}. Let the data set end each epoch, or end the training by `run.step`"
)


class SplitLoader(PreparedLoader):
    """A loader that gives each learner every n-th batch or record.

    It is used for data that can only be read in order, and for a loader that a loop uses beside the dealt one.
    """

    def __init__(self, loader: DataLoader[Any], script: PreparedScript) -> None:
        super().__init__(loader, script)
        self._told = self._told_of_reading = self._told_of_sharing = self._told_of_gaps = False
        self.warns_of_break = True  # False after that warning, or if a trainer knows which epochs are over
        self._left = False  # whether the script has trained only with this loader, and left the last pass early
        self._reads_ahead = False  # whether a replay has shown that the script gets batches before it trains on earlier ones
        self._loops, self._size = 0, MeanSize()
        self._needs_own_part = False  # whether a trainer splits all its training loaders; `begin_at` sets it
        self._skipped_at: object = None  # the result of `_iteration` after the last pass that was skipped
        self._is_repeated = False  # whether the script has begun the next pass in the same iteration
        self._is_cached = False  # whether `itertools.cycle` keeps the batches, so that none may be skipped or repeated
        self._checkpoint_steps = -1  # the value in PositionTracker when `_missed` was computed from it
        compares = isinstance(loader.dataset, IterableDataset) and script.learners > 1 and not script.own_steps
        self._checksum = torch.zeros((), dtype=torch.int64, device="cpu") if compares else None  # see EveryNth

    def begin_at(self, epoch: int, since: int) -> None:
        """Give the next pass the order of `epoch`. A trainer calls this if it skips the finished epochs itself.

        `since`: the first epoch of the loader's sampler.
        """
        if not self.pass_number:
            self._order = BatchOrder(self._loader, since)
        self._loops, self._needs_own_part = epoch, True

    def _own_share(self) -> float:
        """See `PositionTracker.saved_share`. With equal parts, a trainer sets the steps to skip in each epoch."""
        return 0.0 if self._script.equal_parts else self._script.position.saved_share(self._number)

    def _update_missed(self, may_skip: bool) -> None:
        position = self._script.position
        if not (share := self._own_share()):
            super()._update_missed(may_skip)
        elif self._checkpoint_steps != position.checkpoint_steps:
            self._checkpoint_steps, self._per_step = position.checkpoint_steps, self._measured.earlier * share
            self._missed = round((position.joined - position.checkpoint_steps) * self._per_step)
            self._began = -1, 0

    def _part(self) -> Generator[Any]:
        script, before = self._script, self._script.activity
        if self._began[0] == before and script.replaying and not self.trains:  # the script has only read the last pass
            most = self._began[1] if self._own_share() else round(script.missed * self._per_step)
            self._missed = min(self._began[1], most)
        if self._left and self._measured.skipped and self.warns_of_break and not (self.trains or script.counts_steps):
            self.warns_of_break = False
            logs.warn(BREAKS)
        if self._left and isinstance(self._loader.dataset, Sized):  # a trainer ends the epoch by counting
            self._compare_streams()
        if self._skipped_at is not None and script.zips:
            self._is_repeated, self._skipped_at = self._skipped_at == self._iteration() and not is_for_loop(), None
        self._began, self.has_one_batch = (before, self._missed), False
        if self._missed > 0 and (script.late or not self._loops) and self.is_cycled():
            self._missed, self._is_cached = 0, True
        epoch, self._loops = self._loops, self._loops + 1  # also a loop that the script leaves early has its own order
        if epoch == script.epochs > 0 and self._number == 1 and script.dealt is None and not self._needs_own_part:
            logs.warn(IGNORES_EPOCHS)
        if script.passes == 1 or is_for_loop():  # in each worker, a part can have one batch more than another part
            script.position.slack += max(1, self._loader.num_workers)
        if self._probably_reads():
            self._divided, batches = False, script.own_batches
            for batch in self._loader:
                yield batch
                if script.activity != before:
                    self._divided = True
                    if script.own_batches == batches:  # otherwise it has only kept this iterator during its training
                        self._warnings.warn_once(NOT_HELD_OUT)
                    break
            else:
                return
        for turn, part in enumerate(self._parts(epoch)):
            missed, got = self._missed, self._got[0]
            for batch in part if turn else self._until_counted(self._after_missed(part)):
                self._count(self._loader.batch_size or self._size.take(), batch)
                if script.late and not script.ignores_steps:  # a replay ends only with an ignored step
                    script.ignore_next(1)
                self._left = script.activity != before and script.passes == 1 and not script.replaying
                yield batch
                self._left = False
                if not self._told and script.activity != before:
                    self._tell()
                if script.engine.arrivals.part == NO_PART and script.activity != before:
                    self._warn_of_sharing()
            skipped = missed - self._missed - (self._got[0] - got)
            if skipped > 0 and script.activity == before and not (self.trains or self._skips_passes()):
                if self._reads_ahead and self._missed < 0:
                    return  # the script holds the epoch's last batches, and its steps on them must count
                yield from self._skipped_batches(epoch, skipped)
            if script.activity != before or self.trains:
                if not self._skips_passes():
                    self._leave_missed(self._missed)
                self._compare_streams()
                return  # a script that trains must not get the other learners' parts
        self._warn_of_order()

    def _probably_reads(self) -> bool:
        """Return whether to begin with the loader's own order. If the script trains after all, it repeats one batch."""
        script = self._script
        if script.learners == 1 or not self._is_unproven() or self._shuffles() or self._in_training_mode():
            return False
        return (script.passes == 1 or script.position.eval_batch_steps != script.own_steps) and self._is_held_out()

    def _skipped_batches(self, epoch: int, count: int) -> Iterator[Any]:
        """Yield the `count` skipped batches to a loop that only reads. Stop as soon as the script trains."""
        script, before, held = self._script, self._script.activity, 0
        with script.ignoring_steps():
            for number, batch in enumerate(itertools.islice(next(self._parts(epoch)), count), 1):
                yield batch
                if script.activity != before:  # the script trains, but reads ahead
                    held, self._reads_ahead = number, True
                    break
        script.ignore_next(held)

    def _after_missed(self, part: DataLoader[Any]) -> Iterator[Any]:
        """Yield the batches of `part`. A learner that joins late skips those of the steps that it has missed."""
        if self._is_held_out():
            yield from part
            return
        if self._missed > 0 and (self._script.resumed or self._loops > 1 or not self._own_share()):
            self._warn_of_gaps()
        self._measured.skipped |= (missed := self._missed) > 0
        batch, skips_all, repeated = None, True, self._script.position.repeated * round(self._measured.earlier)
        for batch in self._without_loading(part, max(1, repeated)) if self._missed > max(1, repeated) else part:
            self._missed -= 1  # before the `yield`, because `zip` may not come back to this loader
            if self._missed < (repeated if self._script.late else 0):
                skips_all = False
                yield batch
        if skips_all and batch is not None and self._is_occasional() and not self._own_share():
            self._missed = 0
            yield batch
        elif skips_all and batch is not None and self._skips_passes():
            passes, self._missed = divmod(missed, missed - self._missed)
            self._loops += passes
            yield from self._after_missed(next(self._parts(self._loops - 1)))
        elif skips_all and batch is not None:  # all batches were skipped, but code after the loop may need one
            self.has_one_batch = self.trains
            with self._script.ignoring_steps():
                yield batch
            self._skipped_at = self._iteration()

    def _iteration(self) -> object:
        """Return a value that changes with the script's loop variables and the dealt pass; None without that pass."""
        dealt = self._script.dealt
        return None if dealt is None or self._script.passes == 1 else (dealt.pass_number, loop_counters())

    def _until_counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches. Repeat an untrained batch if its step was ignored, e.g. while another loader replays."""
        script, position, group = self._script, self._script.position, round(self._measured.earlier)
        given: deque[tuple[Any, bool]] = deque(maxlen=group + READ_AHEAD)  # (batch, whether it is untrained)
        repeats = position.joined + LONGEST_ITERATION  # a limit, in case the other loader never ends its replay
        for new in batches:
            waiting = [(new, self._missed < 0 and (position.is_own or not script.late))]
            while waiting:
                if self._is_cached or not (repeats and self._may_be_ignored()):
                    yield waiting.pop(0)[0]
                    continue
                given.append(waiting.pop(0))
                steps, used = script.own_steps, position.used[self._number]
                yield _copied(given[-1][0])
                if position.used[self._number] != used or script.engine.arrivals.run_over:
                    given.clear()
                elif script.own_steps != steps:
                    ignored = [given.popleft() for _ in range(min(group, len(given)))]
                    waiting, repeats = [entry for entry in ignored if entry[1]] + waiting, repeats - 1

    def _may_be_ignored(self) -> bool:
        """Return whether a late learner may ignore its next step, although the step has untrained batches."""
        script, position = self._script, self._script.position
        if not position.joined:  # no learner has begun this part, so there are no trained batches for the first steps
            return position.is_own and script.late
        return script.loaders > 1 and (script.replaying or (script.ignores_steps and position.is_own))

    def _skips_passes(self) -> bool:
        """Return whether the script cycles this loader within an epoch. Then missed passes need no ignored step."""
        return self._is_repeated or self._is_occasional() or self._script.position.in_last_replay

    def _is_held_out(self) -> bool:
        """Return whether this pass probably reads validation data. Eval mode does not prove it: some scripts train in it."""
        script, position = self._script, self._script.position
        if not (self.trains or script.own_steps) and position.was_only_read(self._number):
            return True
        if self.trains or script.loaders == 1 or self._in_training_mode():
            return False
        interrupts_training = self._number > 1 and script.passes > 1 and position.eval_batch_steps != script.own_steps
        return interrupts_training or position.is_occasional(self._number) or not position.saved_mean(self._number)

    def _is_occasional(self) -> bool:
        """Return whether this is a further loader that only some steps use. Its replay must not ignore any step."""
        return self._number > 1 and self._script.position.is_occasional(self._number)

    def _without_loading(self, part: DataLoader[Any], kept: int) -> DataLoader[Any]:
        """Return `part` without its missed batches, except the last `kept` of them.

        Return `part` unchanged if loading can change its later batches, as with a stream.
        """
        has_state = isinstance(part.dataset, IterableDataset) or (is_endless(self._loader) and has_generator(part.dataset))
        if has_state or type(part).__iter__ is not DataLoader.__iter__:
            if not self._told_of_reading:
                self._told_of_reading = True
                print(f"plesio: {READS_AGAIN.format(self._missed)}", file=sys.stderr)
            return part
        samples = part.sampler if part.batch_sampler is None else part.batch_sampler
        rest = iter(samples)
        for skipped, last in deque(enumerate(itertools.islice(rest, self._missed - kept + 1)), maxlen=1):
            self._missed -= skipped
            return load(part, samples[skipped:] if isinstance(samples, list) else itertools.chain([last], rest))
        return part

    def _warn_of_gaps(self) -> None:
        is_minor = self._is_occasional() and self._script.passes > 1
        if self._script.position.idle.get(self._number) and not (is_minor or self._told_of_gaps):
            self._told_of_gaps = True
            logs.warn(ESTIMATED)

    def _warn_of_sharing(self) -> None:
        if not self._told_of_sharing and (self._needs_own_part or isinstance(self._loader.dataset, IterableDataset)):
            self._told_of_sharing = True
            logs.warn(SHARES_PART.format(self._script.learners))

    def _tell(self) -> None:
        """In learner 0, say once that a fault can lose data."""
        self._told, in_order = True, isinstance(self._loader.dataset, IterableDataset)
        if self._script.index == 0 and self._script.learners > 1:
            why = (
                "one of the script's DataLoaders has an IterableDataset"
                if in_order
                else "a DataLoader has no length, or draws its samples without end"
                if is_endless(self._loader)
                else "plesio cannot track the batches of one of the script's DataLoaders"
            )
            print(
                f"plesio: {why}, so each learner trains on a fixed part of the data; if a learner dies, its part waits "
                "until the learner is restarted or replaced. A fault can skip or repeat batches; "
                "see docs/guides/port-a-script.md",
                file=sys.stderr,
            )

    def _compare_streams(self) -> None:
        """After the first epoch of a stream, warn if another learner's stream has begun with other records."""
        script, checksum, self._checksum = self._script, self._checksum, None
        may_differ = script.position.joined or script.resumed or script.engine.replica.layout.places
        if checksum is None or may_differ or threading.current_thread() is not threading.main_thread():
            return
        script.engine.share(name := f"stream {self._number}", own := (float(checksum),))
        if (first := script.engine.ask_part(name, 1)) is not None and first.sums not in ((), own):
            logs.warn(OTHER_STREAM)

    def _parts(self, epoch: int) -> Iterator[DataLoader[Any]]:
        """Yield a loader for this learner's part of the data, and then loaders for the parts of the other learners."""
        loader, index, count = self._loader, self._script.part, self._script.learners
        if isinstance(loader.dataset, IterableDataset):
            if self._checksum is not None and loader.num_workers:
                self._checksum.share_memory_()  # type: ignore[no-untyped-call]
            for turn in range(count):
                part = load(loader, loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
                part.__dict__["dataset"] = EveryNth(loader.dataset, (index + turn) % count, count, self._checksum)
                yield part
            return
        size = self._size = MeanSize()
        if is_endless(loader):
            for turn in range(count):  # a sampler without a length may end nevertheless
                yield load(loader, map(size.add, self._order.endless((index + turn) % count, count)))
            return
        found = self._order.batches(mix(self._script.engine.participant.units.seed, self._number), epoch)
        own = [(index + turn) % len(found) for turn in range(0, len(found), count)]  # the same length for each learner
        yield load(loader, [size.add(found[n]) for n in own])
        yield load(loader, [size.add(samples) for n, samples in enumerate(found) if n not in own])


def _copied(batch: Any) -> Any:
    """Return a copy if the batch can be copied, because a script may change its batch."""
    with suppress(TypeError, RuntimeError):
        return copy.deepcopy(batch)
    return batch


class EveryNth(IterableDataset[Any]):
    """Every `count`-th record of a dataset, beginning at `index`. Other attributes come from the dataset.

    `checksum`: a tensor of shape () that receives a checksum of the first records, also from a worker process.
    """

    def __init__(self, records: Any, index: int, count: int, checksum: torch.Tensor | None) -> None:
        self.__dict__.update(records=records, index=index, count=count, _checksum=checksum)

    def __iter__(self) -> Iterator[Any]:
        records = iter(self.records)
        if self._checksum is not None and not getattr(get_worker_info(), "id", 0):
            records = self._with_checksum(records)
        return itertools.islice(records, self.index, None, self.count)

    def _with_checksum(self, records: Iterator[Any]) -> Iterator[Any]:
        checksum = 0
        for number, record in enumerate(records):
            if number < COMPARED_RECORDS:
                with suppress(RuntimeError, TypeError, ValueError):  # some values have no sum, or no text
                    text = describe([thinned(x) if isinstance(x, torch.Tensor) else x for x in tree_leaves(record)])
                    self._checksum.fill_(checksum := crc32(text.encode(), checksum))
            yield record

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "records" not in self.__dict__:
            raise AttributeError(name)
        return getattr(self.records, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.records, name, value)
