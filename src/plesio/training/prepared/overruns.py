"""Explains what goes wrong if a script relies on `len(loader)`, or if it has more epochs than its run."""

from __future__ import annotations

import contextlib
import functools
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader

from plesio.processes import logs
from plesio.training.core.units import UnitId
from plesio.training.prepared.order import has_own_epochs, is_in_order
from plesio.training.prepared.place import is_for_loop
from plesio.training.prepared.sampling.lengths import ReadingWarnings
from plesio.training.prepared.script import PreparedScript
from plesio.training.protocol import NOT_TRAINED, TOO_LONG, TRAINED_TWICE, TRAINS_REST

GUARD = (
    "the script has left its loop after len(loader) batches, as with `if i >= len(loader): break`. So all learners "
    "take equally many steps from now on. If a learner dies, no other learner takes over its batches. "
    f"{NOT_TRAINED} in that case. Remove the limit, and let the DataLoader end the loop"
)
GOES_ON = (
    "the script has left its loop early, and its DataLoader does not shuffle. Without plesio, its next loop "
    f"would begin with the first batch again. Here it continues with the next one, so {TRAINS_REST}. If these batches must "
    "not be trained, give the DataLoader a `Subset` of the data"
)
OWN_EPOCHS = (
    "the script has left its loop early, so its epochs can differ from the run's. If `set_epoch` has reordered its "
    f"sampler, {TRAINED_TWICE} in an epoch, and others not at all. Let the DataLoader end the loop"
)
CYCLED = (
    "the script loops over `itertools.cycle(loader)`, which repeats only the batches that this learner got first. So after "
    "a restart, a resume or the loss of a learner, some samples are never trained again. Repeat the loader with a "
    "generator instead: `while True: yield from loader`"
)
COUNTS_ANEW = (
    "this learner was restarted or joined late, and the script or its library stops its loops with a counter. Unless the "
    f"script restores that counter, it may {TOO_LONG}, and repeat its schedule. Do one of these: let `for batch in loader` "
    "run to its end; stop when `run.step` reaches your limit; or start the run with `--epochs`"
)
NOT_MADE_UP = (
    "a fault has set the run back by about {} steps. `break`, `zip` or a counter ends the script's loops, so they did not "
    f"get longer, and the run has had fewer batches than planned. {NOT_TRAINED}. "
    "Let the DataLoader end the loop, or end the training by `run.step`"
)
BY_STEP = ". Ignore this warning if `run.step` ends it already"
TABLE = (
    "This learner got more batches in this epoch than len(loader), because it was faster than another one. If the script "
    "reads a table at `epoch * len(loader) + i`, read it at `min(run.step, len(table) - 1)` instead"
)
COMPLEX_RATE = (
    "The learning rate is a complex number, so its formula has run past its end. A fast learner takes more than its share "
    "of the steps. Compute the rate from `min(run.step, total)` instead of your own counter"
)
IN_REPLAY = (
    "This learner was replaying a finished epoch, and such an epoch has only about one batch, whose step is ignored. If the "
    "line needs a whole epoch or the optimizer's state, put it under `if not run.replaying:`"
)
TOO_FEW = ("ZeroDivisionError", "IndexError", "KeyError", "ValueError", "NameError", "UnboundLocalError")  # see IN_REPLAY
TOOK_OVER = (
    "This learner became the first one after a fault, so `run.first` and `is_main_process` changed to true. If only the "
    "first learner creates this object, create it in every learner"
)
UNDEFINED = ("NameError", "UnboundLocalError", "AttributeError")  # see TOOK_OVER
AFTER_END = (
    "the run has reached its limit, such as --epochs, but the script begins a further epoch. Such epochs get one batch, and "
    "train nothing. A checkpoint that the script saves in them has too high an epoch; leave your loop when `run.finished`"
)
SKIPS_END = (
    "the run continues at the end of an epoch, and the first learner has only replayed that epoch. If the interruption "
    "came before the script's save under `if not run.replaying:`, that epoch's checkpoint is missing. "
    "To be sure of the last one, save once more after all epochs, under `if run.first:` alone"
)
OVERSHOOTS = (
    "this learner has taken more than its share of the steps, and its learning rate has {}. If the script computes the rate "
    "from its own count of batches, the schedule has run past its end. Compute the rate from `run.step` instead"
)
AHEAD = 1.1  # a learner with this many times its share of the steps is ahead
REBOUND, RISES = 0.03, 3  # a rate rebounds if it rises RISES times in a row, and regains the share REBOUND of its peak
AT_ZERO = 3  # a schedule has ended early if its rate stays 0 for so many further steps


