"""Supports scripts that give `run.prepare` a DataLoader from `accelerator.prepare`, of the library accelerate."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

from plesio.errors import UserError
from plesio.training.prepared.loader import LoaderProxy, PreparedLoader
from plesio.training.prepared.script import PreparedScript

_END = object()
_number = 0  # see number_process


def number_process(index: int, first: bool) -> None:
    """If the script uses accelerate, tell it this process's number: 0 for the first learner, which saves and prints."""
    global _number
    state, _number = sys.modules.get("accelerate.state"), 0 if first else max(index, 1)
    if state is not None and state.is_initialized():
        for kind in (state.PartialState, state.AcceleratorState):  # each new TrainingArguments clears their instances
            for name in ("process_index", "local_process_index"):
                setattr(kind, name, property(lambda _: _number, partial(_keep, name)))
        if state.PartialState().num_processes == 1:
            dispatcher = sys.modules["accelerate.data_loader"].DataLoaderDispatcher
            dispatcher.state = property(lambda _: _OnlyProcess(), lambda *_: None)


def _keep(name: str, state: Any, value: int) -> None:
    vars(state)[name] = value  # a Trainer saves its state in training_args.bin, for use without plesio


class _OnlyProcess:
    """accelerate's state for its loader of streams. In a process other than 0, that loader would not read any batch."""

    process_index = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(sys.modules["accelerate.state"].AcceleratorState(), name)


class AcceleratedLoader(LoaderProxy):
    """A DataLoader from `accelerator.prepare`. `divided`: the loader that yields this learner's part of the batches.

    accelerate must know which batch is the last one: there, it ends the accumulation of gradients. Its DataLoader draws
    one batch more to find out. Here, a drawn batch would count as begun, so `divided` tells which one is the last.
    """

    def __init__(self, loader: Any, divided: PreparedLoader, script: PreparedScript) -> None:
        self._loader = loader
        self._script = script
        self.divided = divided

    def __len__(self) -> int:
        return len(self.divided)

    @property
    def batch_sampler(self) -> Any:
        """Raises UserError when used: `accelerate.skip_first_batches` would give each learner all batches."""
        return _Undivided()

    def __iter__(self) -> Iterator[Any]:
        from accelerate.state import AcceleratorState
        from accelerate.utils import send_to_device

        loader = self._loader
        device = loader.device if hasattr(loader, "device") else AcceleratorState().device
        loader.begin()
        loader.remainder = -1  # no sample is in a batch twice, so `gather_for_metrics` must not leave out any
        try:
            for batch, last in self._marked():
                self._number_process()
                loader.end_of_dataloader = last
                yield batch if device is None else send_to_device(batch, device, non_blocking=loader._non_blocking)
        finally:
            self._number_process()
            loader.end()

    def _number_process(self) -> None:
        number_process(self._script.index, self._script.engine.participant.first.saves)

    def _marked(self) -> Iterator[tuple[Any, bool]]:
        """Yield each batch, and whether it is the last one."""
        batches = iter(self.divided)
        batch = next(batches, _END)
        while batch is not _END:
            last = getattr(self.divided, "last", self.divided.has_one_batch or None)  # only a dealt pass has `last`
            following = next(batches, _END) if last is None else _END
            yield batch, following is _END if last is None else last
            batch = following if last is None else next(batches, _END)


class _Undivided:
    def __iter__(self) -> Iterator[Any]:
        raise UserError(
            "the batches of this loader are divided among learners, so no other loader can be made from it; leave out "
            "`skip_first_batches`, because a run continues at the right batch by itself"
        )
