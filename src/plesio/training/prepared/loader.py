"""DataLoaders that divide their batches among the learners."""

from __future__ import annotations

import copy
import gc
import itertools
import math
import sys
from collections.abc import Callable, Generator
from contextlib import closing
from types import CodeType, FrameType
from typing import Any

import torch
from torch.utils.data import DataLoader, RandomSampler

from plesio.training.learner.position import BatchesPerStep
from plesio.training.prepared.batches import size_of, tokens_in
from plesio.training.prepared.ignite_epochs import as_epoch, engine_in
from plesio.training.prepared.order import BatchOrder, is_in_order
from plesio.training.prepared.overruns import ScheduleOvershoot
from plesio.training.prepared.place import ScriptPlace, is_library
from plesio.training.prepared.sampling import lengths
from plesio.training.prepared.sampling.copies import is_endless
from plesio.training.prepared.script import PreparedScript

# A script sees this text if it calls `next` more often than its loader has batches.
ENDED = (
    "this learner has no further batch in this epoch. A slow or restarted learner gets fewer batches than len(loader), so "
    "loop with `for batch in loader`, or catch StopIteration and call iter(loader) again"
)


class LoaderProxy:
    """Passes for the loader that it wraps: it has that loader's attributes, and `isinstance` finds that loader's class."""

    _loader: Any

    def __getattr__(self, name: str) -> Any:
        if name == "_loader":  # not set yet, e.g. in copy.copy; the last line would recurse forever
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if not name.startswith("_") and name in getattr(vars(self).get("_loader"), "__dict__", ()):
            setattr(self._loader, name, value)
        else:
            super().__setattr__(name, value)

    def __copy__(self) -> LoaderProxy:
        """Copy the wrapped loader, too, so that an assignment to the copy leaves this loader as it is."""
        new = object.__new__(type(self))
        vars(new).update(vars(self), _loader=copy.copy(self._loader))
        return new

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The wrapped class, but only for the user's code. Libraries would rebuild a DataLoader, with all its batches."""
        caller = sys._getframe(1)
        # SpeechBrain does not rebuild a DataLoader, and treats any other object as a data set.
        is_speechbrain = str(caller.f_globals.get("__name__")).startswith("speechbrain.")
        return type(self) if is_library(caller) and not is_speechbrain else self._loader.__class__


def _is_wrapped(value: object, loader: PreparedLoader) -> bool:
    """Return whether a script's value is this loader, or a proxy of it."""
    return value is loader or (issubclass(type(value), LoaderProxy) and vars(value).get("divided") is loader)


class LoaderIterator(map):  # type: ignore[type-arg]
    """What `iter(loader)` returns. Like torch's iterator, it has a length.

    The generator `batches` inspects the stack to find the code that asks for a batch. A `__next__` written in Python
    would appear there as the caller. So this class inherits `__next__` from the built-in `map`, which adds no frame.
    """

    loader: PreparedLoader
    batches: Generator[Any, None, str | None]

    def __len__(self) -> int:
        return self.loader.planned

    def close(self) -> None:
        """End the pass."""
        self.batches.close()


