"""The units that are leased to a learner: the current units of the user's loop, and the next units."""

from __future__ import annotations

from collections import Counter, deque

from plesio.records import Dataset, Version
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.push_log import PATIENCE
from plesio.training.core.units import SLOW_SPEED, UnitId, ids_in
from plesio.training.strategies.base import Strategy

MIN_UNITS = 8  # fewest units in one request


def units_ahead(strategy: Strategy, steps: int) -> int:
    """Return how many units a learner requests at once: enough for two pushes. `steps`: optimizer steps in one unit."""
    every = strategy.every * (PATIENCE if strategy.self_paced else 1)
    return max(MIN_UNITS, -(-2 * every // steps))


def refill_level(wanted: int, granted: int, speed: float) -> int:
    """Return with how many waiting units a learner asks for `wanted` more. `granted`: the size of its newest grant.

    A slow learner first uses half of that grant. Otherwise it would collect many small grants near an epoch's end.
    """
    return (min(wanted, granted) if speed < SLOW_SPEED else wanted) // 2


class LeasedUnits:
    """The learner's units and its open request for more. Owned by the main thread."""

    def __init__(self) -> None:
        self.waiting: deque[UnitId] = deque()
        self.working: list[UnitId] = []  # units that the user's loop has begun, and whose last step is not counted yet
        self.empty: list[UnitId] = []  # units without a batch; they end with the next step
        self.stepped: Counter[UnitId] = Counter()  # unfinished unit of several batches -> how many were in a step
        self._batches: dict[UnitId, int] = {}  # unit in `working` -> how many batches it has
        self.lost = False  # the units in `working` are not leased to this learner any more, so their steps do not count
        self.none_free = False  # the coordinator has answered the open request: no unit is free for now
        self.over: Version | None = None  # a version trained on all units up to the requested epoch; None: unknown
        self.seed = 0  # the seed with which all learners shuffle the samples
        self.epochs = 0  # if not 0, a late learner's script must end after this many epochs; see SetFirst
        self.dealt = self.pushed = 0  # see GrantUnits
        self.per_epoch = 0  # how many units an epoch had in the newest request
        self.group = 1  # see AskUnits
        self.capped = False  # whether this learner or another one is capped; see AskUnits
        self.open_request: int | None = None
        self._requests = self._granted = 0  # `_granted`: how many units the newest grant had
        self._until_epoch: int | None = None  # of the newest request

    @property
    def ahead(self) -> int:
        """How many units wait. An unanswered request counts as one, because it can bring a dead learner's units."""
        return len(self.waiting) + (self.open_request is not None and not self.none_free)

    def runs_low(self, wanted: int, speed: float) -> bool:
        """Return whether to request `wanted` units now. `speed`: relative to the fastest learner."""
        is_low = len(self.waiting) <= refill_level(wanted, self._granted, speed)
        return is_low and self.open_request is None and self.over is None

    def request(self, name: str, generation: int, count: int, dataset: Dataset, until_epoch: int | None) -> s.AskUnits:
        """Return a request for more units, and remember that it is open. `until_epoch`: see AskUnits."""
        self._requests += 1
        self.open_request, self.over, self.none_free = self._requests, None, False
        self._until_epoch, self.per_epoch = until_epoch, dataset.units
        return s.AskUnits(name, generation, self._requests, count, dataset, until_epoch, self.group, self.capped)

    def is_outdated(self, until_epoch: int | None) -> bool:
        """Return whether the newest request was for an earlier epoch, as when a loop has ended with a `break`."""
        return self._until_epoch is not None and until_epoch is not None and self._until_epoch < until_epoch

    def grant(self, message: e.GrantUnits) -> bool:
        """Add the units that the coordinator has granted. Returns whether this message ends the open request."""
        if message.request != self.open_request:
            return False
        self.seed, self.over, self.dealt = message.seed, message.over, max(self.dealt, message.dealt)
        self.none_free, self.capped, self.pushed = not message.spans, self.capped or message.capped, message.pushed
        if self.none_free and self.over is None:
            return False
        self.open_request = None
        self.waiting.extend(granted := list(ids_in(message.spans)))
        self._granted = len(granted)
        return True

    def begin(self, unit: UnitId, batches: int = 1) -> None:
        """Record that the user's loop has got the samples of this unit, or the next one of its `batches` batches."""
        if self.lost:
            self.working, self.lost = [], False
        self.working.append(unit)
        self._batches[unit] = batches

    def got(self, unit: UnitId) -> int:
        """Return how many batches of an unfinished unit the user's loop has got."""
        return self.stepped[unit] + (0 if self.lost else self.working.count(unit))

    def put_back(self, units: list[UnitId]) -> None:
        """Let these units be the next ones. A unit of several batches can be named repeatedly, or wait already."""
        self.waiting = deque(dict.fromkeys([*units, *self.waiting]))

    def repeat(self) -> None:
        """Give the loop its current batches again. Its remaining steps on these batches do not count."""
        if self.working and not self.lost:
            self.put_back(self.working)
            self.lost = True

    def restore_empty(self) -> None:
        """Let the units without a batch wait again, because they may have a batch now."""
        self.put_back(self.empty)
        self.empty = []

    def count_step(self) -> tuple[list[UnitId], list[UnitId]]:
        """Record a step on all batches that the loop has got. Return (units that have ended, units with further batches)."""
        used = Counter(() if self.lost else self.working)
        self.stepped.update(used)
        begun = [unit for unit in used if self.stepped[unit] < self._batches[unit]]
        ended = [*self.empty, *(unit for unit in used if unit not in begun)]
        for unit in ended:
            del self.stepped[unit]
        self.end()
        return ended, begun

    def end(self) -> None:
        """Forget the units on which the user's loop has worked, because it does not continue with them."""
        self.working, self.empty, self.lost, self._batches = [], [], False, {}

    def reset(self) -> None:
        """Drop all units, because a new generation begins."""
        self.waiting.clear()
        self.empty.clear()
        self.stepped.clear()
        self.open_request, self.none_free, self.over, self._requests = None, False, None, 0
        self.lost = bool(self.working)
