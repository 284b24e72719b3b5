"""The parts of a script's state that a replay does not restore: messages about them, and a plateau schedule's state."""

from __future__ import annotations

import gc
import math
import operator
import sys
import time
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import chain, repeat
from numbers import Real
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.hooks import RemovableHandle

from plesio.processes import logs
from plesio.training.core.evaluations import NEWEST
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared import notes
from plesio.training.prepared.rhythm import set_rate
from plesio.training.prepared.schedules import is_stepped_by_batch, parameters_of, unwrap
from plesio.training.protocol import ENDED_IN_REPLAY, OTHER_COPY

NO_STATE = (0.0,)  # for NewestPlateau; sharing an empty tuple would only ask
REPLAY_ADVICE = (
    f"{ENDED_IN_REPLAY}, so this learner trains no more. A learner that joins late begins with the first epoch, and its "
    "model does not change until the run's current one. If the script stops early, put that check under "
    "`if not run.replaying:`. If it skips epochs because of a checkpoint, load the optimizer's state, too"
)
REPLAY_BEGINS = (
    "the run has finished some epochs already, so this learner replays them: the script goes through them without "
    "training, and its output for them is not a result.\n"
    "        plesio restores the models that run.prepare got, and all objects that run.register_for_checkpointing got. The "
    "script's other variables begin anew, such as step counters, best scores and EMA copies.\n"
    "        A replayed epoch can overwrite an earlier checkpoint. Do not save or stop early while `run.replaying`"
)
REPLAY_ENDS = "the replay is over; this learner trains from here on"
FIRST_ENDED = (
    "the script of the first learner has ended, so this learner ends, too. This learner was restarted or joined late, "
    "so it missed the epochs that may have caused an early stop. The first learner's log has the script's last output"
)
BEHIND = (
    "the other learners have trained a whole epoch while the first learner (`run.first`) paused, because they wait for it "
    "only for a limited time. Until this learner has caught up, it measures and saves later weights under the numbers of "
    "earlier epochs, and its `run.step` is too low. Do slow work, such as an upload, in a thread or in another process"
)
STALE_COPY = (
    "the script updates a copy of its {} in each step, such as an EMA, and made it before run.prepare(...). plesio "
    "does not restore this copy after a restart or a resume. Unless the script has loaded it from a file, it began again "
    "with the untrained weights. To keep the copy, call run.register_for_checkpointing(copy) after run.prepare(...)"
)
TRAINED_COPY = (
    "the script computes with a fixed copy of its {}, such as the reference of DPO, and made it after run.prepare(...). "
    f"One learner was restarted or joined late, so {OTHER_COPY}. Make the copy before run.prepare(...), and start a new run"
)
DISAGREE = (
    "ReduceLROnPlateau has lowered the rate in one learner but not in another, because they give it different losses. A "
    "learner's mean training loss covers only its own batches, so it is noisy, and can lower the rate far too early. "
    "The loss of an EMA differs, too, because each learner has its own EMA. "
    "Give the scheduler a loss that is the same in all learners, such as the result of `run.evaluate_on(...)`"
)
UNKNOWN = (
    "this learner has replayed the finished epochs, but the run no longer knows the state of ReduceLROnPlateau. So the "
    "scheduler begins anew. The learning rate does, too, unless this learner has said that it continues with the run's. "
    "To keep both, save and load the optimizer and the scheduler in your own checkpoint"
)
WATCHED_STEPS = 3
GROWTH = 1000.0  # a rate from the coordinator may be a guest's, so it may be at most so many times the script's own


def _is_copy(found: nn.Module, model: nn.Module) -> bool:
    """Return whether `found` has the class and the shapes of `model`, but parameters of its own."""
    if type(found) is not type(model) or "_modules" not in vars(found):
        return False
    own, others = list(found.parameters()), list(model.parameters())
    plain = all(type(p) is nn.Parameter and not p.is_meta for p in (*own, *others))  # neither lazy nor sharded
    return plain and bool(own) and [p.shape for p in own] == [p.shape for p in others] and own[-1] is not others[-1]


def _copies_of(models: list[nn.Module]) -> list[tuple[nn.Module, nn.Module]]:
    """Return (copy, original) for each module in this process that is a copy of one of these models."""
    prepared = {id(part) for model in models for part in model.modules()}
    modules = (x for x in gc.get_objects() if issubclass(type(x), nn.Module) and id(x) not in prepared) if models else ()
    return [(found, model) for found in modules for model in models if _is_copy(found, model)]


