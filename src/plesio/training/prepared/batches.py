"""Counts the samples and tokens of a batch, and checks that the learners train on different batches."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Protocol
from zlib import crc32

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler
from torch.utils.data.dataloader import _BaseDataLoaderIter

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared import notes
from plesio.training.protocol import TOO_LONG
from plesio.training.tensors import graphs

INPUT_STEPS = 4  # how many first steps `FirstInputs` compares
SEARCHES = 6  # how often `FirstInputs` looks for a later loader; each search visits all objects of the process
OWN_SEED = (
    "`torch.initial_seed()`, read after run.prepare(...), as the seed of your own generator. If you read in order, "
    "compute the position from `run.index` and `run.step`"
)
SAME_INPUTS = (
    "this learner's model got the same inputs in its first steps as another learner's, so one of them adds no data. "
    "The learners' random numbers differ only after run.prepare(...). Start a sampler's process after that line, and use "
    + OWN_SEED
)
REPEATED_INPUTS = (
    "this learner was restarted, and its model got the same inputs as after an earlier start, so it trains on the same "
    f"batches again. To prevent this, use {OWN_SEED}"
)
NOT_PREPARED = (
    "the script uses a DataLoader that run.prepare(...) did not get. So each learner trains on all of its batches, "
    f"and a restarted learner begins again: the learners {TOO_LONG}. Give the loader to run.prepare(...). If a library's "
    "`fit` hides the loader, write the loop yourself. Ignore this warning for held-out data, or if each learner has its own"
)
OUTSIDE = (
    "the script trains outside of a loop over a prepared DataLoader, for example with batches or features that it has kept "
    f"in a list. plesio cannot divide these, so the learners {TOO_LONG}. Put the data into a DataLoader, give that to "
    "run.prepare(...), and train in a loop over it. Ignore this warning if each learner has its own data, or draws "
    "random batches, or if only a few steps do this"
)
REBUILT = (
    "the script trains with a new DataLoader for the data of a prepared one, as Opacus's BatchMemoryManager does. plesio "
    f"cannot divide its batches, so the learners {TOO_LONG}. Loop over a loader that run.prepare(...) has returned"
)


class ScriptLoop(Protocol):
    """What `FirstInputs` needs to know about the script's loop; see PreparedScript."""

    loads: bool
    handles_end: bool
    between_passes: bool
    loaders: int
    passes: int
    own_batches: int

    @property
    def counts_steps(self) -> bool: ...
    @property
    def ignores_steps(self) -> bool: ...


