"""Learning rates that a replay or a roll-back would get wrong, because they depend on the course of the training."""

from __future__ import annotations

import functools
import sys
import time
from collections import deque
from numbers import Real
from typing import Any, NamedTuple

from torch.optim import Optimizer

from plesio.processes import logs
from plesio.training.core.evaluations import NEWEST, RATES
from plesio.training.core.units import UnitId
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared import notes
from plesio.training.prepared.restarts import GROWTH, RatedScript
from plesio.training.prepared.schedules import catch_up

DIFFERENT = (
    "after its replay, this learner has the learning rate {}, but the run had {} in this epoch. If you have not changed the "
    "schedule, the replay has changed the rate in another way; put all changes of the rate under `if not run.replaying:`"
)
WENT_BACK = (
    "the run has gone back to a snapshot from an earlier epoch. So this loop of the script also gets the lost batches. "
    "Steps on them use the learning rates that this learner had then; the script's other variables keep their present "
    "values. If the script has changed the model between these epochs, that change is lost"
)
UNFINISHED = (
    "the learning rate has ended at {:.0%} of its highest value. The schedule has reached only step {}, because `run.step`, "
    "and a scheduler that is made after run.prepare(...), count the steps of one of the {} learners. "
    "If the schedule should have ended, compute its length from `len(loader)` after run.prepare(...), not before"
)
DEVIATES = (
    "this learner was restarted or joined late. Its learning rate is {:.3g}, but the run's was {:.3g} at about this step. "
    "That is right only if your schedule changes here, or if you have edited it. Otherwise the rate depends on steps that "
    "this learner has not taken. If the script loads a checkpoint, load the optimizer's and the scheduler's state, too. "
    "Otherwise compute the rate from `run.step` in every step, or use one scheduler, such as SequentialLR"
)
CHANGE, TOLERANCE, TINY = 1.1, 1.3, 0.03  # see RateCheck; rates below TINY times the highest one are not compared
NEAR = 16  # steps of one learner
LASTS = 6  # in multiples of NEAR; see `RateCheck._is_certain`
HIGH = 0.3  # a schedule that ends above this share of its highest rate has probably not ended
KEPT_CHANGES = 20_000  # of the learning rates
GroupKey = tuple[int, int]  # the ids of a parameter group's optimizer, and of its first parameter


