"""The settings of optimizers that a late learner takes from another learner, such as a rate that was lowered by hand."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from plesio.training.tensors.optimizers import IMPLEMENTATION, settings_of

SCHEDULED = ("lr", "momentum", "betas", "initial_lr")  # settings that learning-rate schedulers change
FORM = "form of "  # for a setting that is a tensor, the entry with this prefix has its number of dimensions and its dtype
DTYPES = torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int32, torch.int64


def exported(group: dict[str, Any]) -> dict[str, Any]:
    """Return a group's settings for `LoadedSettings.load`. An optimizer may create a tensor there in its first step."""
    found = settings_of(group)
    tensors = {key: x for key in found if isinstance(x := group[key], Tensor) and x.dtype in DTYPES}
    return found | {FORM + key: (float(x.ndim), float(DTYPES.index(x.dtype))) for key, x in tensors.items()}


def in_own_form(group: dict[str, Any], key: str, value: Any, form: Any = None) -> Any:
    """Return a setting's new value as a tensor, if the group has a tensor for it, or if `form` describes one."""
    if isinstance(value, int | float) and isinstance(group.get(key), Tensor):
        return torch.full_like(group[key], value)
    if isinstance(value, int | float) and form in list(itertools.product((0, 1), range(len(DTYPES)))):
        device = group["params"][0].device if form[0] and group["params"] else "cpu"  # a scalar works with all devices
        return torch.full((1,) * int(form[0]), value, dtype=DTYPES[int(form[1])], device=device)
    return value


class LoadedSettings:
    """Owned by the learner's main thread.

    Between the epochs of a replay, a script may repeat a decay such as `group["lr"] /= 2`. A loaded rate would then be
    lowered twice. So the script sees its own rate there. If it changes that rate, the loaded one is dropped.
    `rates`: (optimizer, index of its group, the script's rate, the loaded rate), while the script has changed neither.
    """

    def __init__(self) -> None:
        self.rates: list[tuple[Optimizer, int, Any, Any]] = []
        self._hidden = False

    def load(self, optimizers: list[Optimizer], initial: Any, now: Any) -> None:
        """Load the settings that another learner's script or optimizer has changed from `initial` to `now`.

        Leave out settings that a scheduler changes, because this script has a scheduler, too.
        """
        hidden = self._hidden
        self.hide_rates(False)
        for optimizer, before, after in zip(optimizers, initial, now, strict=False):
            for index, (group, old, new) in enumerate(zip(optimizer.param_groups, before, after, strict=False)):
                own = settings_of(group)
                fixed = ("params", *IMPLEMENTATION, *(SCHEDULED if "initial_lr" in new or "initial_lr" in own else ()))
                changed = {k: v for k, v in new.items() if k not in fixed and own.get(k) == old.get(k) and v != old.get(k)}
                changed = {k: in_own_form(group, k, v, new.get(FORM + k)) for k, v in changed.items() if FORM not in k}
                if "lr" in changed and isinstance(own.get("lr"), int | float):
                    self.rates.append((optimizer, index, own["lr"], new["lr"]))
                group.update(changed)
        self.hide_rates(hidden)

    def hide_rates(self, hidden: bool) -> None:
        """If `hidden`, set the script's own learning rates; otherwise set the loaded ones again."""
        if hidden == self._hidden:
            return
        found, self.rates, self._hidden = self.rates, [], hidden
        for optimizer, index, own, loaded in found:
            before, after = (loaded, own) if hidden else (own, loaded)
            if index < len(optimizer.param_groups) and optimizer.param_groups[index]["lr"] == before:
                optimizer.param_groups[index]["lr"] = in_own_form(optimizer.param_groups[index], "lr", after)
                self.rates.append((optimizer, index, own, loaded))

    @contextmanager
    def in_pass(self, hides_afterwards: Callable[[], bool]) -> Iterator[None]:
        """Use the loaded rates during a loop over the data."""
        self.hide_rates(False)
        try:
            yield
        finally:
            if hides := hides_afterwards():
                self._take_back_changes()
            self.hide_rates(hides)

    def _take_back_changes(self) -> None:
        """Restore the loaded rates after a replayed loop, because they contain what the script has done in that loop."""
        for place, (optimizer, index, _, loaded) in enumerate(self.rates):
            if index < len(groups := optimizer.param_groups) and groups[index]["lr"] != loaded:
                self.rates[place] = optimizer, index, float(groups[index]["lr"]), loaded
                groups[index]["lr"] = in_own_form(groups[index], "lr", loaded)