class PreparedLoader(LoaderProxy):
    """A DataLoader whose batches are divided among the learners, if the script trains with them.

    A script that only reads its data gets all batches, for example to measure the accuracy or the mean of the data.

    `len(loader)` is one learner's part of the batches, if all learners are equally fast. After a pass, it is the number
    of batches that the script got, so that the script can compute averages. `len(loader.dataset)` counts samples likewise.
    In the lines before the loop, `len(loader)` is the part in every epoch, so that `epoch * len(loader)` is right.
    """

    def __init__(self, loader: DataLoader[Any], script: PreparedScript) -> None:
        self._loader: DataLoader[Any] = loader
        self._script = script
        if not getattr(loader, "in_order", True):  # plesio identifies a batch by its position
            loader.in_order = True
        # torch's protocol Stateful does not see what `__getattr__` returns.
        vars(self).update({x: getattr(loader, x) for x in ("state_dict", "load_state_dict") if hasattr(loader, x)})
        # Whether learners shared the last pass's batches; None: there was no pass yet.
        self._divided: bool | None = None
        self._has_trained = False  # whether the script has trained during a pass
        self._read_in: CodeType | None = None  # the function whose loop has only read the last pass, with gradients on
        self._warnings = lengths.ReadingWarnings()
        self._passing = False  # whether the script loops over this loader now
        self._got = 0, 0  # how many batches and samples the script got in the last pass in which it trained
        self._at_batch = -1, -1  # the script's `activity` and `own_steps` when it got its newest batch
        self._for_loss: dict[object, bool] = {}  # by line that reads `dataset`; see `_is_loss`
        self._early: set[object] = set()  # the lines that have read it in the newest batch, before any backward pass
        self._optimizers_made = 0  # value of `NewOptimizers.count` when the newest training loop ended
        self._open: Generator[Any] | None = None  # the newest pass
        self.pass_number = 0  # of that pass
        self._ended_at: ScriptPlace | None = None  # where the script was when the last pass ended
        self._number = script.loaders  # which of the script's loaders this is: 1, 2 and so on
        self._order = BatchOrder(loader)
        self._measured = BatchesPerStep(script.position, self._number)
        self._per_step = 1.0  # how many batches a missed step has
        self._missed = script.missed  # how many batches a late learner skips
        self._began = -1, 0  # the script's activity, and `_missed`, when the newest pass of a SplitLoader began
        self._ended_steps = 0  # the value of `PreparedScript.optimizer_steps` when the last pass ended
        self._progress: float | None = None  # the run's estimated place in a tracked pass's epoch, from 0 to 1
        self._overshoot = ScheduleOvershoot(script)
        self.trains = False  # whether the script is known to train with this loader
        self.has_one_batch = False  # whether the pass under way is a replay that is sure to end after its first batch
        self.explains_replay = True  # whether this loader prints a message when a replay begins
        self.move: Callable[[Any], Any] | None = None  # moves a batch to the device, for a loader of Lightning's Fabric

    def __len__(self) -> int:
        if engine_in(caller := sys._getframe(1)) is not None:  # see `as_epoch`
            return self._share
        if not is_library(caller):
            self._script.step_reads.on_length((caller.f_code, caller.f_lineno), self._script.own_steps)
        if self._is_whole():
            return len(self._loader)
        return self._length(len(self._loader), 0 if self._script.equal_parts or self._is_before_loop() else self._got[0])

    @property
    def planned(self) -> int:
        """How many batches a new pass has, if all learners are equally fast."""
        trains = self._divided or (self._divided is None and self._in_training_mode())
        return self._share if trains and torch.is_grad_enabled() else len(self._loader)

    @property
    def _share(self) -> int:
        return -(-len(self._loader) // self._script.learners)

    def replace(self, loader: DataLoader[Any]) -> None:
        """Take the batches of later passes from another DataLoader; see `replace_loader`."""
        self._loader, self._order = loader, self._order.for_successor(loader)

    def is_ahead(self) -> bool:
        """Return whether the loop under way has got more batches than `len(loader)` has announced."""
        return self._passing and self._got[0] > self._share

    @property
    def dataset(self) -> Any:
        """The data, but with the length of this learner's part. A loss, such as an ELBO, gets the whole length."""
        data, in_loss = self._loader.dataset, self._passing and self._is_loss(sys._getframe(1))
        if in_loss or self._script.learners == 1 or not hasattr(data, "__len__"):
            return data
        if not (self._script.activity or self._passing) and self._is_unproven() and is_in_order(self._loader):
            self._warnings.gave_whole |= lengths.may_keep(sys._getframe(1))  # probably the size of held-out data
            return data
        return data if self._is_whole() else PartOf(data, self._length(len(data), self._got[1]))

    def _is_loss(self, caller: FrameType) -> bool:
        """Guess whether the script's line reads `dataset` to compute a loss, and not, for example, to print progress.

        Before the batch's first backward pass or step, the answer is yes. Later in the batch, it is no for a line that has
        ever run after a step. Exception: a line stays a loss if it ran early in a batch that also had such a later read.
        """
        line = caller.f_code, caller.f_lineno
        if (self._script.activity, self._script.own_steps) == self._at_batch:
            self._early.add(line)
            return True
        self._for_loss |= dict.fromkeys(self._early, True)
        if self._script.own_steps != self._at_batch[1]:
            self._for_loss.setdefault(line, False)
        return self._for_loss.get(line, True)

    def _length(self, whole: int, got: int) -> int:
        """Return the length that the script sees. `whole`: the length of all data. `got`: how much the last loop got.

        Before and during a loop, return one learner's part of `whole`. After the loop, return `got`, so that the script can
        compute averages.
        If the script then makes an optimizer, return the part again, because the script plans its next loop.
        """
        after_pass = not self._passing and self._optimizers_made == self._script.new_optimizers.count
        return got if got and after_pass else -(-whole // self._script.learners)

    def _is_unproven(self) -> bool:
        """Return whether this is a further loader, with which the script has not trained so far."""
        main = self._script.main
        return not (self.trains or self._has_trained or main is self or (main is None and self._number == 1))

    def _is_whole(self) -> bool:
        """Return whether the script wants the length of all data, for a loop that only reads."""
        if self.trains or self._script.learners == 1:
            return self._divided is False
        code, is_unproven = (frame := lengths.asking_frame()).f_code, self._is_unproven()
        read = [] if is_library(frame) else lengths.evaluated(frame, self._in_training_mode())
        if is_unproven and not (is_library(frame) or self._in_training_mode()):
            read += lengths.evaluated_next(frame)
        if any(_is_wrapped(x, self) for x in read):
            return True
        if self._divided is False:
            return is_unproven or not (lengths.trains(code) and self._is_before_loop() and torch.is_grad_enabled())
        if self._read_in is not None and not self._passing:
            is_mean = code is self._read_in and lengths.divides(code, frame.f_lasti)
            return is_mean or (is_unproven and not (self._shuffles() and self._in_training_mode()))
        if is_unproven and self._divided is None and not torch.is_grad_enabled():
            return True
        may_evaluate = is_unproven or not (self._in_training_mode() or lengths.trains(code))
        self._warnings.gave_share |= may_evaluate and lengths.may_keep(frame)
        return False

    def _is_before_loop(self) -> bool:
        return not self._passing and self._ended_at is not None and self._ended_at.is_ahead()

    def __iter__(self) -> LoaderIterator:
        batches = self._batches_for_caller()
        iterator = LoaderIterator(lambda batch: batch, batches)
        iterator.loader, iterator.batches = self, batches
        return iterator

    def _batches_for_caller(self) -> Generator[Any, None, str | None]:
        batches = self._any_pass() if self.move is None else self._moved_pass(self.move)
        if sys._getframe(1).f_globals.get("__name__") == "fastai.learner":
            batches = self._fastai_pass(sys._getframe(1).f_locals.get("self"), batches)
        if (ignite := engine_in(sys._getframe(1))) is None:
            return (yield from batches)
        sized = hasattr(self._loader.dataset, "__len__") and not is_endless(self._loader)
        yield from as_epoch(ignite, batches, self._share if sized else 0, self._script)
        return None

    def _fastai_pass(self, learn: Any, batches: Generator[Any, None, str | None]) -> Generator[Any, None, str | None]:
        """Move fastai's schedules to the run's place in the epoch. fastai itself counts only this learner's batches."""
        self._progress = None
        with closing(batches):
            for batch in batches:
                if self._progress is not None and not self._script.equal_parts and hasattr(learn, "pct_train"):
                    self._overshoot.is_watching = False
                    learn.pct_train = (learn.epoch + self._progress) / learn.n_epoch
                yield batch
        return ENDED

    def _advance(self, epoch: int, number: int, batches: int, units: int) -> None:
        """Estimate which part of the epoch all learners have trained, as if they were equally fast. It never decreases.

        The batch's `number` only limits the estimate: learners get blocks, so a first batch can lie after a warm-up.
        `batches`, `units`: how many the epoch has.
        """
        script, leased, place = self._script, self._script.engine.participant.units, number / batches
        slack = min(1 - place, script.learners * (leased.dealt - leased.pushed) / units)
        lowest = max(place - slack, min(place, leased.pushed / units - epoch))
        pace = (script.engine.arrivals.live or script.learners) / batches
        last, paced = (0.0, 0.0) if self._progress is None else (self._progress, self._progress + pace)
        self._progress = max(last, lowest, min(paced, place + slack / 2))

    def _moved_pass(self, move: Callable[[Any], Any]) -> Generator[Any, None, str | None]:
        with closing(self._any_pass()) as batches:
            yield from map(move, batches)
        return ENDED

    def _any_pass(self) -> Generator[Any, None, str | None]:
        self._script.first_inputs.note_reading(self._script)
        if not torch.is_grad_enabled():
            self._divided = False
            yield from self._loader
            self._warnings.after_reading()
            return None
        if self._passing and self._open is not None:  # a loop within the loop, e.g. to show some samples
            self._script.resumption.begin_second_pass()
            got, activity = self._got, self._script.activity
            for count, batch in enumerate(self._loader, 1):
                yield batch
                if self._got is got and self._script.activity != activity:
                    break  # the script trains only with this loop, so it has merely kept an old iterator
                if 0 < self._got[0] - got[0] <= count and self._script.activity != activity and self._script.learners > 1:
                    self._warnings.warn_once(lengths.TWO_ITERATORS)
            else:
                return None
            self._open.close()
            if self._began[0] == activity:  # the script has only read the old pass, so the new pass must skip again
                self._began = self._script.activity, self._began[1]
        self._open, self.pass_number = self._divided_pass(), self.pass_number + 1
        yield from self._open
        return ENDED

    def _divided_pass(self) -> Generator[Any]:
        former, before = (self._divided, self._got), self._script.activity
        self._passing, self._divided, self._got = True, True, (0, 0)
        may_skip = self._script.main is None or self._script.loaders > 1  # a single dealt loader never skips
        with self._script.passing(self._number), closing(self._part()) as part:
            self._update_missed(may_skip)  # not earlier, because `passing` can find out where a resumed script begins
            try:
                for batch in part:
                    self._script.sources.add(self)
                    self._at_batch, self._early = (self._script.activity, self._script.own_steps), set()
                    if may_skip and not self._script.ignores_steps:
                        self._measured.add_batch(self._script.own_steps)
                    position, steps = self._script.position, self._script.own_steps
                    position.before_batch(self._number, steps, self._in_training_mode())
                    yield batch
                    if self._script.learners > 1 and self._script.activity != before:
                        self._order.check_index()
                        self._overshoot.check(self.pass_number)
                    if not self._script.replaying:
                        position.after_batch(self._number, steps, self._script.own_steps)
                if not self.trains and self._script.activity == before:
                    self._read_in = lengths.asking_frame().f_code
                    self._warnings.after_reading()
                    self._script.first_inputs.note_reading(self._script)
            finally:
                if self._script.activity != before:
                    self._has_trained, self._read_in = True, None
                    self._warnings.after_training()
                self._script.sources.discard(self)
                self._optimizers_made = self._script.new_optimizers.count
                self._passing, self._ended_at, self._ended_steps = False, ScriptPlace(), self._script.optimizer_steps
                if self._script.activity == before:
                    self._divided, self._got = former
                    self._measured.pending = 0

    def _warn_of_order(self) -> None:
        """Call this after a pass that has only read, if it began with this learner's part."""
        if not self._shuffles() and self._script.learners > 1:
            self._warnings.warn_once(lengths.REORDERED)

    def _in_training_mode(self) -> bool:
        return any(model.training for model in self._script.models)

    def _shuffles(self) -> bool:
        return isinstance(getattr(self._loader.batch_sampler, "sampler", self._loader.sampler), RandomSampler)

    def _update_missed(self, may_skip: bool) -> None:
        """Before a pass, compute how many batches a late learner must still skip."""
        script = self._script
        steps = script.missed if script.replaying else 0
        if self._ended_at is None and may_skip and steps > 0:
            self._per_step = self._measured.earlier
            self._missed = round(self._missed * self._per_step)
        if self._ended_steps != script.optimizer_steps or self._ended_at is None:
            # Other loaders have passed over some of the missed steps, or a checkpoint has.
            self._missed = min(self._missed, round(steps * self._per_step))

    def _leave_missed(self, batches: int) -> None:
        """Tell the other loaders that only this many missed batches remain."""
        self._script.missed = min(self._script.missed, math.ceil(batches / self._per_step))

    def is_cycled(self) -> bool:
        """Return whether `itertools.cycle` loops over this loader now. It then repeats the batches of this one pass."""
        loops = gc.get_referents(*(found for found in gc.get_objects() if type(found) is itertools.cycle))
        return any(type(loop) is LoaderIterator and loop.loader is self for loop in loops)

    def _part(self) -> Generator[Any]:
        """Yield this learner's batches of the next epoch, or all if the script does not train with them."""
        raise NotImplementedError

    def _count(self, samples: int, batch: Any) -> None:
        self._got = self._got[0] + 1, self._got[1] + samples
        self._script.begin_batch()
        self._script.engine.check_batch(batch)
        parts = max(1, samples // size_of(batch)) if self._script.engine.data_part[1] > 1 else 1
        self._script.count(parts * tokens_in(batch) or samples)


class PartOf:
    """Behaves like the data set `data`, but `len` returns `length`. Only torch's DataLoader gets `len(data)`."""

    def __init__(self, data: Any, length: int) -> None:
        self.__dict__.update(_data=data, _length=length)

    def __len__(self) -> int:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if caller.startswith("torch.utils.data"):  # a DataLoader must draw from all samples
            return len(self._data)
        return self._length  # type: ignore[no-any-return]

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._data)

    def __getitem__(self, index: Any) -> Any:
        return self._data[index]

    def __reduce__(self) -> Any:
        return copy.copy, (self._data,)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._data, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._data, name, value)