class EpochRates:
    """Rates that a script sets between its epochs without a scheduler, as with `group["lr"] /= 4`. Owned by the main thread.

    A replay cannot repeat such decisions, because its model does not change. So the first learner records its rates at the
    start of each epoch. A late learner uses them from its first step on. `run`: identifies the run.

    A script may look at a batch of an epoch before it sets that epoch's rates. Only a step proves that a pass trains.
    """

    def __init__(self, script: RatedScript, run: str) -> None:
        self._script, self._run = script, run
        self._first = self._rates()  # a script that begins with other rates, as after an edit, finds no records
        self._set = False  # whether the script has changed a rate since then
        self._epoch, self._at_start = -1, tuple[float, ...]()  # of the pass under way
        self._looks = False  # whether the script has begun an epoch twice, other than the first one
        self._asked = self._recorded = False  # whether this pass has looked for the run's rates, and has recorded its own
        self._found: tuple[tuple[float, ...], bool] = (), False  # the run's rates, and whether they replace the script's
        self._told: tuple[int, tuple[float, ...]] = -1, ()  # the newest epoch, and the first rates that it was shared with
        self.past = PastRates(script)
        self.by_step = False  # whether the script has changed a rate within a pass

    def _groups(self) -> list[dict[str, Any]]:
        """Return the parameter groups without a scheduler; none if the script's passes are not the run's epochs."""
        script = self._script
        if script.equal_parts or script.engine.replica.layout.places:
            return []
        return [group for group in _rated_groups(script).values() if "initial_lr" not in group]

    def _rates(self) -> tuple[float, ...]:
        return tuple(float(group["lr"]) for group in self._groups())

    def begin(self, epoch: int) -> None:
        """Call this at the start of a pass, before the learner asks for a batch."""
        before, self._at_start = self._at_start, () if self.by_step else self._rates()
        self._set |= self._at_start != self._first and not self._script.engine.replica.optimizers.loaded.rates
        self._looks |= self._epoch == epoch > 0
        self._epoch, self._asked, self._recorded, self._found = epoch, False, False, ((), False)
        if not self._script.replaying and not (self._looks and self._at_start == before):
            self._record()

    def end(self) -> None:
        """After a complete pass, stop using past rates, and record whether the script has changed a rate in the pass."""
        if not self._script.replaying:
            catch_up(ends_epoch=True)
        self._script.engine.replica.optimizers.rates_of_step = []
        self.by_step |= self._rates() != self._at_start

    def find(self) -> None:
        """Call this when the learner has got a unit. In a late learner that has not trained yet, it handles messages."""
        if not (self._script.replaying and self._at_start) or self._at_start != self._rates() or self._asked:
            return
        self._asked, epoch = True, self._epoch
        shared = self._shared(epoch)
        rates = self._noted(epoch) or shared
        if not (rates or self._set):  # the run has not begun this epoch yet
            rates = () if self._script.resumed else self._noted(epoch - 1) or self._shared(epoch - 1)
        if len(rates) == len(self._at_start) and rates != self._at_start:
            self._found = rates, bool(shared) or not self._set  # after a resume, the user may have edited the schedule

    def before_step(self) -> None:
        """Apply the run's rates, or warn that they differ; record the epoch's rates. Call it if the step counts."""
        (rates, replaces), self._found = self._found, ((), False)
        if rates and not replaces:
            logs.warn(DIFFERENT.format(_text(self._at_start), _text(rates)))
        elif rates and self._at_start == self._rates():
            for group, rate in zip(self._groups(), rates, strict=True):
                group["lr"] = rate
            self._at_start = rates
            print(f"plesio: this learner continues with the run's learning rate, {_text(rates)}", file=sys.stderr)
        if not self._recorded:
            self._record()

    def _record(self) -> None:
        script, epoch, self._recorded = self._script, self._epoch, True
        if self._at_start and script.engine.participant.first.held:
            notes.add("rates", (self._run, epoch, self._first), (time.time(), self._at_start))
            if self._told[0] != epoch:
                self._told = epoch, self._at_start
            name = _name(epoch, again=self._told[1] != self._at_start)
            script.engine.share(name, (float(script.resumed), *self._first, *self._at_start))

    def _noted(self, epoch: int) -> tuple[float, ...]:
        return tuple(max(notes.find("rates", (self._run, epoch, self._first)), default=(0, ()))[1])

    def _shared(self, epoch: int) -> tuple[float, ...]:
        """Return the first learner's rates for `epoch`; () if they are unknown or implausible.

        Also return () if that learner and this one began with different rates, and neither has loaded a checkpoint.
        """
        answers = (self._script.engine.ask_part(_name(epoch, again=again), 1) for again in (True, False))
        resumed, *both = next((answer.sums for answer in answers if answer is not None and answer.sums), (0.0,))
        first, rates = tuple(both[: len(self._first)]), tuple(both[len(self._first) :])  # a script may have added groups
        fits = first == self._first or resumed or self._script.resumed
        return rates if fits and all(0 <= x <= GROWTH * max(*self._first, *self._at_start, 0) for x in rates) else ()