def _values(model: nn.Module, index: int = -1) -> Tensor:
    return list(model.parameters())[index].detach().to("cpu", copy=True)


class TrainedCopies:
    """The copies of its models that a late learner's script made after `run.prepare`. They have the run's training.

    That is right for a moving average. It is wrong for a copy that the script calls, but never changes.
    """

    def __init__(self, models: list[nn.Module]) -> None:
        self._joined: dict[nn.Module, tuple[int, Tensor]] = {}  # by model: a trained parameter's index, and its values now
        for model in models:
            if trained := [i for i, p in enumerate(model.parameters()) if p.requires_grad and type(p) is nn.Parameter]:
                self._joined[model] = trained[-1], _values(model, trained[-1])
        self._hooks: list[RemovableHandle] = []
        self._called: dict[nn.Module, nn.Module] = {}  # the copies that the script has called, and their models
        self._steps = 0

    def check(self, is_kept: Callable[[Tensor], bool]) -> None:
        """Call this after each step. Warns once. `is_kept`: see StaleCopies.check."""
        self._steps += 1
        if self._steps == 1:
            for found, model in _copies_of(list(self._joined)):
                if not is_kept(list(found.parameters())[-1]):
                    hook = partial(_note_call, self._called, model)
                    self._hooks.append(nn.Module.register_forward_pre_hook(found, hook))
        elif self._steps == WATCHED_STEPS:
            for handle in self._hooks:
                handle.remove()
            for found, model in self._called.items():
                index, values = self._joined[model]
                if torch.equal(_values(found, index).to(values.dtype), values):
                    logs.warn(TRAINED_COPY.format(type(found).__name__))
                    break
            self._joined, self._called = {}, {}


def _note_call(called: dict[nn.Module, nn.Module], model: nn.Module, found: nn.Module, _: object) -> None:
    called[found] = model


class StaleCopies:
    """The copies of its models that a late learner's script made before `run.prepare`. They lack the run's training.

    A copy that changes in each step is an average of the model's weights. Other copies, such as a teacher, are right.
    """

    def __init__(self, models: list[nn.Module]) -> None:
        models = [getattr(model, "_orig_mod", model) for model in models]  # see torch.compile
        # each copy, and the values of its last parameter after each step
        self._copies: list[tuple[nn.Module, list[Tensor]]] = [(found, []) for found, _ in _copies_of(models)]
        self._trained = TrainedCopies(models)

    def check(self, is_kept: Callable[[Tensor], bool]) -> None:
        """Look at the copies after a step. Warn once if one of them has changed in each of the first steps.

        `is_kept`: returns whether the script has registered a tensor for checkpointing.
        """
        self._trained.check(is_kept)
        self._copies = [x for x in self._copies if not is_kept(list(x[0].parameters())[-1])]
        for found, values in self._copies:
            values.append(_values(found))
        if self._copies and len(self._copies[0][1]) == WATCHED_STEPS:
            averages = [found for found, values in self._copies if not any(map(torch.equal, values, values[1:]))]
            self._copies = []
            if averages:
                logs.warn(STALE_COPY.format(type(averages[0]).__name__))


class PlateauCheck:
    """Warns once if this learner's ReduceLROnPlateau decides differently from the first learner's. It never waits."""

    def __init__(self, engine: LearnerEngine) -> None:
        self._engine, self._warned = engine, False
        self._recent: defaultdict[int, deque[tuple[float, float]]] = defaultdict(partial(deque, maxlen=4))

    def after_step(self, number: int, step: int, *, reduced: bool) -> None:
        """Call this after a step between epochs. `number`: identifies the scheduler."""
        participant, name, own = self._engine.participant, f"{NEWEST}reductions {number}", self._recent[number]
        own.append((float(step), float(reduced)))
        shared = participant.answers.newest.pop(name, ())
        of_first = dict(zip(shared[::2], shared[1::2], strict=False))
        if not self._warned and any(of_first.get(at, decision) != decision for at, decision in own):
            self._warned = True
            logs.warn(DISAGREE)
        self._engine.share(name, sum(own, tuple[float, ...]()) if participant.first.held else ())


