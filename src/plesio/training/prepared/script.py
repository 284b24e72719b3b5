"""Counts the steps, samples and losses of a script whose objects went through `run.prepare`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from plesio.processes.launcher import succeeded
from plesio.training.core.units import UnitId
from plesio.training.learner.loop import LearnerEngine
from plesio.training.learner.position import PositionTracker
from plesio.training.prepared import step_numbers
from plesio.training.prepared.adversaries import Adversaries
from plesio.training.prepared.batches import FirstInputs, refuse_undivided
from plesio.training.prepared.bookmarks import Bookmark
from plesio.training.prepared.changes import ModelChanges, warn_of_queues
from plesio.training.prepared.checkpoints import LoadedWeights, Resumption
from plesio.training.prepared.early_edits import EarlyEdits, EpochEdits, ReplayedEdits
from plesio.training.prepared.kept import KeptState
from plesio.training.prepared.losses import GuessedLoss, LossCopier, LossFinder, call_after_backward
from plesio.training.prepared.rates import EpochRates, RateChecks
from plesio.training.prepared.restarts import Plateaus, StaleCopies
from plesio.training.prepared.schedules import Moment, begin_phase, call_for_new, catch_up, follow
from plesio.training.prepared.step_numbers import Iterations, LateOptimizers, NewOptimizers, StepReads


class BatchSource(Protocol):
    """What a script needs to know about a loader; see PreparedLoader."""

    def is_cycled(self) -> bool: ...


class DealtSource(BatchSource, Protocol):
    rates: EpochRates
    pass_number: int

    def check_step(self) -> None: ...
    def limit_steps(self, steps: int) -> int: ...
    def at_exit(self) -> None: ...
    def dealt_batches(self) -> int: ...
    def is_ahead(self) -> bool: ...
    def exact_epoch(self) -> int: ...


class PreparedScript:
    """Connects the user's loop to the learner's engine. Owned by the main thread.

    `own_steps`: the number of this learner's optimizer steps since its process started. `between_passes`: the script is not
    in a loop over its training data now.
    `late`: the run had begun before this learner joined, and the script must not train yet.
    `replaying`: see Run.replaying. `loaded`, `bookmark`: see Resumption.
    """

    def __init__(
        self, engine: LearnerEngine, models: list[torch.nn.Module], optimizers: list[Optimizer], index: int, loads: bool,
        loaded: int = 0, bookmark: Bookmark | None = None,
    ) -> None:  # fmt: skip
        self.engine, self.models, self.optimizers, self.index = engine, models, optimizers, index
        self.loads = loads  # whether the script has a prepared loader
        self.loaders = 0  # how many loaders were prepared
        self.originals: list[DataLoader[Any]] = []  # the loaders given to `run.prepare` since the last optimizer step
        self.dealt: DealtSource | None = None  # the loader whose batches the coordinator assigns now
        self.main: DealtSource | None = None  # see TurnLoader
        self.sources: set[BatchSource] = set()  # the loaders that are in a pass, and gave a batch since the last step
        self.zips: bool | None = None  # whether another loader can end a loop over `dealt`; None: not known yet
        self.equal_parts = False  # see DealtLoader
        self.new_optimizers = NewOptimizers(optimizers, {id(p) for p in engine.replica.parameters})
        self.own_steps = self.passed = 0  # `passed`: how many batches all learners had in the epochs that this one has ended
        self._pass_began, self._used = Moment(), set[int]()  # `_used`: the ids of the optimizers that have stepped
        self.optimizer_steps = 0  # unlike `own_steps`, this counts each optimizer of an iteration
        self.activity = 0  # how often gradients were computed, or an optimizer stepped
        self.between_passes = self._ignoring = False
        self._ignores_since = -1  # `optimizer_steps` when the newest block of `ignoring_steps` began, if it is open
        self.handles_end = False  # whether the script itself checks that the run is over
        self.stepped_schedules: dict[object, tuple[dict[str, Any], int]] = {}  # see `StepReads.is_unscaled`
        self.ends_alone = False  # whether its own steps have ended the script, so that a slower learner must go on
        self._holds_ignored = 0  # how many steps must still be ignored, because the script holds batches of an ended loop
        self._first_step = engine.arrivals.steps  # how many steps all learners had taken when this learner joined
        self.step_reads, self._known_steps = StepReads(), 0
        self.samples = 0  # number of samples (for texts: tokens) since the last optimizer step
        self.passes = 0  # how many loops over training data are under way: several, if the script zips loaders
        self._activity_before = self.own_batches = 0  # `activity` at the last batch, and how many batches the script got
        self._stepped: list[Optimizer] = []  # the optimizers that have stepped in this iteration of the script's loop
        self._iterations, self._further = Iterations(len(optimizers)), LateOptimizers()
        self._batches_end_iterations = False
        self._weight = 1  # number of samples (for texts: tokens) in the last step that `own_steps` counts
        self._loss: Any = None
        self.late = self.replaying = engine.participant.came_late
        self.position = PositionTracker(engine.arrivals.position, self.steps // self.learners, len(optimizers), self.late)
        self.part = index % self.learners if (part := engine.arrivals.part) is None or part < 0 else part  # of a stream
        self.missed = self.position.joined  # how many steps a replay has yet to pass over
        self.plateaus, self.kept, self.guess = Plateaus(self), KeptState(self), GuessedLoss()
        self._changes, self._adversaries, self._early = ModelChanges(models), Adversaries(), EarlyEdits(engine)
        self.resumption, self._epoch_edits = Resumption(self, loaded, bookmark), EpochEdits(engine)
        self.loaded_weights, self.replayed_edits = LoadedWeights(engine, models, optimizers), ReplayedEdits(engine)
        self.first_inputs = FirstInputs(engine, index, self.learners, self.resumption.run)
        self._copies, self._losses = StaleCopies(models if self.late else []), LossCopier()
        self._rate_check = RateChecks(self, self.resumption.run, self.learners)
        self._hooked = engine.replica.optimizers
        self._hooked.before_step, self._hooked.after_step = self._before_step, self._after_step
        self._hooked.skipping = self.late
        for model in models:
            LossFinder(self).watch(model)
            call_after_backward(model, self._after_backward)
        follow(self, 1 if loads else self.learners)
        call_for_new(Optimizer, self.new_optimizers.add)

    @property
    def learners(self) -> int:
        """How many learners the run was started with."""
        spec = self.engine.arrivals.spec
        return spec.learners if spec is not None else 1

    @property
    def resumed(self) -> bool:
        """Whether the script has loaded a checkpoint of this run. Its loop then does not begin with epoch 0."""
        return self.resumption.resumed

    @property
    def counts_steps(self) -> bool:
        """Whether the script has read `run.step`. It may then end its loop without regard to the epochs."""
        return self.step_reads.count > 0

    @property
    def follows_steps(self) -> bool:
        """Whether the script reads `run.step` in most steps or has just read it, and not only prints it after an epoch."""
        return 2 * self.step_reads.count > self.own_steps or self.step_reads.own_steps == self.own_steps

    @property
    def epochs(self) -> int:
        """How many epochs the run's options allow; 0 means that the script decides."""
        spec = self.engine.arrivals.spec
        return (spec.epochs or 0) if spec is not None else 0

    @property
    def steps(self) -> int:
        """The number of optimizer steps that all learners have taken so far. This number never decreases."""
        log, arrivals = self.engine.push_log, self.engine.arrivals
        own = log.unsent.steps + sum(work.steps for work in log.in_flight.values())
        at_most = self._first_step + self.own_steps * self.learners
        at_most = at_most if self.dealt is None else self.dealt.limit_steps(at_most)
        live = min(self.learners, arrivals.live or self.learners) if self.loads and self.dealt is None else self.learners
        self._known_steps = max(self._known_steps, step_numbers.estimate(arrivals.steps, own, at_most, live))
        return self._known_steps

    @property
    def moment(self) -> Moment:
        """Where the script is now. In a replay without tracked batches, that is unknown, and the result is the start."""
        if self.replaying and (self.dealt is None or self.equal_parts or not self.passed):
            return Moment()
        dealt = 0 if self.dealt is None else self.dealt.dealt_batches()
        return Moment(None if self.replaying else self.steps, self.own_steps, self.passed + dealt)

    def is_ahead(self) -> bool:
        return self.dealt is not None and self.dealt.is_ahead()

    @property
    def step(self) -> int:
        """The number of the step that the script takes next; see Run.step. It changes only when this learner steps."""
        if self.step_reads.own_steps != self.own_steps:
            self.step_reads.read(self.steps // self.learners, self.own_steps)
        return self.step_reads.shown

    @property
    def ignores_steps(self) -> bool:
        """Whether `optimizer.step()` does nothing now.

        This is so while the script passes over batches that it must not train on, as in a replay, and after the run's end.
        """
        return self._hooked.skipping

    @property
    def rejoins(self) -> int:
        """How often this learner has joined the run again."""
        return self.engine.participant.rejoins

    @contextmanager
    def passing(self, loader_number: int) -> Iterator[None]:
        """Record that the script loops over its training data within this block."""
        while self.new_optimizers.waiting:  # add them now, because other learners may already have stepped theirs
            self._hooked.adopt(self.new_optimizers.waiting.pop(0))
        if not self.passes:
            self.samples, self._pass_began, self.kept.pass_number = 0, self.moment, self.kept.pass_number + 1
        self.resumption.begin_pass(loader_number)
        if not self.passes:
            self._epoch_edits.before_pass(self.optimizer_steps)
            self.replayed_edits.undo()
            if self.replaying and self.passed and not self.late:  # a replay's batches do not end iterations
                self._end_iteration()
        self.passes, self.between_passes, self.kept.due, self._changes.due = self.passes + 1, False, True, True
        self.engine.meter.phase, steps, passed = "training", self.own_steps, self.passed
        try:
            with self._hooked.loaded.in_pass(lambda: self.replaying and self.passes == 1):
                yield
        finally:
            self.passes -= 1
            self.resumption.end_pass(loader_number, self.own_steps - steps)
            if not self.passes:
                self.between_passes, self.engine.meter.phase = True, "between epochs"
                if self.replaying and self.passed > passed and not self.equal_parts:
                    self.replayed_edits.after_pass()
                elif self.own_steps > steps + 1 and not self.replaying:  # a pass for each step would make this too slow
                    self._epoch_edits.after_pass(self.optimizer_steps)

    def use_equal_parts(self, reason: str, *, skips_missed: bool = False) -> None:
        """Give this learner `len(loader)` batches in each pass from now on, and tell the user.

        `skips_missed`: whether a late learner is sure to skip the steps that it has taken before.
        """
        if not self.equal_parts and self.engine.participant.first.held and self.learners > 1:
            counters = "" if skips_missed else ". A restarted learner repeats steps that you count yourself; see `run.step`"
            effect = f"a fast learner does not take over the steps of a slow or dead one{counters}"
            print(f"plesio: the script {reason}, so all learners take equally many steps; {effect}", file=sys.stderr)
        self.equal_parts, self.position.keeps_equal_steps = True, skips_missed or bool(self.zips)

    def _check_sources(self) -> None:
        """Find out whether the script trains with the dealt loader and with another one that has an end."""
        sources, self.sources = self.sources, set()
        if self.zips is None and len(sources) > 1 and self.dealt in sources:
            self.zips = any(source.is_cycled() == (source is self.dealt) for source in sources)
            if self.zips:
                self.use_equal_parts("trains with several DataLoaders in one loop")

    def at_exit(self) -> None:
        self.kept.at_exit()
        if self.dealt is not None:
            self.dealt.at_exit()
            by_epochs = succeeded.is_set() and self.dealt.exact_epoch() >= 0 and not self.engine.exit_requested
            if by_epochs and self.step_reads.is_unscaled(self.own_steps, self.stepped_schedules) and not self.index:
                self.dealt.rates.past.warn_of_unfinished(self.steps // self.learners, self.learners)
            elif by_epochs and not (self.index or self.resumed or self.counts_steps):
                batches = self.passed // max(1, self.dealt.exact_epoch())
                self.step_reads.warn_of_length(batches, self.learners, self.stepped_schedules)

    def count(self, samples: int) -> None:
        """Count the samples (for texts: the tokens) that the script uses for its next step."""
        self.samples += samples

    def begin_batch(self) -> None:
        """Record that the script gets a batch from its loader."""
        self.kept.update()
        if self._holds_ignored and not self._ignoring:
            self.ignore_next(0)
        self._activity_before, self.own_batches = self.activity, self.own_batches + 1
        self._batches_end_iterations = True
        self._end_iteration()

    def begin_untrained_batch(self) -> None:
        """Record a batch that does not count. In a replay, an iteration ends when an optimizer steps again."""
        if not self.replaying:
            return self.begin_batch()
        self.kept.before_replayed_batch(self.passed, self.moment.batches)
        if self._stepped:  # the script has stepped on a batch of another loader
            self._batches_end_iterations = False

    def _end_iteration(self) -> None:
        if self._stepped:
            self._iterations.end(len(self._stepped))
            self._further.end(self._stepped)
            self.step_reads.end_iteration(self._stepped)
            self._stepped = []

    def put_back(self, units: list[UnitId], *, untrained: bool = False, holds: bool = False) -> None:
        """Keep units for the script's next loop over its data.

        `units`: the units whose batches the script did not get in this loop. The unit of the script's last batch is kept,
        too, if the script has not trained on that batch. `untrained`: whether the script has trained on no batch of this
        loop. Then the units of all its batches are kept. `holds`: the script may still train on its last batch.
        """
        leased = self.engine.participant.units
        if untrained:
            units, leased.working = units if leased.lost else [*leased.working, *units], []
        elif leased.working and not leased.lost and self.activity == self._activity_before and not holds:
            units = [leased.working.pop(), *units]
        leased.put_back(units)

    @contextmanager
    def ignoring_steps(self) -> Iterator[None]:
        """Ignore all optimizer steps within this block. If GeneratorExit ends it before any step, ignore the next one."""
        self._hooked.skipping = self._ignoring = True
        steps, held, self._ignores_since = self.optimizer_steps, 0, self.optimizer_steps
        try:
            yield
            self.engine.participant.edits.resume()
        except GeneratorExit:  # as with `next(iter(loader))`
            held = int(self.optimizer_steps == steps)
            raise
        finally:
            self._ignoring = steps < self._ignores_since == self.optimizer_steps  # another loader's block has just begun
            self._ignores_since = self._ignores_since if self._ignoring else -1
            self.ignore_next(held)
            self.engine.replica.drop_gradients()

    def ignore_next(self, steps: int) -> None:
        """Ignore this many optimizer steps, or fewer if the script gets a new batch first."""
        self._holds_ignored, self._hooked.skipping = steps, self.engine.arrivals.run_over or steps > 0 or self._ignoring

    def log(self, values: dict[str, Any]) -> None:
        """Keep values for the run's table and report. The value `loss` is the training loss."""
        self.keep_loss(values.pop("loss", self._loss))
        self.engine.log(values)

    def keep_loss(self, loss: Any) -> None:  # the script may divide a tensor in place, and a CUDA graph overwrites it
        self._loss = loss.detach().clone() if isinstance(loss, torch.Tensor) else loss

    def _after_backward(self) -> None:
        self.activity += 1
        self.engine.meter.backwards += 1

    def _before_step(self) -> None:
        self._early.end()
        catch_up()
        self.kept.update()
        if self.dealt is not None and not self._hooked.skipping:
            self.dealt.rates.before_step()
        self.plateaus.before_step(counts=not self._hooked.skipping)

    def _after_step(self, optimizer: Optimizer, closure_loss: Any) -> None:
        """Count a step, and let the learner push and wait as the run's strategy requires."""
        self.activity, self.optimizer_steps = self.activity + 1, self.optimizer_steps + 1
        self._check_sources()
        if self.originals:
            if not (self.passes or self.between_passes):  # the script has not used a prepared loader yet
                refuse_undivided(self.originals)
            self.originals = []
        if len(self._stepped) >= step_numbers.LONGEST_ITERATION:  # the script trains on one batch many times
            self._batches_end_iterations = False
        again = self.new_optimizers.on_step(optimizer, self._stepped) or any(optimizer is o for o in self._stepped)
        if again and not (self.passes and self._batches_end_iterations):
            self._end_iteration()
        self._adversaries.on_step(optimizer, self._stepped if self.passes else [], self.activity, self.engine.arrivals.spec)
        if id(optimizer) not in self._used and not self._stepped and 0 < self._pass_began.own_steps == self.own_steps:
            begin_phase(optimizer, self._pass_began)
        self._used.add(id(optimizer))
        self._stepped.append(optimizer)
        self.step_reads.stepped.update(() if self.passes else [id(optimizer)])
        if closure_loss is not None:
            self._loss = self.guess.of_closure(closure_loss)
        weight, counts = self.samples or self._weight, len(self._stepped) == self._iterations.steps
        counts |= self._hooked.searching == type(optimizer).__name__  # one such step can be a whole phase of the training
        if counts:
            self.own_steps += 1
            self.first_inputs.end_step(self)
            self.samples, self._weight, guessed = 0, weight, self.guess.take()
            self._loss = guessed if self._loss is None else self._loss
        if self._hooked.skipping:
            self.kept.due = True
            if self._ignoring or self.late:
                self.engine.ignore_step()
            if self.zips or self._ignoring:  # another loader skips this step, so the dealt batch must come again
                self.put_back([], untrained=True)
            if self.late and counts and self._iterations.known:
                if self._iterations.steps > 1:
                    self.engine.await_iteration()
                self.late = False
            self._holds_ignored = max(0, self._holds_ignored - counts)
            if not (self.late or self._ignoring or self._holds_ignored):
                self._hooked.skipping = self.engine.arrivals.run_over
            self._changes.undo()
            self.engine.replica.reset_buffers()
            self._loss = None
            return
        if self.dealt is not None:
            self.dealt.check_step()
        self.replaying = False
        self._rate_check.after_step(optimizer, self.steps, -1 if self.dealt is None else self.dealt.exact_epoch())
        if counts:  # not earlier: the next optimizer's backward pass may need the old values
            self._changes.check()
            if not self.resumed:
                self._copies.check(self.kept.has)
        if self.own_steps == int(counts) and self.learners > 1 and (counts or self.engine.replica.kind == "replicated"):
            warn_of_queues(self.engine.replica.buffers, self.engine.replica.base_buffers)  # before the first merge
        early = self._further.may_follow(self._stepped, self.passes > 0) and not self._hooked.searching
        owed, self._further.owes = self._further.owes, early and (counts or self._further.owes)
        if counts:
            loss, self._loss, has_units = self._loss, None, bool(self.engine.participant.units.working)
            self.engine.push_log.position = self.position.add_step(has_units, self.step_reads.count)
            self.engine.step(weight, self._losses.to_number(loss, self.own_steps), ends_unit=True, early=early)
            for watch in (self._early, self._epoch_edits, self.first_inputs):
                watch.compare()
            if step_numbers.is_out_of_phase(self._stepped, self._hooked.applied):
                self.engine.await_iteration()
        elif self.engine.replica.kind != "local" or (owed and not early):
            self.engine.step(0, None, ends_unit=False, weight=weight)
        if self.engine.arrivals.run_over:
            self._end()

    def _end(self) -> None:
        """The run is over. Keep the final model, and end a loop that would not end by itself."""
        self._hooked.skipping = True
        if not self.loads and not self.handles_end:
            advice = "if it has more to do after its loop, let the loop end when `run.finished` is true"
            print(f"plesio: the run is over, so the script ends here; {advice}", file=sys.stderr)
            raise SystemExit(0)
