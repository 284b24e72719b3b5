"""Notes in the optimizer's `state_dict` where the script is, so that plesio knows where a loaded checkpoint continues.

The note is an entry of the first parameter group, because `load_state_dict` keeps such entries, even before `run.prepare`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch.optim import Optimizer

from plesio.records import Dataset
from plesio.training.learner.loop import LearnerEngine
from plesio.training.learner.optimizer_objects import hookable, with_inner

KEY = "plesio"


class Bookmark(NamedTuple):
    """The pass over the data that was under way, or the next one, when a script saved its optimizer."""

    run: str  # identifies the run: its start time, as text
    epoch: int  # the run's epoch for this pass; -1 if passes are not epochs
    steps: int  # how many steps each learner had taken before this pass


def take(optimizers: list[Optimizer]) -> Bookmark | None:
    """Remove the bookmarks that loading a checkpoint has left in these optimizers. Return the first one, or None."""
    notes = [group.pop(KEY, "") for outer in optimizers for x in with_inner(outer) for group in x.param_groups]
    words = next((note.split() for note in notes if note), None)
    return None if words is None else Bookmark(words[0], int(words[1]), int(words[2]))


def keep(optimizers: list[Optimizer], current: Callable[[], Bookmark | None], loaded: Callable[[Bookmark], None]) -> None:
    """Install hooks, so that `state_dict` adds the `current` bookmark, and `load_state_dict` passes it to `loaded`."""

    def after_save(_: Optimizer, state: dict[str, Any]) -> None:
        if state["param_groups"] and (bookmark := current()) is not None:
            state["param_groups"][0][KEY] = " ".join(map(str, bookmark))

    def after_load(optimizer: Optimizer) -> None:
        if (bookmark := take([optimizer])) is not None:
            loaded(bookmark)

    for optimizer in (found for outer in optimizers for found in hookable(outer)):
        optimizer.register_state_dict_post_hook(after_save)
        optimizer.register_load_state_dict_post_hook(after_load)


def current_epoch(engine: LearnerEngine, dataset: Dataset, epoch: int) -> int:
    """Return the first epoch, from `epoch` on, that has a unit for this learner. Takes no unit of a later epoch."""
    units = engine.participant.units
    while (unit := engine.next_unit(dataset, 1, epoch)) is None:
        if engine.arrivals.run_over or engine.participant.edits.held is not None:
            return epoch
        epoch = max(epoch + 1, units.dealt // dataset.units - 1)
    units.waiting.appendleft(unit)
    return epoch
