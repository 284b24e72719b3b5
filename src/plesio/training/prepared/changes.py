"""Finds tensors that a script gives to its models after `run.prepare`, such as pruning masks. The run lacks them."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor, nn

from plesio.processes import logs

CHECK_EVERY = 64  # the number of steps between two checks within a pass
CHANGED = (
    "the script has added or replaced {!r} in its model after run.prepare(...), but a run only has the tensors that "
    "`prepare` got. So the run's model.safetensors lacks this change, and each learner has its own values, which a restart "
    "does not restore. Change a buffer in place, with `copy_`. Prune or extend the model before `prepare`, and start a new "
    "run for each further stage"
)


class ModelChanges:
    """The tensors that the models had when the learner joined. `due`: whether a pass has begun since the last check."""

    def __init__(self, models: list[nn.Module]) -> None:
        self._models = models
        # The key is not the tensor's full name, because torch.compile and other wrappers change that name.
        self._known = {place: buffer for _, place, buffer in self._tensors()}
        self._steps = 0
        self._warned = False
        self.due = True

    def _tensors(self) -> Iterator[tuple[str, tuple[nn.Module, str], Tensor | None]]:
        """Yield the full name, the place and, only for a buffer, the value of each tensor in the models' states."""
        for prefix, module in (found for model in self._models for found in model.named_modules()):
            for name, tensor in (*module._buffers.items(), *module._parameters.items()):
                if tensor is not None and name not in getattr(module, "_non_persistent_buffers_set", ()):
                    yield f"{prefix}.{name}".lstrip("."), (module, name), tensor if name in module._buffers else None

    def check(self) -> None:
        """Call this after each step. Warns once if a tensor is new, or if a buffer was replaced by one with other values."""
        self._steps += 1
        if self._warned or not (self.due or self._steps % CHECK_EVERY == 0):
            return
        self.due = False
        for name, place, buffer in self._tensors():
            old = self._known.get(place)
            replaced = buffer is not None and old is not None and buffer is not old and not torch.equal(buffer.to(old), old)
            if replaced or place not in self._known:
                self._warned = True
                logs.warn(CHANGED.format(name))
                return
