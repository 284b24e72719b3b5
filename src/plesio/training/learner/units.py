"""The units that are leased to a learner: the current units of the user's loop, and the next units."""

from __future__ import annotations

from collections import deque

from plesio.records import Dataset, Version
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.units import UnitId, ids_in


class LeasedUnits:
    """The learner's units and its open request for more. Owned by the main thread."""

    def __init__(self) -> None:
        self.waiting: deque[UnitId] = deque()
        self.working: list[UnitId] = []  # units that the user's loop has begun, and whose last step is not counted yet
        self.lost = False  # the units in `working` are not leased to this learner any more, so their steps do not count
        self.none_free = False  # the coordinator has answered the open request: no unit is free for now
        self.over: Version | None = None  # a version trained on all units up to the requested epoch; None: unknown
        self.seed = 0  # the seed with which all learners shuffle the samples
        self.epochs = 0  # if not 0, a late learner's script must end after this many epochs; see SetFirst
        self.dealt = 0  # see GrantUnits
        self.group = 1  # see AskUnits
        self.open_request: int | None = None
        self._requests = 0

    def request(self, name: str, generation: int, count: int, dataset: Dataset, until_epoch: int | None) -> s.AskUnits:
        """Return a request for more units, and remember that it is open. `until_epoch`: see AskUnits."""
        self._requests += 1
        self.open_request, self.over, self.none_free = self._requests, None, False
        return s.AskUnits(name, generation, self._requests, count, dataset, until_epoch, self.group)

    def grant(self, message: e.GrantUnits) -> bool:
        """Add the units that the coordinator has granted. Returns whether this message ends the open request."""
        if message.request != self.open_request:
            return False
        self.seed, self.over, self.dealt = message.seed, message.over, max(self.dealt, message.dealt)
        self.none_free = not message.spans
        if self.none_free and self.over is None:
            return False
        self.open_request = None
        self.waiting.extend(ids_in(message.spans))
        return True

    def begin(self, unit: UnitId) -> None:
        """Record that the user's loop has got the samples of this unit."""
        if self.lost:
            self.working, self.lost = [], False
        self.working.append(unit)

    def end(self) -> None:
        """Forget the units on which the user's loop has worked, because it does not continue with them."""
        self.working, self.lost = [], False

    def reset(self) -> None:
        """Drop all units, because a new generation begins."""
        self.waiting.clear()
        self.open_request, self.none_free, self.over, self._requests = None, False, None, 0
        self.lost = bool(self.working)
