"""The learner as the user's loop sees it: it hands out units, counts steps, and waits where the strategy requires it.

The Participant exchanges messages with the run. Everything here runs on the user's main thread.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

import torch

from plesio.processes import launcher, logs
from plesio.records import Dataset
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.units import UnitId
from plesio.training.learner import last_transfers
from plesio.training.learner.meter import to_number
from plesio.training.learner.momentum import warning_for
from plesio.training.learner.participant import Participant, Settings
from plesio.training.learner.replica import Replica
from plesio.training.learner.units import units_ahead
from plesio.training.regions.messages import ShareWork
from plesio.training.tracing import Kind

ASK_AGAIN_S = 2.0  # seconds until a learner repeats a request for a part of an evaluation
ANSWER_S = 1.0  # seconds that a learner waits for a unit that it wants in advance
LEAVE_S = 20.0  # seconds that a leaving learner waits for the coordinator's permission


class LearnerEngine:
    """Does the work of `run.Run` and `run.Learner`, whose methods the user's loop calls."""

    def __init__(
        self,
        settings: Settings,
        models: list[torch.nn.Module],
        optimizers: list[torch.optim.Optimizer],
        evaluate: Callable[..., float] | None,
    ) -> None:
        self._use(Participant(settings, Replica(models, optimizers, evaluate)))

    def _use(self, participant: Participant) -> None:
        self.participant, self.settings = participant, participant.settings
        self.data_part = 0, 1  # (index, count): in a group, the part of each batch that this rank gets
        self.arrivals, self.push_log = participant.arrivals, participant.push_log
        self.replica, self.meter = self.participant.replica, self.participant.meter
        self.replica.optimizers.flush = lambda: self._push_gradient(weight=1.0)
        self._loss: float | None = None  # the loss that the script has logged since its last step
        self._in_iteration = False  # whether a filler has got a version after which a further optimizer steps
        self.epochs_trained, self.finished = 0, False  # see Leave.epochs; whether the model is the run's final version
        self.exit_requested, self._warned = launcher.terminated.is_set(), False

    def join(self) -> None:
        """Join the run, and load its newest version into the model. Raises UserError if the run refuses the learner."""
        self.participant.join()
        self.participant.came_late = self.push_log.base is not None and self.push_log.base.number > 0
        self.meter.phase, self.meter.left_s = "training", time.monotonic()
        spec = self.arrivals.spec
        if spec is not None and spec.learners > 1 and all(x.strategy.kind == "replicated" for x in spec.schedule.phases):
            self.replica.optimizers.clipping.warn_of_differences()  # only such a run promises the result of DDP

    def check_batch(self, batch: Any) -> None:
        """Called with each batch for training. In a group, the ranks compare their first batches."""

    def note_sigterm(self) -> None:
        self.exit_requested = True
        self.participant.first.on_sigterm()

    def request_exit(self) -> None:
        """End the script at its next call of plesio. A signal handler may call this."""
        self.note_sigterm()
        self.participant.events.put((SystemExit(0), None))

    def leave(self) -> None:
        """Push the unsent work, wait until the coordinator allows the exit, and stop all threads.

        The wait ends after LEAVE_S, unless the coordinator keeps asking for the model: it may be the only copy.
        """
        participant = self.participant
        participant.leaving = True
        participant.edits.resume()
        self.replica.frozen.report_undone()
        if not self.arrivals.run_over and self.push_log.base is not None:
            participant.units.end()  # forget unfinished units; `_push_rest` would report them as finished
            if not self._push_rest() and self.replica.kind == "local":
                participant.push_residual()
            last_transfers.wait_for_pushes(participant, LEAVE_S / 2)
            asked, log, done = -1, self.push_log, launcher.succeeded.is_set() and not self.exit_requested
            cut = self.exit_requested and launcher.cut_short.is_set()
            participant.connection.leave(s.Leave(log.name, log.generation, self.epochs_trained, done, log.position, cut))
            while asked != (asked := self.arrivals.uploads):
                participant.handle_until(lambda: participant.may_exit, time.monotonic() + LEAVE_S)
                if participant.decide("asked to exit", self.exit_requested and not participant.connection.is_uploading()):
                    break
        participant.stop()

    def next_unit(
        self, dataset: Dataset, steps: int, until_epoch: int | None = None, *, wait: bool = True
    ) -> UnitId | None:
        """Take the next unit of `dataset`. If no unit is free, wait for one; with wait=False, return None.

        Also return None if the run is over, if the learner's base version was trained on all epochs up to `until_epoch`,
        or if the script must first step on a filler batch (see `WeightEdits.held`).
        `steps`: how many optimizer steps the user's loop takes in one unit.
        """
        participant, units = self.participant, self.participant.units
        spent_s = self.meter.enter()
        participant.spans.add(Kind.COMPUTE, self.meter.left_s - spent_s, spent_s)
        self.meter.phase, self.meter.epoch = "training", 0 if until_epoch is None else until_epoch + 1
        self.replica.hide_base()
        participant.edits.resume()
        participant.handle_arrived()
        found = None
        while not self.arrivals.run_over and (participant.edits.held is None or units.working):
            if self._contains_all():
                units.over = None  # the next request may ask for a later epoch
                if not units.is_outdated(until_epoch):
                    self.replica.show_base()
                    break
            self._request_ahead(dataset, steps, until_epoch)
            if units.waiting and not self.arrivals.holds_final:
                found = units.waiting.popleft()
                self.meter.phase = "training"
                break
            if units.none_free and not (wait or units.is_outdated(until_epoch)):
                break
            if units.none_free and self._push_rest():
                continue  # `_push_rest` has handled messages, so a unit may be free now
            self.meter.phase = "idle"
            participant.handle_next()
        if self.arrivals.run_over:
            self._finish()
        self.meter.leave()
        return found

    def unit_in_advance(self, dataset: Dataset, until_epoch: int | None) -> UnitId | None:
        """Take the next unit early, so that its data can be prepared. Return None if there is none within ANSWER_S."""
        participant, units, edits = self.participant, self.participant.units, self.participant.edits
        edits.resume()
        participant.handle_arrived()
        if self.arrivals.run_over or self.arrivals.holds_final:
            return None
        self._request_ahead(dataset, 1, until_epoch)
        participant.handle_until(
            lambda: bool(units.waiting or edits.held) or units.none_free or units.open_request is None,
            time.monotonic() + ANSWER_S,
        )
        if not units.waiting or self.arrivals.run_over or edits.held:
            return None
        self._request_ahead(dataset, 1, until_epoch)  # again, because the wait may have ended the former request
        return units.waiting.popleft()

    def has_next(self, dataset: Dataset, until_epoch: int | None) -> bool:
        """Return whether this learner has a further unit. Wait for the answer, even while the coordinator restarts."""
        units, arrivals = self.participant.units, self.arrivals
        while (unit := self.unit_in_advance(dataset, until_epoch)) is None:
            if arrivals.run_over or arrivals.holds_final or units.none_free or units.over or self.participant.edits.held:
                return False
        units.waiting.appendleft(unit)
        return True

    def settle(self) -> None:
        """Push the unsent work, wait until it is merged, and copy the newest version into the model."""
        self.participant.edits.resume()
        self._push_rest()
        self.participant.handle_until(lambda: not self.push_log.in_flight)
        if self.arrivals.run_over:
            self._finish()
        else:
            self.replica.show_base()

    def _request_ahead(self, dataset: Dataset, steps: int, until_epoch: int | None) -> None:
        """Request units before the learner needs them, so that it can continue for a while without the coordinator."""
        ahead = units_ahead(self.arrivals.strategy(), steps)
        if self.participant.units.runs_low(ahead, self._speed()):
            self.participant.request_units(dataset, ahead, until_epoch)

    def _speed(self) -> float:
        return self.arrivals.speed(self.meter.step_s)

    def _contains_all(self) -> bool:
        """Return whether the learner's base was trained on all units up to the epoch that the learner requested."""
        units, base = self.participant.units, self.push_log.base
        if units.over is None or base is None:
            return False
        if base.lineage > units.over.lineage:  # a roll-back has removed the version `over`
            units.over = None
        return units.over is not None and base >= units.over

    def ask_part(
        self, evaluation: str, parts: int, done: int | None = None, weight: float = 0.0, sums: tuple[float, ...] = (),
        *, keeps_model: bool = False,
    ) -> e.EvaluatePart | None:  # fmt: skip
        """Report a measured part of an evaluation, and return the next part or the result; see AskPart.

        Returns None if the coordinator answers no more. `keeps_model`: new versions wait until after the call.
        """
        participant, name = self.participant, self.settings.name
        self.meter.enter()
        participant.answers.last, asked_s = None, -math.inf
        while (answer := participant.answers.last) is None or answer.evaluation != evaluation:
            if self.arrivals.run_over or (keeps_model and participant.events.gets_no_answers):
                return None
            if time.monotonic() - asked_s >= ASK_AGAIN_S:
                asked_s = time.monotonic()
                request = s.AskPart(name, self.push_log.generation, evaluation, parts, done, weight, sums)
                participant.connection.send(request)
            participant.handle_next(ASK_AGAIN_S, only_answers=keeps_model)
        self.meter.leave()
        return answer

    def share(self, name: str, values: tuple[float, ...]) -> None:
        """Leave numbers with the coordinator; see `evaluations.answer`. `ask_part(name, 1)` returns them.

        Without `values`, only ask for them. If the name begins with NEWEST, the answer arrives in `participant.answers`.
        """
        asked = s.AskPart(self.settings.name, self.push_log.generation, name, 1, 0 if values else None, 1.0, values)
        self.participant.connection.send(asked)

    def end_unit(self) -> None:
        """Record that the user's loop has finished its current unit."""
        for unit in self.participant.units.working:
            if unit in self.push_log.unsent.begun:
                self.push_log.end_unit(unit)
        self.participant.units.end()

    def log(self, values: dict[str, Any]) -> None:
        """Keep values for the run's table and report. The value `loss` is the training loss of the next counted step."""
        self.meter.logged.warn_if_forked()
        for name, value in values.items():
            if name == "loss":
                self._loss = to_number(name, value)
            else:
                self.meter.logged.add(name, value)

    def step(self, tokens: int, loss: float | None, ends_unit: bool, weight: float = 0.0, early: bool = False) -> None:
        """Count one optimizer step of the user's loop, and push and wait as the strategy requires.

        `tokens`: how much data the step used. `ends_unit`: whether the loop's unit ends with this step.
        If several optimizers step on the same samples, only the last step is counted. Its gradient has the weight
        `tokens` in the mean of all learners. For each earlier step, pass this weight as `weight`, and 0 as `tokens`.
        `early`: a further optimizer may step on an existing graph. A local step then only counts, and changes no weights.
        """
        if not (weight and self.replica.optimizers.collects):
            with self.participant.edits.stepping():
                self._step(tokens, loss, ends_unit, weight, early and self.replica.kind == "local")

    def ignore_step(self) -> None:
        """Apply the version that waits for this step on a filler. If none waits, the script's next edits will be undone."""
        participant, edits, base = self.participant, self.participant.edits, self.push_log.base
        in_iteration, steps = self._in_iteration, self.arrivals.steps

        def none_comes() -> bool:
            return not edits.held and (not in_iteration or self._contains_all() or bool(participant.units.waiting))

        with edits.stepping(ignored=True):
            participant.handle_until(lambda: self.push_log.base != base or none_comes())
        self._in_iteration = self.push_log.base != base and self.arrivals.steps == steps

    def _step(self, tokens: int, loss: float | None, ends_unit: bool, weight: float, early: bool) -> None:
        participant, units = self.participant, self.participant.units
        spent_s = self.meter.enter()
        if participant.edits.seen and not early:  # the former step has not waited for the end of the run
            participant.handle_until(lambda: not self.arrivals.holds_final)
        if self.settings.slowdown > 1.0:
            time.sleep(spent_s * (self.settings.slowdown - 1.0))
            spent_s += self.meter.enter()
        if not weight:
            loss, self._loss = self._loss if loss is None else loss, None
            self.meter.step(tokens, loss, spent_s)
            participant.first.after_step()
        participant.spans.add(Kind.COMPUTE, self.meter.left_s - spent_s, spent_s)
        rejoins, leaving = participant.rejoins, None
        if self.replica.kind == "local" and not early:  # in other rounds, new versions are applied after the push below
            try:
                participant.handle_arrived()
            except SystemExit as error:  # first count this step, because the model contains it
                leaving = error
        if self.arrivals.run_over:
            self._finish()
        elif units.lost or participant.rejoins != rejoins:
            self.replica.discard_steps()
            if leaving is not None:
                raise leaving
        else:
            if not weight:
                ended, begun = units.count_step() if ends_unit else ([], units.working)
                self.push_log.add_step(tokens, begun, False, loss)
                self.push_log.add_units(ended)
            if leaving is not None:
                raise leaving
            if self.replica.kind != "local":
                self._push_gradient(weight)
            elif not early:
                self._push_delta_when_due()
                self._share_when_due()
        if self.arrivals.holds_final and not participant.edits.seen:  # else the final model still lacks the script's edits
            participant.handle_until(lambda: not self.arrivals.holds_final)
        if self.arrivals.run_over:
            self._finish()
        self.meter.leave()

    def await_iteration(self) -> None:
        """Push gradients of zero until the other learners begin the next iteration of their loops.

        For scripts in which several optimizers step in turn: in each round, all learners must step the same optimizer.
        Only the last step of an iteration is counted, so the wait ends when a new version contains a counted step. It
        also ends with a version in which no optimizer has stepped, because then all learners wait here.
        """
        optimizers, counted = self.replica.optimizers, self.arrivals.steps
        optimizers.stepped = True
        while self.replica.kind == "replicated" and optimizers.stepped and self.arrivals.steps == counted:
            if self.arrivals.run_over or self.arrivals.holds_final:
                break
            optimizers.record_nothing()
            self._push_gradient()

    def _push_gradient(self, weight: float = 0.0) -> None:
        strategy, self._in_iteration = self.arrivals.strategy(), False
        self.participant.edits.resume()
        self.participant.push_gradient(weight)
        self._wait(lambda: self.push_log.must_wait(strategy))
        self.participant.handle_arrived()

    def _push_delta_when_due(self) -> None:
        strategy, spec, is_late = self.arrivals.strategy(), self.arrivals.spec, self.participant.came_late
        if not self._warned and spec and (text := warning_for(self.replica.optimizers, strategy, spec.learners, is_late)):
            self._warned = True
            logs.warn(text)
        self._wait(lambda: self.push_log.must_wait(strategy))
        due = self.replica.kind == "local" and self.arrivals.is_due(self.meter.step_s, self.meter.exchange_steps)
        if not self.participant.decide("push", due):
            return
        self._wait(self.push_log.is_full)
        if not self.arrivals.run_over and self.push_log.unsent.steps:
            self.participant.push_delta(last=False, ending=self._is_ending())
        self._wait(lambda: self.push_log.must_wait(strategy))

    def _share_when_due(self) -> None:
        """Exchange unmerged work with the learners of the same region, without a wait; see Strategy.regional_every."""
        participant, spec, base = self.participant, self.arrivals.spec, self.push_log.base
        every = self.arrivals.strategy().regional_every if base is not None else 0
        if not every or self.meter.steps % every or not (region := participant.connection.region).links or region.shares:
            return
        assert spec is not None and base is not None
        region.shares, work = True, self.replica.unmerged_work(participant.packets_in_flight())
        participant.codec_thread.share(ShareWork(base, "none" if spec.downlink == "none" else "int8"), work)

    def _wait(self, must_wait: Callable[[], bool]) -> None:
        if must_wait():
            self.meter.phase = "waiting"
            self.participant.handle_until(lambda: not must_wait())
        self.meter.phase = "training"

    def _is_ending(self) -> bool:
        """Return whether the next push is probably the last one, because the script, the data or the run's tokens end."""
        spec, units = self.arrivals.spec, self.participant.units
        assert spec is not None
        if self.participant.leaving or (
            units.open_request and not units.waiting and self.meter.epoch in (0, spec.epochs)
        ):
            return True
        own = self.push_log.unsent.steps + sum(work.steps for work in self.push_log.in_flight.values())
        tokens = (self.arrivals.steps + spec.learners * own) * self.meter.tokens / max(1, self.meter.steps)
        return spec.until_tokens is not None and self.participant.decide("ending", tokens >= spec.until_tokens)

    def _push_rest(self) -> bool:
        """Push the unsent changes, because no further steps follow for now. Returns whether there were any.

        Batches that the user's loop has read without an optimizer step count as finished, too.
        """
        units = self.participant.units
        unstepped = bool(units.empty or (units.working and not units.lost))
        if unstepped:
            self.push_log.add_units(units.count_step()[0])
        if self.arrivals.strategy().kind == "local":
            if self.push_log.has_work or unstepped:
                self.participant.push_delta(last=True, ending=self._is_ending())
                return True
        elif unstepped:
            self.replica.optimizers.record_nothing()
            self._push_gradient()
        return unstepped

    def _finish(self) -> None:
        """After the end of the run, wait for its final version and load this version into the user's model."""
        final = self.participant.final_version
        assert final is not None
        if self.finished:
            return
        self.finished = True
        last_transfers.wait_for_final(self.participant, final)
        if self.push_log.base is not None:
            self.replica.finish()
        self.meter.phase = "done"