class FirstInputs:
    """Warns if a script without a prepared loader gives its model the same inputs in two learners, or after a restart.

    The coordinator notices identical updates, but with dropout, the updates differ even then.
    """

    def __init__(self, engine: LearnerEngine, index: int, learners: int, run: str) -> None:
        self._engine, self._index, self._learners, self._run = engine, index, learners, run
        self._active, self._late = not engine.replica.layout.places, engine.participant.came_late
        self._checksum = 0  # of the step under way
        self._checksums: list[int] = []
        self._first_batches = 0  # how many prepared batches the script had got at its first step
        self._read_at: int | None = None  # the same number when it last read a loader; None: it has got a batch since
        self._steps_outside, self._has_warned = 0, False  # the steps since that reading
        self._batches, self._steps_without_batch, self._searches_left, self._yielded = 0, 0, SEARCHES, 0

    def note_reading(self, script: ScriptLoop) -> None:
        """Note that the script may get batches that plesio does not divide. It could keep them, and train with them."""
        if self._read_at != script.own_batches:
            self._read_at, self._steps_outside = script.own_batches, 0

    def add(self, inputs: Any) -> None:
        """Note the arguments of a forward pass."""
        is_readable = self._active and not torch.compiler.is_compiling() and not graphs.is_capturing()
        for value in tree_leaves(inputs) if is_readable else ():
            if isinstance(value, Tensor | np.ndarray):
                with suppress(RuntimeError, TypeError):  # a tensor may be sparse, or have no values of its own, as in vmap
                    flat = value.reshape(-1)
                    self._checksum = crc32(repr(flat[:: len(flat) // 256 + 1].tolist()).encode(), self._checksum)

    def end_step(self, script: ScriptLoop) -> None:
        """Keep the checksum of this step's inputs. After INPUT_STEPS steps, warn if the learners do not divide the data."""
        self._check_kept(script)
        self._check_later_loader(script)
        if self._active:
            self._checksums.append(self._checksum)
            self._checksum, self._active = 0, len(self._checksums) < INPUT_STEPS
            if len(self._checksums) == 1:
                self._first_batches = script.own_batches
            if not (self._active or self._index) and (self._learners > 1 or self._late):
                self._check_division(script)

    def _check_division(self, script: ScriptLoop) -> None:
        follows_run = script.counts_steps or script.handles_end
        is_outside = not (script.passes or self._late) and script.own_batches == self._first_batches
        if not (script.loads or script.loaders or follows_run):
            _warn_of_unprepared()
        elif is_outside and (script.between_passes or not follows_run):  # an unread loader may have held-out data
            self._warn_of_outside()

    def _check_kept(self, script: ScriptLoop) -> None:
        """Warn if the script has read a prepared loader, and now trains without getting batches. Any phase can do that."""
        if self._read_at != script.own_batches or script.ignores_steps:
            self._read_at = None
        elif not self._index and self._learners > 1:
            self._steps_outside += 1
            if self._steps_outside >= INPUT_STEPS:
                self._warn_of_outside()

    def _check_later_loader(self, script: ScriptLoop) -> None:
        """Warn if the script has trained with a prepared loader, and now trains with another one."""
        has_got_none = script.own_batches == self._batches and not (script.passes or script.ignores_steps)
        self._batches, self._steps_without_batch = script.own_batches, self._steps_without_batch + 1 if has_got_none else 0
        is_due = self._steps_without_batch in (INPUT_STEPS, INPUT_STEPS + 1) and self._batches and self._searches_left
        if is_due and not (self._index or self._has_warned) and self._learners > 1:
            before, self._yielded, self._searches_left = self._yielded, _yielded_batches(), self._searches_left - 1
            if self._steps_without_batch > INPUT_STEPS and self._yielded > before:  # finished loops can stay open
                self._has_warned = _warn_of_unprepared()

    def _warn_of_outside(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            logs.warn(OUTSIDE)

    def compare(self) -> None:
        """Warn if another learner had the same inputs. Call this after each step, because it handles messages."""
        if len(set(self._checksums)) == INPUT_STEPS:  # inputs that never change, such as a whole graph, prove nothing
            own, self._checksums = tuple(map(float, self._checksums)), []
            if self._late and notes.find("inputs", (self._run, self._index, own)):
                logs.warn(REPEATED_INPUTS)
            notes.add("inputs", (self._run, self._index, own))
            if self._learners > 1:
                self._engine.share("first inputs", (self._index, *own))
                first = self._engine.ask_part("first inputs", 1)
                if first is not None and first.sums[1:] == own and first.sums[0] != self._index:
                    logs.warn(SAME_INPUTS)


def size_of(batch: Any) -> int:
    """Guess how many samples a batch has: the length of its first tensor, or 1 if it has no tensor."""
    first = next(_tensors(batch), None)
    return len(first) if first is not None and first.dim() else 1


def kept_samples(batch: Any, samples: list[Any]) -> int:
    """Return how many samples a batch has. A `collate_fn` may drop unreadable ones, or join the rows of all."""
    given, shapes = len(samples), [tensor.shape for tensor in _tensors(batch) if tensor.dim()]
    if len({shape[0] for shape in shapes}) != 1:
        return given
    parts = [*batch.values()] if isinstance(batch, Mapping) else [batch, *batch] if isinstance(batch, (list, tuple)) else []
    is_listed = any(isinstance(part, (list, tuple)) and len(part) == given for part in parts)
    has_all = is_listed or all(shape[1:2] == (given,) for shape in shapes)  # the second case: time is the first dimension
    if (given > 1 or not has_all) and sum(_rows(sample, len(shapes[0])) for sample in samples) == shapes[0][0]:
        return shapes[0][0]
    return given if has_all else min(given, shapes[0][0])


def _rows(sample: Any, dimensions: int) -> int:
    """Return the length of a sample's first array, if that has so many dimensions. Otherwise return 0."""
    first = next((leaf for leaf in tree_leaves(sample) if getattr(leaf, "ndim", 0)), None)
    return len(first) if first is not None and first.ndim == dimensions else 0


def tokens_in(batch: Any) -> int:
    """Return how many tokens a batch of texts has, and 0 for other data. Texts are 2-D tensors of int64 or int32."""
    for tensor in _tensors(batch):
        if tensor.dim() == 2 and tensor.dtype in (torch.int64, torch.int32):
            return tensor.numel()
    return 0


def _tensors(batch: Any) -> Iterator[Tensor]:
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, (list, tuple, Mapping)):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _tensors(part)


def refuse_undivided(loaders: list[DataLoader[Any]]) -> None:
    """Raise UserError if the script loops over a loader that it gave to `run.prepare`, instead of the returned one.

    Warn if it loops over another loader with the same data.
    """
    samplers, loops = {id(loader._index_sampler) for loader in loaders}, _open_loops()
    if any(id(sampler) in samplers for sampler, _ in loops):
        raise UserError(
            "the script trains with its original DataLoader, so every learner would train on all batches; use the loader "
            "that run.prepare returns: model, optimizer, loader = run.prepare(model, optimizer, loader)"
        )
    datasets = {id(loader.dataset) for loader in loaders}
    if any(id(data) in datasets or type(data).__name__ == "PartOf" for _, data in loops):
        logs.warn(REBUILT)


def _warn_of_unprepared() -> bool:
    """Warn and return True if the script loops over a whole data set. Other kinds of samplers may divide the data."""
    if found := any(type(getattr(x, "sampler", x)) in (RandomSampler, SequentialSampler) for x, _ in _open_loops()):
        logs.warn(NOT_PREPARED)
    return found


def _open_loops() -> list[tuple[Any, Any]]:
    """Return the (batch) sampler and the data set of each open loop."""
    return [(getattr(x, "_index_sampler", None), getattr(x, "_dataset", None)) for x in _iterators()]


def _yielded_batches() -> int:
    return sum(getattr(x, "_num_yielded", 0) for x in _iterators())


def _iterators() -> list[Any]:
    """Find the iterators of all DataLoaders, which have no hook for the start of a loop."""
    return [x for x in gc.get_objects() if issubclass(type(x), _BaseDataLoaderIter)]
