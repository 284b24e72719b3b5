"""The DataLoader whose batches the coordinator assigns to the learners."""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from itertools import cycle, islice
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader

from plesio.processes import logs
from plesio.processes.launcher import succeeded
from plesio.records import Dataset
from plesio.training.core.units import UnitId
from plesio.training.prepared import overruns
from plesio.training.prepared.accumulation import Accumulation
from plesio.training.prepared.bookmarks import current_epoch
from plesio.training.prepared.drawn import Drawn, DrawnBatch, batches_of, count_of
from plesio.training.prepared.loader import PreparedLoader
from plesio.training.prepared.order import load
from plesio.training.prepared.rates import EpochRates
from plesio.training.prepared.restarts import BEHIND, FIRST_ENDED, REPLAY_ADVICE, REPLAY_BEGINS, REPLAY_ENDS
from plesio.training.prepared.sampling.past_orders import PastOrders
from plesio.training.prepared.script import PreparedScript

MAX_UNTRAINED = 64  # the most batches that a late learner gets without training on them; see `_untrained_batches`
UNUSED = 8  # if the script has not trained on its first UNUSED batches, assume that it only reads the data
TRIAL = 0.1  # a script may leave one loop after this part of its batches, e.g. to warm up; the next loop gets the rest
LEAVES = "leaves its loop before the DataLoader ends"