class ScheduleOvershoot:
    """Warns once if a fast learner runs past the end of a hand-written schedule. A cosine then rises again."""

    def __init__(self, script: PreparedScript) -> None:
        self._script, self.is_watching = script, True
        self._peak = self._lowest = self._last = 0.0  # learning rates; `_lowest`: since the peak
        self._rises = self._changed_at = 0  # `_changed_at`: the script's `own_steps` when the rate last changed
        self._pass = -1  # of the last check
        self._each_step = False  # whether that change came one step after the change before it

    def check(self, pass_number: int) -> None:
        """Call this after the script has trained with a batch."""
        script, is_same_pass, self._pass = self._script, pass_number == self._pass, pass_number
        group = next((group for optimizer in script.optimizers for group in optimizer.param_groups), dict[str, Any]())
        rate = group.get("lr")
        if not (self.is_watching and isinstance(rate, int | float)) or "initial_lr" in group:
            return  # a group with `initial_lr` has a scheduler
        stays_zero = rate == self._last == 0 and self._each_step and script.own_steps == self._changed_at + AT_ZERO
        if rate == self._last and not stays_zero:
            return
        script.step_reads.sets_rate |= is_same_pass and not (script.equal_parts or script.plateaus.count)
        self._each_step = script.own_steps <= self._changed_at + 1  # a rate for each epoch cannot overshoot
        rises = rate > self._last and self._each_step
        self._rises, self._last, self._changed_at = self._rises + 1 if rises else 0, rate, script.own_steps
        self._peak, self._lowest = (rate, rate) if rate > self._peak else (self._peak, min(rate, self._lowest))
        rebounds = self._rises >= RISES and self._lowest < min(self._peak / 2, rate - REBOUND * self._peak)
        is_suspect = rate < 0 or ((rebounds or stays_zero) and not script.follows_steps)
        if not is_suspect or script.equal_parts or script.replaying:
            return
        if script.own_steps * script.learners > (1 if rate < 0 else AHEAD) * script.steps:
            self.is_watching = False
            logs.warn(OVERSHOOTS.format("become negative" if rate < 0 else "begun to rise again" if rate else "reached 0"))


class ReturnedBatches:
    """Warns if a roll-back has returned batches, and the script's loops could not get longer to make up for them."""

    def __init__(self, script: PreparedScript) -> None:
        self._script, self._latest = script, (-1, -1)  # the latest unit that the script has got
        self._steps = self._undone = 0  # the steps in the learner's base at the last batch; the steps of roll-backs
        self._has_repeated = False  # whether the script has got an earlier unit since then; kept work is not dealt again

    def on_batch(self, unit: UnitId) -> None:
        """Call this before the script gets a batch of this unit."""
        steps = self._script.engine.arrivals.steps
        self._undone, self._steps = self._undone + max(0, self._steps - steps), steps
        self._has_repeated |= self._undone > 0 and unit < self._latest
        self._latest = max(self._latest, unit)

    def end_pass(self) -> None:
        """Call this when the loader has ended a pass. Without equal parts, the pass has had all returned batches."""
        if not self._script.equal_parts:
            self._undone, self._has_repeated = 0, False

    def warn_at_exit(self) -> None:
        script = self._script
        if self._has_repeated and 2 * script.step_reads.count <= script.own_steps:  # otherwise `run.step` ends the loop
            logs.warn(NOT_MADE_UP.format(self._undone) + (BY_STEP if script.counts_steps else ""))


def announce_cap(script: PreparedScript, epoch: int, *, overran: bool) -> None:
    """Tell the other learners that the script has left its loop at `len(loader)`. A slow one would never notice."""
    (participant := script.engine.participant).announce_cap()
    if overran or any(unit[0] == epoch for unit in participant.units.waiting):
        logs.warn(GUARD)


