"""Keeps a learner's newest changes of its buffers when a version arrives. See docs/decisions/0005-buffers.md.

A learner trains on until its push is merged. If the version replaced the buffers, a moving average would lose these steps.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping

import torch
from torch import Tensor

from plesio.training.tensors import buffers


def combined(own: Mapping[str, Tensor], before: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a version's buffers `new`, with as much as possible of the learner's change from `before` to `own`.

    Each module gets a weighted mean of `own` and `new`, with one weight for all its buffers. So a covariance stays
    positive definite, a sum fits its count, and a flag that is set in both is not doubled.
    """
    found, changed = dict(new), buffers.changed(own, {name: before[name] for name in own})
    shares: defaultdict[str, list[float]] = defaultdict(list)
    for name, x in changed.items():
        if x.is_floating_point() and not buffers.is_same(x, new[name]):
            shares[buffers.module_of(name)].append(_share(x, before[name], new[name]))
    for name, x in changed.items():
        of_module = shares[buffers.module_of(name)]
        if of_module and (x.is_floating_point() or buffers.is_count(name, x)):
            share = sum(of_module) / len(of_module)
            if share > 0 and x.is_floating_point():  # a share of NaN keeps the version's values
                found[name] = torch.lerp(_wide(new[name]), _wide(x), share).to(x.dtype)
            elif share > 0:
                found[name] = buffers.weighted([(share, x), (1 - share, new[name])])
        elif buffers.is_same(new[name], before[name]) or _has_risen(x, before[name], new[name]):
            found[name] = x.clone()
    return found


def _share(own: Tensor, before: Tensor, new: Tensor) -> float:
    """Return which share of the distance from `new` to `own` is the learner's change. NaN if `own` is not finite."""
    distance, change = _wide(own) - _wide(new), _wide(own) - _wide(before)
    return float(torch.minimum((change * distance.sign()).clamp(min=0), distance.abs()).sum() / distance.abs().sum())


def _wide(x: Tensor) -> Tensor:
    """Return the tensor with at least 32 bits. Torch has no arithmetic for float8, and some devices have no float64."""
    return x if x.element_size() >= 4 else x.float()


def _has_risen(own: Tensor, before: Tensor, new: Tensor) -> bool:
    return own.numel() == 1 and not own.is_complex() and own.item() > max(before.item(), new.item())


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
        new = {name: x.to(own[name].device) for name, x in new.items()}
        source = own if self._hidden is None else self._hidden
        mine = {name: source[name].detach() for name in new if name in source}
        found = combined(mine, {**base, **merged}, new)
        for later in self._pushed:  # only the script's changes count as changes since a push
            for name in [name for name, x in later.items() if name in mine and x.is_floating_point()]:
                later[name] = (_wide(found[name]) + (_wide(later[name]) - _wide(mine[name]))).to(mine[name].dtype)
        (self._kept if self._hidden is None else self._hidden).update(found)
        buffers.write(found if self._hidden is None else new, own)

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
