"""The settings of optimizers that a late learner takes from another learner, such as a rate that was lowered by hand."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer

from plesio.training.tensors.optimizers import IMPLEMENTATION, settings_of

SCHEDULED = ("lr", "momentum", "betas", "initial_lr")  # settings that learning-rate schedulers change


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
                if "lr" in changed and isinstance(group.get("lr"), int | float):
                    self.rates.append((optimizer, index, group["lr"], changed["lr"]))
                group.update(changed)
        self.hide_rates(hidden)

    def hide_rates(self, hidden: bool) -> None:
        """Give the optimizers the script's own rates, or the loaded ones again."""
        if hidden == self._hidden:
            return
        found, self.rates, self._hidden = self.rates, [], hidden
        for optimizer, index, own, loaded in found:
            before, after = (loaded, own) if hidden else (own, loaded)
            if index < len(optimizer.param_groups) and optimizer.param_groups[index]["lr"] == before:
                optimizer.param_groups[index]["lr"] = after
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
                self.rates[place], groups[index]["lr"] = (optimizer, index, groups[index]["lr"], loaded), loaded