class PastRates:
    """The learning rates with which this learner has trained at each place in the data. Owned by the main thread.

    After a roll-back, a script cannot go back to an earlier epoch. So the lost batches get the rates that they had before.
    """

    def __init__(self, script: RatedScript) -> None:
        self._script, self._warned = script, False
        # (from this unit on, the rate of each group); a script may add optimizers, and add or replace groups
        self._changes: deque[tuple[UnitId, dict[GroupKey, float]]] = deque(maxlen=KEPT_CHANGES)
        self._epoch = -1  # of the newest call
        self._highest: dict[GroupKey, float] = {}

    def on_batch(self, unit: UnitId, epoch: int) -> None:
        """Call this before the script gets a batch of this unit. `epoch`: the epoch of the script's loop."""
        rates: dict[GroupKey, float] = {}
        groups = _rated_groups(self._script)
        if unit[0] < epoch:
            rates = next((found for start, found in reversed(self._changes) if start <= unit), {})
            if self._changes and not self._warned:
                self._warned = True
                logs.warn(WENT_BACK)
        else:
            now = {key: float(group["lr"]) for key, group in groups.items()}
            if not self._changes or self._changes[-1][1] != now:
                self._changes.append((unit if self._epoch == epoch else (epoch, 0), now))
                self._highest = {key: max(rate, self._highest.get(key, 0.0)) for key, rate in now.items()}
            self._epoch = epoch
        self._script.engine.replica.optimizers.rates_of_step = [(groups[x], rates[x]) for x in groups if x in rates]

    def warn_of_unfinished(self, step: int, learners: int) -> None:
        """Call this after the last epoch, if the schedule counts one learner's steps. Warn if it has not ended."""
        changes = self._changes
        changes_by_step = len(changes) > 2 and changes[-3][0][0] == self._epoch
        if changes_by_step and learners > 1 and not self._script.engine.participant.came_late:
            last, before = changes[-1][1], changes[-2][1]
            shares = [x / self._highest[key] for key, x in last.items() if x != before.get(key, x) and self._highest[key]]
            if shares and min(shares) > HIGH and not _flattens([sum(rates.values()) for _, rates in changes]):
                logs.warn(UNFINISHED.format(min(shares), step, learners))