class NewestPlateau:
    """The state of an optimizer's ReduceLROnPlateau that the script steps within its epochs. A replay lacks these steps.

    The first learner shares its newest state, and a late learner loads it. `index`: the optimizer's place in the script.
    """

    def __init__(self, engine: LearnerEngine, optimizer: Optimizer, index: int, run: str) -> None:
        self._engine, self._optimizer, self._name = engine, optimizer, f"{NEWEST}plateau {index}"
        own = {place: rate for owner, place, rate, _ in engine.replica.optimizers.loaded.rates if owner is optimizer}
        rates = [float(own.get(place, rate)) for place, rate in enumerate(self._rates())]
        self._key = run, index, rates  # a script with an edited rate finds no notes
        self._reduced = [math.inf] * len(optimizer.param_groups)  # the rates after the scheduler's last reduction
        self._is_late, self._has_stepped = engine.participant.came_late, False
        self._has_answer = False

    @property
    def awaits_answer(self) -> bool:
        """Whether the run's state may still arrive. The replay of a stream ends before the learner reads any message."""
        return self._is_late and not self._has_answer

    def _rates(self) -> list[float]:
        return [float(x["lr"]) if isinstance(x.get("lr"), Real | Tensor) else 0.0 for x in self._optimizer.param_groups]

    def ask(self) -> None:
        if self._is_late:
            self._engine.share(self._name, ())

    def after_step(self, scheduler: Any, before: list[float]) -> None:
        """Call this after a step of a scheduler. `before`: its optimizer's rates before that step."""
        if unwrap(scheduler.optimizer) is not self._optimizer:
            return
        if has_reduced := self._rates() != before:
            self._reduced = self._rates()
        self._is_late = False  # a later answer would undo this step
        state = scheduler.best, scheduler.num_bad_epochs, scheduler.cooldown_counter, *self._reduced
        self._publish(tuple(map(float, state)), lasting=has_reduced)

    def forget_if_raised(self) -> None:
        """Forget the last reduction if the script has raised a rate since, as in a warm-up or in a second stage."""
        if min(self._reduced, default=math.inf) < math.inf and any(map(operator.gt, self._rates(), self._reduced)):
            self._reduced = [math.inf] * len(self._reduced)
            self._publish(NO_STATE, lasting=True)

    def _publish(self, state: tuple[float, ...], *, lasting: bool) -> None:
        """`lasting`: also leave a note for `plesio resume`, whose new coordinator has no state."""
        if self._engine.participant.first.held:
            self._engine.share(self._name, state)
            if lasting:
                notes.add("plateau", self._key, (time.time(), state))

    def load(self, resumed: bool) -> Any:
        """In a late learner, load the first learner's ReduceLROnPlateau state. Return the updated scheduler, or None.

        `resumed`: whether the script has loaded a checkpoint of this run. If it has not, and no state has arrived, the
        first call uses the newest state in the run's notes.
        """
        if not self._is_late:
            return None
        self._has_answer |= self._name in self._engine.participant.answers.newest
        state = self._engine.participant.answers.newest.pop(self._name, ())
        if not self._has_stepped:
            self._has_stepped = True
            self.ask()  # the first answer is as old as the replay
            state = state or (() if resumed else max(notes.find("plateau", self._key), default=(0, ()))[1])
        elif state:
            self._is_late = False
        groups = self._optimizer.param_groups
        for found in gc.get_objects() if len(state) == 3 + len(groups) else ():
            if issubclass(type(found), ReduceLROnPlateau) and unwrap(getattr(found, "optimizer", None)) is self._optimizer:
                found.best, found.num_bad_epochs, found.cooldown_counter, *self._reduced = state
                for group, rate in zip(groups, self._reduced, strict=True):
                    if 0 < rate < group["lr"]:
                        group["lr"] = group["lr"].fill_(rate) if hasattr(group["lr"], "fill_") else rate
                        print(f"plesio: ReduceLROnPlateau has lowered the run's rate to {rate:.3g}", file=sys.stderr)
                found._last_lr = self._rates()
                return found
        return None


class RatedScript(Protocol):
    """What these classes need to know about a script; see PreparedScript."""

    engine: LearnerEngine
    optimizers: list[Optimizer]
    replaying: bool
    equal_parts: bool
    between_passes: bool

    @property
    def resumed(self) -> bool: ...


def _fits(state: tuple[float, ...], scheduler: Any) -> bool:
    """Return whether a state from `Plateaus._exchange` is plausible. A guest may have written it."""
    groups, defaults = scheduler.optimizer.param_groups, getattr(scheduler.optimizer, "defaults", {})
    own = (float(group.get(key) or 0) for group in (*groups, defaults) for key in ("lr", "initial_lr"))
    limits = [sys.float_info.max] * 3 + [GROWTH * max(own)] * len(groups) + [GROWTH] * len(groups)
    return len(state) == len(limits) + 1 and all(0 <= x <= limit for x, limit in zip(state[1:], limits, strict=True))