def warn_of_rest(script: PreparedScript, loader: DataLoader[Any], batches: int) -> None:
    """Call this if the script has left a pass after so many batches. It may have meant to exclude the other ones."""
    if not script.equal_parts and is_in_order(loader) and batches * script.learners < len(loader):
        logs.warn(GOES_ON)
    if not script.equal_parts and script.learners > 1 and has_own_epochs(loader):
        logs.warn(OWN_EPOCHS)


def warn_of_cycle(script: PreparedScript, pass_number: int, is_cycled: Callable[[], bool], told: ReadingWarnings) -> bool:
    """Before a pass, return whether `cycle` repeats it, and warn once. The check is too slow for every pass."""
    if found := (script.late or (script.learners > 1 and pass_number <= 2)) and is_cycled():
        told.warn_once(CYCLED)
    return found


def warn_of_counter(script: PreparedScript) -> bool:
    """Before a pass, warn if a late learner could not skip the steps that it has missed. Return whether it has warned."""
    is_capped = script.engine.participant.units.capped
    if is_capped and script.replaying and not script.position.keeps_equal_steps and is_for_loop():
        logs.warn(GUARD)
        return True
    knows_position = script.position.keeps_equal_steps or script.counts_steps or script.resumed
    if not (script.equal_parts and script.position.joined) or knows_position or script.replaying:
        return False
    if script.epochs or ((spec := script.engine.arrivals.spec) is not None and spec.until_tokens):
        return False
    if is_capped and is_for_loop():  # a limit of `len(loader)` does not disturb a replay
        return False
    logs.warn(COUNTS_ANEW)
    return True


@contextlib.contextmanager
def watching_the_end(script: PreparedScript, epoch: int) -> Iterator[None]:
    """Warn once if the first learner calls `optimizer.step()` in a pass that began after the run's last epoch or token."""
    arrivals = script.engine.arrivals
    by_tokens = arrivals.run_over and (not script.epochs or (arrivals.spec is not None and arrivals.spec.until_tokens))
    over = (by_tokens or (script.epochs and epoch >= script.epochs)) and not script.replaying
    steps = script.optimizer_steps
    yield
    if over and script.optimizer_steps > steps and script.engine.participant.first.held and not script.handles_end:
        script.handles_end = True  # so the warning is not repeated
        logs.warn(AFTER_END)


def read_replaying(script: PreparedScript) -> bool:
    """Return `run.replaying`. Warn if the first learner reads it after an epoch whose end no learner has got past."""
    if not (script.replaying and script.passed and script.between_passes):
        return script.replaying
    participant, epochs = script.engine.participant, 0 if script.dealt is None else script.dealt.exact_epoch()
    if epochs > 0 and participant.units.pushed == epochs * participant.units.per_epoch and participant.first.saves:
        _warn_of_skipped_end()
    return True


@functools.cache  # once
def _warn_of_skipped_end() -> None:
    logs.warn(SKIPS_END)


def explain_error(script: PreparedScript, *, overran: bool, replays: bool) -> None:
    """Add a hint to the error that this process has recorded as the reason of its end.

    `overran`: whether the pass had more batches than `len(loader)`. `replays`: whether its last epoch was a replay.
    """
    if log := os.environ.get(logs.LOG_VARIABLE):
        path = Path(f"{log}.error")
        with contextlib.suppress(OSError, ValueError):
            error = json.loads(path.read_text())
            of_replay = IN_REPLAY if replays and error["type"] in TOO_FEW else ""
            of_role = TOOK_OVER if error["type"] in UNDEFINED and script.engine.participant.first.took_over else ""
            rates = (group.get("lr") for optimizer in script.optimizers for group in optimizer.param_groups)
            of_rate = COMPLEX_RATE if any(isinstance(rate, complex) for rate in rates) else ""
            if hint := TABLE if overran and error["type"] == "IndexError" else of_rate or of_replay or of_role:
                path.write_text(json.dumps({**error, "hint": hint}) + "\n")