class DealtLoader(PreparedLoader):
    """A DataLoader whose batches the coordinator assigns: in each epoch, each batch to one learner.

    A pass over the loader is one epoch. The pass ends when the learner's model contains all batches of the epoch, no matter
    which learner trained them.
    If no batch is free at first, the script gets a batch that does not count: see `_untrained_batches`.

    If the script leaves its loop early, a pass is not an epoch. Passes then have equal parts: each learner gets the same
    number of batches, and the next pass continues where this one has ended. See docs/decisions/0016-ordinary-scripts.md.
    """

    def __init__(self, loader: DataLoader[Any], script: PreparedScript) -> None:
        super().__init__(loader, script)
        self._epoch = self._epoch_batches = 0  # the run's epoch for the newest or next pass; the newest epoch's length
        self._drawn, self._past, self._returned = Drawn(self._own_part), PastOrders(), overruns.ReturnedBatches(script)
        self._inner: DataLoader[Any] | None = None
        self._declared: Dataset | None = None  # see `_dataset`
        self._activity: int | None = None  # the script's activity when the last pass began
        self._left_after = 0  # how many batches the last pass had when the script left it; 0: the pass was complete
        self._had_trial = self._told_of_counter = False  # see TRIAL, and `warn_of_counter`
        self._counted = 0  # how many batches of the newest pass count
        self._holds = False  # whether the script has left the last pass with a batch that it may still train on
        self._replays = self._behind = False  # whether it has printed REPLAY_BEGINS but not REPLAY_ENDS; and BEHIND
        self.accumulation, self.rates = Accumulation(script), EpochRates(script, script.resumption.run)
        self._steps_before = 0, 0  # (steps of all learners, steps of this one) when the newest pass began
        self._pushed_before = 0  # how many units of this pass's epoch were trained before this learner joined

    @property
    def _until(self) -> int | None:
        """The last epoch from which this pass takes batches; None: any epoch."""
        return None if self._script.equal_parts else self._epoch

    def _has_share(self) -> bool:
        """Return whether a pass with equal parts is complete. A late learner's passes lack the batches that it missed."""
        missed = max(0, self._missed) if self._script.zips else 0
        return self._script.equal_parts and (self._counted + missed if missed else self._got[0]) >= self._share

    def exact_epoch(self) -> int:
        """Return the run's epoch for the pass under way, or for the next one; -1 if the script leaves passes early."""
        return -1 if self._script.equal_parts or (self._left_after and not self._passing) else self._epoch

    def keep_epoch(self) -> None:
        """Let the next pass get only the rest of the epoch that the script has just left."""
        self._left_after = 0

    @property
    def last(self) -> bool:
        """Whether the batch just yielded is this learner's last one for now.

        More can follow in this pass: if another learner dies, its batches are dealt again.
        """
        self.accumulation.finds_last = True
        if self._divided and self._has_share():
            return True
        if not self._divided or self._drawn.batches:
            return False
        return not self._has_next()

    def _has_next(self) -> bool:
        """Return whether this learner has a further unit with a batch."""
        engine = self._script.engine
        units = engine.participant.units
        while engine.has_next(self._dataset(), self._until):
            if self._rest_of(units.waiting[0]):
                return True
            units.empty.append(units.waiting.popleft())
        return False

    def at_exit(self) -> None:
        """If the script has ended by itself, tell the engine how far it has trained, or warn that it has only replayed."""
        script, engine, units = self._script, self._script.engine, self._script.engine.participant.units
        if not succeeded.is_set():
            overran = script.learners > 1 and self._left_after > self._share
            overruns.explain_error(script, overran=overran, replays=self._replays)
        if not succeeded.is_set() or engine.exit_requested or engine.arrivals.run_over:
            return
        self.accumulation.warn_of_left_over()
        self._returned.warn_at_exit()
        if not (script.replaying or script.equal_parts or script.ends_alone):
            # If the script has left a pass early, the others may need a few steps of the next epoch to end by `run.step`.
            engine.epochs_trained = self._epoch + (2 if self._left_after else 0)
        fewest = 2 if script.counts_steps else 1  # `run.step` can end a script in its first pass, and rightly so
        if script.replaying and self._epoch >= fewest and not 0 < units.epochs <= self._epoch:
            share = -(-self._dataset().units // script.learners)
            if (units.pushed if units.capped else units.dealt) > self._epoch * share * script.learners:
                logs.warn(REPLAY_ADVICE)

    def check_step(self) -> None:
        """End a late learner's script if it trains for longer than the first learner's script has."""
        self.accumulation.refuse_reading_thread(self._passing)
        participant, is_tracked = self._script.engine.participant, self._passing and not self._script.equal_parts
        participant.first.epoch = self._epoch if is_tracked else -1
        if is_tracked and 0 < participant.units.epochs <= self._epoch:
            print(f"plesio: {FIRST_ENDED}", file=sys.stderr)
            raise SystemExit(0)

    def limit_steps(self, steps: int) -> int:
        """Limit an estimate of all learners' steps to the dealt batches. It ends an epoch only if none waits here."""
        script, (merged, own) = self._script, self._steps_before
        if not (self._passing and self._got[0]) or script.equal_parts:
            return steps
        begun = self._dealt(self._pushed_before)
        if self._dealt() >= self._epoch_batches:  # until then, the count can lack the other learners' newest units
            begun = self._dealt(self._pushed_before + script.engine.participant.units.ahead) - len(self._drawn.batches)
        return min(steps, merged + begun * (script.own_steps - own) // self._got[0])

    def _dealt(self, without_units: int = 0) -> int:
        units, dealt = self._dataset().units, self._script.engine.participant.units.dealt
        return (dealt - without_units - self._epoch * units) * self._epoch_batches // units

    def dealt_batches(self) -> int:
        """Return how many batches the learners together have got in the current pass over the loader."""
        return max(0, min(self._dealt(), self._epoch_batches)) if self._passing and self._got[0] else 0

    def _part(self) -> Generator[Any]:
        self._review_last_pass()
        self._follow_cap()
        self._told_of_counter = self._told_of_counter or overruns.warn_of_counter(self._script)
        if overruns.warn_of_cycle(self._script, self.pass_number, self.is_cycled, self._warnings) and self._script.late:
            self._script.equal_parts, self._missed = True, 0  # `cycle` would repeat the single batch of a replayed epoch
        self._steps_before = self._script.engine.arrivals.steps, self._script.own_steps
        activity, ahead, self._counted = self._script.activity, 0, 0
        end = overruns.watching_the_end(self._script, self._epoch)
        with end, closing(self._pass()) as dealt, closing(self.accumulation.observe(dealt)) as batches:
            for batch in batches:
                self._left_after += 1
                yield batch
                ahead += self._script.activity == activity
        self._left_after = 0
        self.accumulation.note_first_use(ahead if self._counted and self._script.activity != activity else None)
        if ahead and self._script.activity != activity and not self._counted:  # the script still holds untrained batches
            self._script.ignore_next(ahead)

    def _tell_replay(self, replays: bool) -> None:
        """Print a line where a replay begins, and one where it ends."""
        if replays != self._replays and self.explains_replay:
            self._replays = replays
            print(f"plesio: {REPLAY_BEGINS if replays else REPLAY_ENDS}", file=sys.stderr)

    def _review_last_pass(self) -> None:
        """If the script has trained with a pass and left it early, keep this pass from being only the rest of an epoch."""
        script, batches = self._script, self._left_after
        trained = self._activity not in (None, script.activity)
        if self._holds and not trained:
            script.put_back([], untrained=True)
        if not trained:  # the script may have changed its sampler since that pass, as with `set_epoch`
            self._order.forget()
            script.engine.participant.units.restore_empty()
        self._activity, self._left_after, self._holds = script.activity, 0, False
        self._missed -= trained * self._share
        if not (trained and batches):
            return
        if batches >= self._epoch_batches:
            self._epoch += 1
        elif self._had_trial or batches > max(1, TRIAL * self._share):
            if script.learners > 1 and not script.equal_parts and batches - self._share in (0, 1):
                overruns.announce_cap(script, self._epoch, overran=batches > self._share)
            overruns.warn_of_rest(script, self._loader, batches)
            script.use_equal_parts(LEAVES)
        else:
            self._had_trial = True

    def _follow_cap(self) -> None:
        """Change to equal parts if a learner's script has left its loop at `len(loader)`. A replay must end first."""
        script = self._script
        if script.engine.participant.units.capped and not (script.equal_parts or script.replaying):
            script.use_equal_parts(LEAVES)

    def _pass(self) -> Generator[Any]:
        script, before = self._script, self._script.activity
        goes_on = True
        while goes_on:
            seen: set[int] = set()  # the batches that the script has got
            yield from self._deal(seen, lambda: script.activity == before and not self.trains)
            if script.activity != before or (self.trains and self._epoch_batches):
                self.rates.end()
                self._returned.end_pass()
                if self._counted and not script.equal_parts:  # also with one learner, because others can join
                    self._order.compare(script.engine, self._epoch)
                self._epoch, script.passed = self._epoch + 1, script.passed + self._epoch_batches
                self._leave_missed(self._missed - self._share)
                return
            script.put_back([], untrained=True)
            rest = [samples for index, samples in enumerate(self._batches(self._epoch)) if index not in seen]
            with script.ignoring_steps():  # these batches belong to other learners
                for batch in load(self._loader, rest):
                    yield batch
                    if script.activity != before:  # the script trains after all: it skips, caches or reads ahead
                        break
            if not (goes_on := script.activity != before) and seen != set(range(len(seen))):
                self._warn_of_order()

    def _deal(self, seen: set[int], unused: Callable[[], bool]) -> Iterator[Any]:
        """Yield the epoch's batches for this learner. End early if the script does not train with them."""
        script, engine, dataset = self._script, self._script.engine, self._dataset()
        saved = script.resumption.epoch  # begin with the checkpoint's epoch, if it is known
        if (script.late or not script.own_steps or (script.replaying and saved >= 0)) and script.resumed:
            self._epoch = max(self._epoch, saved) if saved >= 0 else current_epoch(engine, dataset, self._epoch)
        self.rates.begin(self._epoch)
        unit = engine.next_unit(dataset, 1, self._until, wait=False)  # the answer also tells with which seed to shuffle
        pushed = engine.participant.units.pushed - self._epoch * dataset.units
        self._pushed_before = max(0, pushed) if script.late or script.replaying else 0
        self._epoch_batches, engine.participant.edits.fills = len(order := self._batches(self._epoch)), True
        self._past.keep(self._loader, engine.participant.units.seed, self._epoch, order)
        if not self._epoch_batches:  # the epoch's units remain for the next pass
            engine.participant.units.put_back([] if unit is None else [unit])
            return
        script.replayed_edits.settle(due=engine.participant.units.pushed <= self._epoch * dataset.units)
        finished = unit is None and engine.participant.units.dealt >= (self._epoch + 1) * dataset.units
        if finished and script.replaying:
            self._tell_replay(True)
        missed = finished and not (script.replaying or script.equal_parts or engine.arrivals.run_over)
        is_short = self._epoch_batches <= script.learners  # then a learner can miss the epoch without any pause
        if missed and (first := engine.participant.first).held and not (is_short or first.adds_nothing or self._behind):
            self._behind = True
            logs.warn(BEHIND)
        if script.late or self._has_share():  # the run had begun before this learner joined
            if unit is not None:
                engine.participant.units.waiting.appendleft(unit)
                unit = None
            yield from self._untrained_batches(MAX_UNTRAINED, seen)
        elif unit is None and not script.equal_parts:
            yield from self._untrained_batches(1, seen)
        while unit is not None or not (self._has_share() or (seen and unused())):
            unit = unit or self._wait_for_unit(dataset)
            if unit is None and engine.participant.edits.held:
                yield from self._follow_round()
                continue
            if unit is None:
                break
            self.rates.find()
            for batch in self._load(self._drawing(dataset, unit)):
                drawn = self._drawn.batches[0]
                if script.equal_parts and drawn.unit[0] != self._epoch:
                    if seen and unused():  # a script that only reads must get the batches of one epoch
                        return
                    self._epoch = drawn.unit[0]
                self._drawn.batches.popleft()
                if self._is_due(drawn):
                    self._tell_replay(False)
                    self._counted += 1
                    number = drawn.number if drawn.unit[0] == self._epoch else 0
                    self._advance(self._epoch, number, self._epoch_batches, dataset.units)
                    self.rates.past.on_batch(drawn.unit, self._epoch)
                    self._returned.on_batch(drawn.unit)
                    seen.add(drawn.number)
                    engine.participant.units.begin(drawn.unit, len(drawn.of_unit))
                    self._count(count_of(drawn.samples), batch)
                    yield batch
                    if self._has_share() or (len(seen) >= UNUSED and unused()):
                        return
            unit = None
            most = self.accumulation.fillers_allowed(len(self._loader))
            if most and not self._has_next() and not engine.arrivals.run_over:
                yield from self.accumulation.fill(self._fillers(most))
        if not seen:  # the run is over
            yield from self._untrained_batches(1, seen)

    def _fillers(self, count: int) -> Iterator[Any]:
        """Yield batches for `Accumulation.fill`. `len(loader)` includes them, since a script may divide its losses by it."""
        order = list(islice(cycle(self._batches(self._epoch)), count))
        for index, batch in enumerate(load(self._loader, [self._own_part(samples) for samples in order])):
            self._got = self._got[0] + 1, self._got[1] + count_of(order[index])
            self._script.begin_batch()
            yield batch

    def _follow_round(self) -> Iterator[Any]:
        """Yield fillers until the script steps. That step applies the version of a round that had no batch for it."""
        participant = self._script.engine.participant
        held = participant.edits.held
        with self._script.ignoring_steps():
            for batch in self._fillers(MAX_UNTRAINED):
                yield batch
                if participant.edits.held is not held:
                    return
        participant.handle_next()  # the script does not step, so apply the version without it

    def _wait_for_unit(self, dataset: Dataset) -> UnitId | None:
        """Return the next unit; None at the end of the pass or of the run."""
        engine = self._script.engine
        unit = engine.next_unit(dataset, 1, self._until)
        self._follow_cap()
        if unit is None and self._script.equal_parts:  # this was the answer to an earlier request for only one epoch
            unit = engine.next_unit(dataset, 1, None)
        return unit

    def _drawing(self, dataset: Dataset, first: UnitId) -> Callable[[], list[DrawnBatch]]:
        """Return a function for `Drawn.load`. The function draws the unit `first`, and then further free units."""
        engine, units = self._script.engine, [first]

        def draw() -> list[DrawnBatch]:
            while unit := units.pop() if units else engine.unit_in_advance(dataset, self._until):
                if rest := self._rest_of(unit):
                    return rest
                engine.participant.units.empty.append(unit)
            return []

        return draw

    def _rest_of(self, unit: UnitId) -> list[DrawnBatch]:
        """Return the batches of a unit that the script has not got yet. They are the same on all learners."""
        script, order = self._script, self._batches(unit[0])
        numbers = batches_of(unit, self._dataset().units, len(order))
        got = script.engine.participant.units.got(unit)
        return [DrawnBatch(unit, numbers, number, order[number], script.rejoins) for number in numbers[got:]]

    def _is_due(self, drawn: DrawnBatch) -> bool:
        """Return False if the learner has lost the batch's unit, or has put back an earlier batch of this unit."""
        got = self._script.engine.participant.units.got(drawn.unit)
        return drawn.rejoins == self._script.rejoins and drawn.number == drawn.of_unit.start + got

    def _own_part(self, samples: Any) -> Any:
        """Return this rank's samples of a batch. If the parts would be unequal, each rank gets all, so the mean is exact."""
        index, count = self._script.engine.data_part
        return samples[index::count] if count > 1 and isinstance(samples, list) and not len(samples) % count else samples

    def _load(self, draw: Any) -> Iterator[Any]:
        """Yield the batches that `draw` returns, as the user's DataLoader would load them."""
        if self._inner is None or not self._loader.persistent_workers or self._drawn.has_reader:
            self._inner = load(self._loader, self._drawn)  # anew, because the script may have changed its loader
        finished = False
        try:
            yield from self._drawn.load(self._inner, draw)
            finished = True
        finally:
            if not finished:  # the script has left its loop
                script = self._script
                self._holds = script.equal_parts and script.activity == self._activity  # as with next(iter(loader))
                ahead = [drawn.unit for drawn in self._drawn.batches if drawn.rejoins == script.rejoins]
                script.put_back(ahead, holds=self._holds)

    def _untrained_batches(self, batches: int, seen: set[int]) -> Iterator[Any]:
        """Yield a batch, and ignore optimizer steps on it. For a late learner, yield more until the script tries a step.

        `batches`: the largest number of such batches. A learner that joins late still begins with the first epoch. In
        each epoch that is over, it gets only such batches. So the script's variables and schedules are right, and code
        after its loop finds a last batch.
        """
        order, participant = self._batches(self._epoch), self._script.engine.participant
        with self._script.ignoring_steps():
            for index, samples in enumerate(order[:batches]):
                seen.add(index)
                self._got = self._got[0] + 1, self._got[1] + count_of(samples)
                self._script.begin_untrained_batch()
                undoes = self._script.replaying and not self._script.equal_parts  # must agree with ReplayedEdits
                if undoes and participant.units.pushed > self._epoch * self._dataset().units:
                    participant.edits.before_replayed_batch()  # in an epoch without pushes, an edit can still be due
                yield from load(self._loader, [samples])
                if not self._script.late:
                    break

    def _dataset(self) -> Dataset:
        """Return the run's units. They follow from the loader's length in the first pass, even if this length changes."""
        if self._declared is not None:
            return self._declared
        loader = self._loader
        plain = type(loader.batch_sampler) is BatchSampler and loader.batch_size
        size = int(loader.batch_size or 1) if plain else 1
        samples = len(loader.sampler) if plain and not loader.drop_last else len(loader) * size  # type: ignore[arg-type]
        seed = torch.initial_seed() % 2**31
        self._declared = Dataset(samples or 1, size, self._script.epochs, seed, self._order.checksum(self._script.resumed))
        return self._declared

    def _batches(self, epoch: int) -> list[Any]:
        seed, is_past = self._script.engine.participant.units.seed, epoch < self._epoch and not self._script.equal_parts
        return (self._past.find(self._loader, seed, epoch) if is_past else None) or self._order.batches_to_deal(seed, epoch)