class Plateaus:
    """Replaces `ReduceLROnPlateau.step` in a learner's process, because schedulers have no hooks.

    A late learner's scheduler would take the replay for a plateau. So the other learners tell the coordinator their
    scheduler's state after each epoch, and the late learner loads this state instead of stepping.
    """

    def __init__(self, script: RatedScript) -> None:
        self._script = script
        self._numbers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # in the order of first use
        self.count, self._check = 0, PlateauCheck(script.engine)
        self._behind: Counter[int] = Counter()  # scheduler -> how many steps of replayed epochs it lacks
        self._factors: dict[int, list[float]] = {}  # scheduler -> for each group, the product of all reductions so far
        self._warned = False
        self._own_step = ReduceLROnPlateau.step
        self._newest: list[NewestPlateau] = []

    def install(self, run: str) -> None:
        """`run`: identifies the run."""
        engine = self._script.engine
        if not engine.replica.layout.places:  # the ranks of a learner could disagree
            self._newest = [NewestPlateau(engine, x, index, run) for index, x in enumerate(self._script.optimizers)]
        for newest in self._newest:
            newest.ask()
        ReduceLROnPlateau.step = lambda *args, **kwargs: self._step(*args, **kwargs)  # type: ignore[method-assign]

    def before_step(self, *, counts: bool) -> None:
        """If the step counts, load the states that have arrived, and warn once if the run's learning rate is unknown."""
        if not counts:
            return
        for newest in self._newest:
            newest.forget_if_raised()
            if (loaded := newest.load(self._script.resumed)) is not None:
                del self._behind[self._numbers.get(loaded, -1)]
        lacks = max(self._behind.values(), default=0) > 1  # the others may not have taken the newest step yet
        if lacks and not (self._warned or self._script.resumed or any(x.awaits_answer for x in self._newest)):
            self._warned = True
            logs.warn(UNKNOWN)

    def _step(self, scheduler: Any, *args: Any, **kwargs: Any) -> None:
        script = self._script
        if not any(parameters_of(scheduler.optimizer) & parameters_of(optimizer) for optimizer in script.optimizers):
            return self._own_step(scheduler, *args, **kwargs)
        if scheduler not in self._numbers:
            self._numbers[scheduler], self.count = self.count, self.count + 1
        number, before = self._numbers[scheduler], [float(group["lr"]) for group in scheduler.optimizer.param_groups]
        if script.replaying:
            scheduler.last_epoch += 1
            self._behind[number] += 1
        else:
            self._own_step(scheduler, *args, **kwargs)
        now = (float(group["lr"]) for group in scheduler.optimizer.param_groups)
        factors = chain(self._factors.get(number, ()), repeat(1.0))
        self._factors[number] = [f * (x / y if y else 1.0) for f, x, y in zip(factors, now, before, strict=False)]
        if script.between_passes:  # within an epoch, learners do not take equally many steps
            if number not in self._behind:
                reduced = before != [float(group["lr"]) for group in scheduler.optimizer.param_groups]
                self._check.after_step(number, scheduler.last_epoch, reduced=reduced)
            self._exchange(scheduler, number)
        for newest in () if script.replaying or script.between_passes else self._newest:
            newest.after_step(scheduler, before)

    def _exchange(self, scheduler: Any, number: int) -> None:
        engine, groups = self._script.engine, scheduler.optimizer.param_groups
        name = f"plateau {number} {scheduler.last_epoch}"
        if number not in self._behind:
            state = scheduler.best, scheduler.num_bad_epochs, scheduler.cooldown_counter
            by_batch: float = is_stepped_by_batch(scheduler.optimizer)
            engine.share(name, tuple(map(float, (*state, by_batch, *(x["lr"] for x in groups), *self._factors[number]))))
        elif (found := engine.ask_part(name, 1)) is not None and found.part is None and _fits(found.sums, scheduler):
            scheduler.best, bad, cooldown, by_batch, *both = found.sums
            rates, factors = both[: len(groups)], both[len(groups) :]
            scheduler.num_bad_epochs, scheduler.cooldown_counter = int(bad), int(cooldown)
            # A second schedule that is stepped in each batch is already beyond that epoch. Then apply only the reductions.
            for group, rate, factor, own in zip(groups, rates, factors, self._factors[number], strict=True):
                set_rate(group, float(group["lr"]) * factor / own if by_batch and own and not self._script.resumed else rate)
            scheduler._last_lr, self._factors[number] = [float(group["lr"]) for group in groups], factors
            del self._behind[number]
