"""Copies a version into the user's models, so that no step sees a mixture of two versions."""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor

from plesio.errors import ModelMismatch, UserError
from plesio.training.tensors import buffers
from plesio.training.tensors.models import by_file, in_words, tensors_of

SHOWN = 6  # how many differences an error names


def match(models: Sequence[torch.nn.Module], weights: Mapping[str, Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Return each tensor of the models with its new value. Raises ModelMismatch, which names the differences.

    `weights`: the run's tensors; the names of tied weights have the same object. The run may have further models.
    """
    found = tensors_of(models, ())
    own = found.trained | {name.removeprefix(buffers.FROZEN): tensor for name, tensor in found.kept.items()}
    named = own | {name: own[first] for name, first in found.aliases.items()}
    mine, theirs = by_file(named), by_file({name: name for name in weights})
    lacking = (name for file in mine for own_name, name in theirs.get(file, {}).items() if own_name not in mine[file])
    wrong = [f"the model lacks {in_words(name)}" for name in lacking]
    del wrong[SHOWN // 2 :]
    for name, tensor in named.items():
        new, first, shown = weights.get(name), found.aliases.get(name, name), in_words(name)
        if new is None:
            wrong.append(f"the run lacks {shown}")
        elif new.shape != tensor.shape:
            wrong.append(f"{shown} has the shape {tuple(tensor.shape)}, but {tuple(new.shape)} in the run")
        elif new.dtype != tensor.dtype and not (new.is_floating_point() and tensor.is_floating_point()):
            wrong.append(f"{shown} is {tensor.dtype}, but {new.dtype} in the run")
        elif new is not weights.get(first):
            wrong.append(f"{shown} is tied to {in_words(first)}, but not in the run")
        elif tensor.is_meta:
            wrong.append(f"{shown} is on the meta device")
    if wrong:
        raise ModelMismatch(
            f"the model differs from the run's: {'; '.join(wrong[:SHOWN])}; build it as the training script does"
        )
    return [(tensor, weights[name]) for name, tensor in own.items()]


def copy(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    """Copy the second tensor of each pair into the first one. Kernels on other CUDA streams see no half-copied model."""
    gpus = {tensor.device for tensor, _ in pairs if tensor.is_cuda}
    for gpu in gpus:
        torch.cuda.synchronize(gpu)
    with torch.inference_mode():
        for tensor, new in pairs:
            if 0 not in tensor.stride() or not torch.equal(tensor, new.to(tensor)):  # expanded buffers are read-only
                tensor.copy_(new)
    for gpu in gpus:
        torch.cuda.synchronize(gpu)


class StepGate:
    """Admits either many threads that use a model, or one that updates it. A waiting update goes before new steps."""

    def __init__(self) -> None:
        self._entry = threading.Lock()
        self._left = threading.Condition()
        self._steps: Counter[int] = Counter()  # thread -> how many nested steps it is in

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        thread = threading.get_ident()
        with contextlib.nullcontext() if self._steps[thread] else self._entry, self._left:
            self._steps[thread] += 1
        try:
            yield
        finally:
            with self._left:
                self._steps -= Counter([thread])
                self._left.notify_all()

    def check_outside(self) -> None:
        if self._steps[threading.get_ident()]:
            raise UserError("update() was called inside `with weights.pinned()`; call it before or after that block")

    @contextlib.contextmanager
    def update(self) -> Iterator[None]:
        with self._entry:
            with self._left:
                self._left.wait_for(lambda: not self._steps)
            yield