def _flattens(rates: list[float]) -> bool:
    """Return whether the rate's decay slows down after its peak. Such a schedule, e.g. 1 / sqrt(step), has no last step."""
    peak = rates.index(max(rates))
    middle = rates[(peak + len(rates)) // 2]
    return middle - rates[-1] < 0.7 * (rates[peak] - middle)


class RatePoint(NamedTuple):
    """A learning rate, and where the run was. `steps`: those of all learners. `epoch`: -1 if it is unknown."""

    steps: float
    rate: float
    epoch: int = -1


class RateCheck:
    """Warns once if a learning rate of a late learner is not the run's, whatever the cause. Owned by the main thread.

    The first learner shares its recent rates. A late learner compares its own with them again and again, because a
    wrong position in a schedule may show only at the next milestone. It warns if its rate stays off by the factor
    TOLERANCE. It never waits for the coordinator. After a resume, it compares with the former first learner's notes.
    `name`: identifies the rate in the run.
    """

    def __init__(self, engine: LearnerEngine, run: str, name: str, learners: int) -> None:
        self._engine, self._key, self._name, self._near = engine, (run, name), f"{NEWEST}{name}", NEAR * learners
        self._own, self._highest = 0, 0.0  # `_own`: how many steps the optimizer has taken outside of a replay
        self._points: deque[RatePoint] = deque(maxlen=16)
        self._noted: RatePoint | None = None
        self._due = 2 if engine.participant.came_late else 0  # the step after which it asks next; 0: never
        self._asked: RatePoint | None = None  # the own rate that waits for its comparison
        self._settled = not self._due  # whether a comparison has passed, or has led to the warning
        self._suspect: RatePoint | None = None  # the first own rate of the comparisons that have just failed

    def after_step(self, now: RatePoint) -> None:
        participant = self._engine.participant
        self._own += 1
        if self._settled and participant.first.held:
            self._due, self._asked = 0, None
            self._record(now)
        elif self._asked and (shared := participant.answers.newest.pop(self._name, None)) is not None:
            self._compare(self._asked, () if participant.first.held else shared, now.steps)
        elif 0 < self._due <= self._own:
            self._asked, self._due = self._asked or now, self._own + NEAR
            self._engine.share(self._name, ())

    def _record(self, now: RatePoint) -> None:
        points, last, self._highest = self._points, self._noted, max(now.rate, self._highest)
        if changed := last is None or last.epoch != now.epoch or not last.rate / CHANGE <= now.rate <= last.rate * CHANGE:
            self._noted = now
            notes.add("changes", self._key, now)
        if changed or now.steps - points[-1].steps >= self._near:
            points.append(now)
            self._engine.share(self._name, (self._highest, *(float(x) for point in points for x in point[:2])))

    def _compare(self, own: RatePoint, shared: tuple[float, ...], steps: float) -> None:
        """`shared`: see `_record`. `steps`: the run's steps now."""
        if len(shared) > 2:
            highest, points = shared[0], list(map(RatePoint, shared[1::2], shared[2::2]))
            if points[-1].steps < own.steps and steps - own.steps < 4 * self._near:
                return  # ask again later, when the first learner has got here
            before = [x for x in points if 0 <= own.steps - x.steps <= 2 * self._near]
            after = [x for x in points if 0 <= x.steps - own.steps <= 2 * self._near]
            near = [x for x in points if abs(x.steps - own.steps) <= self._near / 2]
            if (around := [x.rate for x in before + after]) not in (sorted(around), sorted(around, reverse=True)):
                near = before + after  # the rate is cyclic, and its extremes may lie between the nearest points
            near = [before[-1], *near, after[0]] if before and after else []  # else the first learner has paused
        else:
            points = [] if self._settled else sorted(RatePoint(*x) for x in notes.find("changes", self._key))
            highest, points = max((x.rate for x in points), default=0.0), [x for x in points if x.epoch == own.epoch]
            near = [x for x in points if x.steps < own.steps - self._near][-1:]
            near += [x for x in points if abs(x.steps - own.steps) <= self._near]
        rates, self._asked = [x.rate for x in near] or [own.rate], None
        known = min(rates, key=lambda rate: abs(rate - own.rate))
        if min(rates) / TOLERANCE <= own.rate <= max(rates) * TOLERANCE or max(known, own.rate) < TINY * highest:
            self._settled, self._suspect, self._due = True, None, self._own + NEAR
        elif self._suspect and self._is_certain(self._suspect, own, rates):
            self._settled, self._due = True, 0
            logs.warn(DEVIATES.format(own.rate, known))
        else:
            self._suspect, self._due = self._suspect or own, self._own + 3

    def _is_certain(self, since: RatePoint, own: RatePoint, rates: list[float]) -> bool:
        """Return whether a repeated deviation from the run's `rates` deserves the warning.

        Steps are estimates, so in a long run, some comparisons of a changing rate fail by chance.
        """
        is_constant = since.rate == own.rate and min(rates) == max(rates)
        return not self._settled or is_constant or own.steps - since.steps >= LASTS * self._near


class RateChecks:
    """A RateCheck for the highest and the lowest rate of each optimizer. `run`: identifies the run."""

    def __init__(self, script: RatedScript, run: str, learners: int) -> None:
        self._script = script
        self._check = functools.cache(lambda name: RateCheck(script.engine, run, name, learners))

    def after_step(self, optimizer: Optimizer, steps: int, epoch: int) -> None:
        """Call this after each step, but not during a replay. RatePoint explains `steps` and `epoch`."""
        optimizers = self._script.optimizers
        rates = [float(group["lr"]) for group in optimizer.param_groups if isinstance(group.get("lr"), Real)]
        if optimizer in optimizers and not self._script.engine.replica.layout.places:
            for kind in (max, min)[: len(rates)]:
                check = self._check(f"{kind.__name__} rate {optimizers.index(optimizer)}")
                check.after_step(RatePoint(steps, kind(rates), epoch))


def _rated_groups(script: RatedScript) -> dict[GroupKey, dict[str, Any]]:
    """Return the parameter groups whose learning rate is a number of Python or numpy."""
    found = ((optimizer, group) for optimizer in script.optimizers for group in optimizer.param_groups)
    return {(id(o), id(x["params"][0])): x for o, x in found if x["params"] and isinstance(x.get("lr"), Real)}


def _name(epoch: int, *, again: bool) -> str:
    """`again`: the script has looked at a batch of this epoch before it set the rates. A name keeps its first value."""
    return f"{RATES}{epoch} {again}"


def _text(rates: tuple[float, ...]) -> str:
    return ", ".join(dict.fromkeys(f"{rate:.3g}" for rate in rates))
