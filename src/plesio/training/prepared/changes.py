"""Handles tensors that a script gives to its models after `run.prepare`, although the run has only the earlier ones.

If a buffer replaces one of the same kind, its values go into the run's buffer. A warning names all other tensors.
A new parameter is not copied: the outer optimizer would treat its change as training, which harms a moving average.
The module also warns of buffers that hold samples, such as the queue of MoCo, because their mean has no meaning.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.protocol import NOT_IN_MODEL
from plesio.training.tensors import extra_states
from plesio.training.tensors.buffers import check_shape

CHECK_EVERY = 64  # the number of steps between two searches for new tensors within a pass
CHANGED = (
    "the script has added or replaced {} in its model after run.prepare(...), but a run only has the tensors that "
    f"`prepare` got. So {NOT_IN_MODEL}, and each learner has its own values, which a restart does not restore. If "
    "this tensor is a moving average, keep it in a buffer, not in a new nn.Parameter. If you prune or extend the model, do "
    "so before `prepare`, in a new run each time"
)
MOVED = (
    "the script has moved its model to {} after run.prepare(...), so the run would not get the values of {!r}; "
    "move the model first, and then call `prepare`"
)
EXTRA_STATE = (
    "the result of `get_extra_state` in {} has changed, but a run keeps the one from run.prepare(...). So "
    f"{NOT_IN_MODEL}, and a restart resets it. Keep this state in a buffer, with `register_buffer`"
)
COPIED = (
    "the script assigns new tensors to {}. plesio copies their values into the run's buffers, and averages them between the "
    "learners. If such a buffer holds samples, as a queue does, register it with `register_buffer(..., persistent=False)`"
)
AVERAGED = (
    "a step changes only a part of the buffer {!r}, as in a queue or a memory bank. plesio averages buffers between the "
    "learners. That blends unrelated samples, unless each row always belongs to the same sample. For a queue, register "
    "this buffer and its pointer with `register_buffer(..., persistent=False)`; then each learner keeps its own. "
    "If a library's loss has this buffer and no parameters, leave that loss out of run.prepare(...)"
)


class Slot(NamedTuple):
    """A tensor in a model's state. `table`: the module's buffers or parameters, which have the tensor under `key`."""

    name: str
    module: nn.Module
    table: Any
    key: str
    tensor: Tensor

    @property
    def place(self) -> tuple[int, str]:
        """Identifies the slot. torch.compile changes its full name, and a metric of torchmetrics changes its own hash."""
        return id(self.module), self.key


class ModelChanges:
    """The tensors that the models had when the learner joined. `due`: whether a pass has begun since the last search."""

    def __init__(self, models: list[nn.Module]) -> None:
        self._models = models
        self._known = {x.place: x for x in self._slots()}
        self._uses = Counter(id(x.tensor) for x in self._known.values())
        self._steps = 0
        self._named: set[tuple[int, str]] = set()  # the tensors that a warning has named
        self._told = False  # whether COPIED was printed
        self.due = True
        self._extra = [(x, x.get_extra_state()) for x in extra_states.holders(models).values()]

    def _slots(self) -> Iterator[Slot]:
        for prefix, module in (found for model in self._models for found in model.named_modules()):
            for table in (module._buffers, module._parameters):
                for key, tensor in table.items():
                    if tensor is not None and key not in getattr(module, "_non_persistent_buffers_set", ()):
                        yield Slot(f"{prefix}.{key}".lstrip("."), module, table, key, tensor)

    def check(self) -> None:
        """Call this after each step, before its push. Raises UserError if a buffer was replaced by one of another shape."""
        values = [(slot, new.detach().clone()) for slot, new in self.undo()]  # a new tensor can be another slot's old one
        if not self._told and (names := [repr(x.name) for x, new in values if not torch.equal(new, x.tensor)]):
            self._told = True
            print(f"plesio: {COPIED.format(', '.join(names))}", file=sys.stderr)
        for slot, value in values:
            slot.tensor.detach().copy_(value)
        self._steps += 1
        if self.due or self._steps % CHECK_EVERY == 0:
            self.due = False
            self._warn()

    def undo(self) -> list[tuple[Slot, Tensor]]:
        """Put the run's buffers back into the models where that is safe. Return each with the tensor that it removes."""
        replaced = [
            (x, new) for x in self._known.values()
            if x.key in x.table and (new := x.table[x.key]) is not x.tensor and new is not None
        ]  # fmt: skip
        buffers = [(slot, new) for slot, new in replaced if slot.table is slot.module._buffers]
        for slot, new in buffers:
            check_shape(slot.name, new, slot.tensor)
        if any(type(slot.tensor) is nn.Parameter for slot, _ in replaced):
            return []  # merged buffers would not fit the parameters that each learner has for itself
        found = [(slot, new) for slot, new in buffers if self._can_take(slot, new)]
        for slot, _ in found:
            setattr(slot.module, slot.key, slot.tensor)
        return found

    def _can_take(self, slot: Slot, new: Tensor) -> bool:
        """Return whether the script would train alike if it had copied `new` into the run's buffer."""
        old = slot.tensor
        alike = len({(type(x), x.dtype, x.device, x.layout) for x in (old, new)}) == 1 and type(old) is Tensor
        is_mask = slot.key.removesuffix("_mask") + "_orig" in slot.module._parameters  # a mean of masks would be no mask
        return alike and not is_mask and self._uses[id(old)] == 1 and not old.is_sparse and old.is_contiguous()

    def _warn(self) -> None:
        """Name each tensor once that is new, or that has replaced one with other values. Refuse a moved model."""
        lost = [x for x in self._slots() if x.place not in self._named and self._is_lost(x)]
        for slot in (x for x in lost if x.place in self._known):
            devices = {p.device for model in self._models for p in model.parameters()}
            if slot.tensor.device in devices and self._known[slot.place].tensor.device not in devices:
                raise UserError(MOVED.format(slot.tensor.device, slot.name))
        if lost:
            self._named |= {x.place for x in lost}
            logs.warn(CHANGED.format(", ".join(repr(x.name) for x in lost)))
        if names := {type(x).__name__ for x, old in self._extra if not _is_equal(x.get_extra_state(), old)}:
            self._extra = []
            logs.warn(EXTRA_STATE.format(", ".join(sorted(names))))

    def _is_lost(self, slot: Slot) -> bool:
        if (known := self._known.get(slot.place)) is None:
            return True
        old, new = known.tensor, slot.tensor
        if new is old or type(old) not in (Tensor, nn.Parameter):  # FSDP exchanges its sharded parameters itself
            return False
        return type(new) is not type(old) or not torch.equal(new.to(old), old)


def _is_equal(new: object, old: object) -> bool:
    return new is old or not isinstance(old, Tensor) or (isinstance(new, Tensor) and torch.equal(new.to(old), old))


def warn_of_queues(buffers: Mapping[str, Tensor], before: Mapping[str, Tensor]) -> None:
    """Warn of each table of which one step has changed at most half. Statistics, as of batch norm, change as a whole."""
    for name, old in before.items():
        if old.is_floating_point() and old.ndim > 1:
            changed = int((buffers[name].nan_to_num() != old.nan_to_num()).sum())
            if 0 < changed <= old.numel() // 2:
                logs.warn(AVERAGED.format(name))
