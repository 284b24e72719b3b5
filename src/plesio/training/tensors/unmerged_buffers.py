"""Keeps a learner's newest changes of its buffers when a version arrives. See docs/decisions/0005-buffers.md.

A learner trains on while its push travels. If the version replaced the buffers, a moving average would lose these steps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

import torch
from torch import Tensor

from plesio.training.tensors import buffers


def combined(own: Tensor, before: Tensor, new: Tensor) -> Tensor:
    """Return a version's value `new`, plus the learner's change from `before` to `own`, which the version lacks.

    Each number stays between `own` and `new`. So a variance stays positive, and a flag that both have set is not doubled.
    """
    if buffers.is_same(own, before):
        return new
    if own.is_floating_point():
        wide = torch.promote_types(own.dtype, torch.float32)
        x, old, y = own.to(wide), before.to(wide), new.to(wide)
        found = (x + (y - old)).clamp(torch.minimum(x, y), torch.maximum(x, y))
        return torch.where(x.isfinite() & found.isfinite() & (x != old), found, y).to(own.dtype)
    is_counter = own.numel() == 1 and not own.is_complex() and own.item() > max(before.item(), new.item())
    return own.clone() if is_counter or buffers.is_same(new, before) else new


class UnmergedBuffers:
    """What a learner has done to its buffers that no version contains yet. Owned by the main thread.

    In all methods, `own` are the model's buffers, and `base` those of the newest version that has arrived.
    """

    def __init__(self) -> None:
        self._pushed: deque[dict[str, Tensor]] = deque()  # the buffers of each push in flight, the oldest first
        self._kept: dict[str, Tensor] = {}  # the values that `apply` has last written into the model
        self._hidden: dict[str, Tensor] | None = None  # between `show_base` and `hide_base`: the learner's own values

    def on_push(self, changed: Mapping[str, Tensor]) -> None:
        self._pushed.append(buffers.copy(changed))

    def apply(self, new: Mapping[str, Tensor], own: Mapping[str, Tensor], base: Mapping[str, Tensor], lacks: int) -> None:
        """Write a version's buffers into the model, and keep the changes that it lacks. `lacks`: the pushes in flight."""
        merged: dict[str, Tensor] = {}
        while len(self._pushed) > lacks:
            merged = self._pushed.popleft()
        for name, value in new.items():
            value = value.to(own[name].device)
            mine = own[name].detach() if self._hidden is None else self._hidden.get(name)
            found = value if mine is None else combined(mine, merged.get(name, base[name]), value)
            for later in self._pushed:  # only the script's changes count as changes since a push
                if name in later and mine is not None and found.is_floating_point():
                    later[name] = found + (later[name] - mine)
            kept = self._kept if self._hidden is None else self._hidden
            kept[name] = found
            buffers.write({name: found if self._hidden is None else value}, own)

    def show_base(self, own: Mapping[str, Tensor], base: Mapping[str, Tensor]) -> None:
        """Let the model have the version's buffers, like all other learners. Those that the script has changed stay."""
        if self._hidden is None:
            self._hidden, self._kept = {name: x for name, x in self._kept.items() if buffers.is_same(own[name], x)}, {}
            buffers.write({name: base[name] for name in self._hidden}, own)

    def hide_base(self, own: Mapping[str, Tensor], base: Mapping[str, Tensor]) -> None:
        """Undo `show_base`, except for the buffers that the script has changed since."""
        if self._hidden is not None:
            self._kept = {name: x for name, x in self._hidden.items() if buffers.is_same(own[name], base[name])}
            buffers.write(self._kept, own)
            self._hidden = None
