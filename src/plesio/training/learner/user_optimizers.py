"""Connects the user's optimizers to a run, through the hooks that torch offers for their method `step`."""

from __future__ import annotations

import itertools
import sys
import weakref
from collections.abc import Callable, Mapping, Set
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from plesio.errors import UserError
from plesio.training.learner import optimizer_objects, step_calls
from plesio.training.learner.clipping import Clipping, clip_mean
from plesio.training.learner.loaded_settings import LoadedSettings, exported, in_own_form
from plesio.training.learner.optimizer_objects import class_names, hookable, same_random_numbers, stand_in, with_inner
from plesio.training.learner.postponed import PostponedSteps
from plesio.training.tensors.flat import Layout
from plesio.training.tensors.optimizers import (
    NEEDS_STATE,
    SETTINGS,
    MeanStep,
    export_state,
    from_tensor,
    later_states,
    load_state,
    read_step,
    settings_of,
    to_tensor,
)
from plesio.training.tensors.served import rule_of, unserved
from plesio.training.tensors.shards import like_gradient, local, local_gradient
from plesio.training.tensors.updates import Values, gradient_values

SCALING = ("grad_scale", "found_inf")  # attributes that torch's GradScaler sets on an optimizer during its step
MOST_GRADIENTS = 2  # an optimizer that calls its closure more often in one step searches for a minimum, as LBFGS does


class UserOptimizers:
    """The user's optimizers. Owned by the learner's main thread.

    `steppers`: the script's optimizers, and optimizers inside them, as in Lookahead or SAM. If the script steps an inner
    one, this counts as a step of the outer one. `frozen`: id of a frozen parameter -> its name. `inert`: see ModelTensors.
    `paused`: while true, `optimizer.step()` only records the gradients. Later, `apply` steps on the mean gradient.
    `skipping`: while true, `optimizer.step()` does nothing. `before_step`, `after_step`: called before and after each step.
    """

    def __init__(
        self, optimizers: list[Optimizer], layout: Layout, parameters: list[Tensor], frozen: Mapping[int, str],
        inert: Set[int] = frozenset(),
    ) -> None:  # fmt: skip
        self.optimizers = optimizers
        self.layout = layout
        self.parameters = parameters
        self.frozen, self._inert = frozen, inert
        self.paused = False
        self.skipping = False
        self.served = False  # whether the synchronizer takes the steps
        self.rates_of_step: list[tuple[dict[str, Any], float]] = []  # parameter groups, with rates that hold only in steps
        self._replaced: list[tuple[dict[str, Any], float]] = []
        self.before_step: Callable[[], None] = lambda: None
        self.flush: Callable[[], None] = lambda: None  # pushes `recorded`, because one of its parameters steps again
        self.after_step: Callable[[Optimizer, Any], None] | None = None
        self.stepped = False  # whether any optimizer has stepped in the last `apply`
        self.applied: list[Optimizer] = []  # which of the script's optimizers have stepped there
        self.edited = False  # see MeanStep
        self.searching = ""  # the class of an optimizer that has exceeded MOST_GRADIENTS in a local step
        self.recorded: Values | None = None  # the gradients of the last step, with zeros for unused parameters
        self._step = MeanStep(())
        self._applying = self._creates_state = False
        self._running: Callable[[], Any] = lambda: None  # returns the StepArguments of the step under way, or None
        self._loss: Any = None  # the result of the closure in the last step, if it had one
        self._before_changes = 0.0
        self._recorded_steps = 0
        self._trained = {id(p) for p in parameters}
        self._checked = 0  # how many parameters the optimizers had at the last `_check_parameters`
        self._warned = False
        self._outer: dict[int, Optimizer] = {}  # id of a stepper -> the script's optimizer that contains it or is it
        self.steppers: list[Optimizer] = []
        self._state: Mapping[str, Tensor] = {}  # from the last `load`: the states of optimizers that are not made yet
        self._early = PostponedSteps()  # postponed `apply` calls: their optimizer is not made yet
        for optimizer in optimizers:
            self._add(optimizer)
        self.first_classes = class_names(self.steppers)  # without later optimizers, which other learners may still lack
        self._needs_state = any(optimizer.state for optimizer in self.steppers)
        self._initial, self.loaded = self._settings(), LoadedSettings()
        self.clipping = Clipping(parameters, self._steps_on_mean, in_group=bool(layout.places))

    def _steps_on_mean(self) -> bool:
        """Return whether the script is between two steps, and all learners will take the next one on the mean gradient."""
        return self.paused and not (self.served or self.skipping or self._applying) and self._running() is None

    def _add(self, optimizer: Optimizer) -> None:
        for found in hookable(optimizer):
            if id(found) not in self._outer:
                self._check_parameters(found)
                found.register_step_pre_hook(self._before)
                found.register_step_post_hook(self._after)
                step_calls.put_innermost(found, self._after, is_post_hook=True)
                self.steppers.append(found)
            self._outer[id(found)] = optimizer

    def adopt(self, optimizer: Optimizer) -> bool:
        """Synchronize an optimizer made after run.prepare(...). Return False unless it is new and trains only our models."""
        parameters, known = {id(p) for group in optimizer.param_groups for p in group["params"]}, len(self.steppers)
        parameters -= self._inert
        if not parameters or not parameters <= self._trained or id(optimizer) in self._outer:
            return False
        self.optimizers.append(optimizer)
        self._add(optimizer)
        load_state(self._state, self.steppers, self.parameters, first=known)
        early, self._early = self._early, PostponedSteps()
        for mean, step in early.steps:
            self.apply(mean, step)
        return True

    def watch_others(self) -> RemovableHandle:
        """Check each optimizer that run.prepare(...) did not get, when it steps. Returns the hook that does this.

        If learners synchronize all parameters of such an optimizer, they synchronize its steps, too. If the optimizer has no
        parameter of the run's models, print a warning. In all other cases, raise UserError.
        """
        return register_optimizer_step_pre_hook(self._other_steps)

    @torch._disable_dynamo  # type: ignore[attr-defined]
    def _other_steps(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        step_calls.put_innermost(optimizer, self._before, is_post_hook=False)
        prepared = all(id(found) in self._outer for found in with_inner(optimizer))
        if prepared or self._applying or self._running() is not None or self.adopt(optimizer):
            return
        name = type(optimizer).__name__
        parameters = {id(p) for group in optimizer.param_groups for p in group["params"]}
        if parameters & (self._trained | self.frozen.keys()):
            self._check_parameters(optimizer)  # its advice also fits an optimizer that is made for a later stage
            raise UserError(
                f"{name} steps on the model's parameters, but run.prepare(...) did not get it, so learners would not "
                "synchronize this step; give all optimizers of the model to run.prepare(...)"
            )
        if not self._warned:
            self._warned = True
            print(
                f"plesio: {name} trains a model that run.prepare(...) did not get, so each learner trains its own copy",
                file=sys.stderr,
            )

    def _check_parameters(self, optimizer: Optimizer) -> None:
        """Raise UserError if the optimizer has a parameter that learners do not synchronize."""
        for parameter in (p for group in optimizer.param_groups for p in group["params"]):
            if id(parameter) in self._trained or id(parameter) in self._inert:
                continue
            frozen, name = self.frozen.get(id(parameter)), type(optimizer).__name__
            if frozen is not None:
                raise UserError(
                    f"{name} trains {frozen!r}, which was frozen and had no optimizer when the learner joined, so learners "
                    "do not synchronize it; give all parameters, including frozen ones, to the first optimizer, before "
                    "run.prepare(...). An optimizer does not change frozen parameters. Then start a new run; do not resume"
                )
            raise UserError(
                f"{name} trains a parameter of shape {tuple(parameter.shape)} that belongs to no model of this run; give "
                "its module to run.prepare(...), too. If it is a flat copy of the parameters, optimize `model.parameters()`"
                ". If it is a model's buffer, leave this optimizer out of run.prepare(...): plesio averages buffers"
            )

    @torch._disable_dynamo  # type: ignore[attr-defined]  # the script may have compiled its step
    def _before(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Runs before each step. If the model must not change, an optimizer without parameters steps instead."""
        if self._applying or self._running() is not None:  # a step inside a step, such as that of an inner optimizer
            return None
        self._creates_state = not optimizer.state and step_calls.only_creates_state()
        if self._creates_state:
            return None
        size = sum(len(group["params"]) for o in self.steppers for group in o.param_groups)
        if size != self._checked:
            self._check_parameters(optimizer)
            step_calls.match_formats(self.steppers)
            self._checked = size
        if not self.skipping:
            self.loaded.hide_rates(False)
        self.before_step()
        self._replaced = [(group, group["lr"]) for group, _ in self.rates_of_step]
        _set_rates(self.rates_of_step)
        if self.collects and self.recorded is not None and not self.skipping:
            pending = {id(p) for p in self.parameters} - {id(self.parameters[index]) for index in self._step.unused}
            if any(id(p) in pending for group in optimizer.param_groups for p in group["params"]):
                self.flush()
        self._loss = None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is not None:
            closure = self._watch(optimizer, closure)
            args, kwargs = (args[0], closure, *args[2:]), {k: v for k, v in kwargs.items() if k != "closure"}
        kwargs = step_calls.StepArguments(kwargs)
        self._running = weakref.ref(kwargs)
        if not (self.paused or self.skipping):
            return args, kwargs
        if self.paused and not self.skipping and not step_calls.has_overflow(optimizer):
            self._record(optimizer)
            self._recorded_steps += 1
        self._before_changes = self._changes()
        return (stand_in(optimizer), *args[1:]), kwargs

    def _watch(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap `closure` to store its loss. If steps are `paused`, call `closure` now: the run needs the gradients."""
        if not self.paused:
            calls = itertools.count(1)

            def remember() -> Any:
                may_edit = self.skipping and self._changes() == self._before_changes  # only the closure may edit weights
                self._loss = closure()
                self._before_changes = self._changes() if may_edit else self._before_changes
                self.searching = type(optimizer).__name__ if next(calls) > MOST_GRADIENTS else self.searching
                return self._loss

            return remember
        with torch.enable_grad():
            self._loss = closure()
        return lambda: self._loss

    @property
    def applying(self) -> bool:
        """Whether the step under way is one of `apply`, not one of the script."""
        return self._applying

    @property
    def collects(self) -> bool:
        """Whether the gradients of several optimizers' steps go into one push."""
        return self.served and len(self.steppers) > 1

    def _record(self, optimizer: Optimizer) -> None:
        """Store the gradients and the settings of this optimizer's step."""
        own = {id(p) for group in optimizer.param_groups for p in group["params"]}
        gradients = [local_gradient(p) if id(p) in own else None for p in self.parameters]
        scale = getattr(optimizer, SCALING[0], None)
        indices = {index for index, p in enumerate(self.parameters) if id(p) in own}
        unclipped, clips = self.clipping.take(indices, scaled=scale is not None)
        gradients = [unclipped.get(index, gradient) for index, gradient in enumerate(gradients)]
        values = gradient_values(self.layout, self.parameters, gradients, None if scale is None else float(scale))
        unused = tuple(i for i, gradient in enumerate(gradients) if gradient is None)
        if self.collects and self.recorded is not None:
            for part, earlier in values.beside(self.recorded.flat):
                part.add_(earlier)
            values = values._replace(rows={**self.recorded.rows, **values.rows})
            unused = tuple(sorted(set(unused) & set(self._step.unused)))
        self.recorded = values
        settings = tuple(settings_of(group) | step_calls.as_settings(self._running()) for group in optimizer.param_groups)
        groups = [settings if o is optimizer else None for o in self.steppers]
        loss = self._loss.detach() if isinstance(self._loss, Tensor) else self._loss
        seed = optimizer_objects.seed_for(optimizer, self._recorded_steps)
        self._step = MeanStep(tuple(groups), unused, None if loss is None else float(loss), clips, seed=seed)

    @torch._disable_dynamo  # type: ignore[attr-defined]
    def _after(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Torch calls this after each step. If the step had to leave the model unchanged, check that it did."""
        if self._creates_state:
            self._creates_state = False
            step_calls.reset_state(optimizer)
        if self._applying or kwargs is not self._running():
            return
        self._running = lambda: None
        _set_rates(self._replaced)
        if (self.paused or self.skipping) and self._changes() != self._before_changes:
            raise UserError(self._refusal(optimizer, "changes parameters that are not in its `param_groups`"))
        if self.after_step is not None and not step_calls.has_overflow(optimizer):
            self.after_step(self._outer[id(optimizer)], self._loss)

    def record_nothing(self) -> None:
        """Record gradients of zero, for a push in a round in which this learner steps no optimizer."""
        self.recorded = Values(self.layout.new_flat().zero_(), self.layout.ranges(dense=True))
        self._step = MeanStep((None,) * len(self.steppers), tuple(range(len(self.parameters))))

    def _changes(self) -> float:
        """Return a number that shows whether parameters have changed.

        Torch does not count writes through `parameter.data`. They show only in the first steps, when the number also
        includes the parameters' norms.
        """
        values = self.parameters if self._recorded_steps <= 2 * len(self.steppers) else ()
        norms = (local(p).detach().double().norm().nan_to_num(0.0, 0.0) for p in values)  # NaN would differ from itself
        return sum(p._version for p in self.parameters) + sum(map(float, norms))

    def _refusal(self, optimizer: Optimizer, reason: str) -> str:
        return (
            f"{type(optimizer).__name__} {reason}, so learners cannot average their gradients before it steps; "
            "use `--strategy localsgd`, which needs no gradients, or another optimizer"
        )

    def take_gradient(self) -> tuple[Values, bytes]:
        """Return the recorded gradients, and the encoded MeanStep of the last step."""
        gradient, self.recorded = self.recorded, None
        if gradient is None:
            raise UserError("learner.step(...) was called before optimizer.step(); call optimizer.step() first")
        return gradient, msgspec.msgpack.encode(msgspec.structs.replace(self._step, edited=self.edited))

    def apply(self, mean: list[Tensor | None], step: bytes) -> None:
        """Take a step on the mean gradient.

        `mean`: for each parameter, a tensor of its shape. `step`: an encoded MeanStep.
        """
        settings = read_step(step)
        self.stepped = any(wanted is not None for wanted in settings.groups)
        self.applied = [self._outer[id(x)] for x, groups in zip(self.steppers, settings.groups, strict=False) if groups]
        step_calls.match_formats([] if self._checked else self.steppers)
        if self._early.steps or any(group is not None for group in settings.groups[len(self.steppers) :]):
            self._early.add(mean, step, self._recorded_steps)
            return
        gradients = {id(p): g for p, g in zip(self.parameters, mean, strict=True)}
        for index in settings.unused:
            if 0 <= index < len(self.parameters):
                del gradients[id(self.parameters[index])]
        clip_mean(settings.clips, {index: gradient for index, gradient in enumerate(mean) if gradient is not None})
        for optimizer, wanted in zip(self.steppers, settings.groups, strict=False):
            if wanted is None:
                continue
            if len(wanted) != len(optimizer.param_groups):
                raise UserError(
                    f"{type(optimizer).__name__} has {len(optimizer.param_groups)} parameter groups here, but "
                    f"{len(wanted)} on another learner; give all learners the same groups, before run.prepare(...)"
                )
            with same_random_numbers(optimizer, gradients, settings.seed):
                self._apply(optimizer, wanted, gradients, settings.loss)

    def _apply(self, optimizer: Optimizer, wanted: Any, gradients: dict[int, Any], loss: float | None) -> None:
        """Step once on `gradients`, with the settings `wanted`. Then restore the script's own gradients and settings."""
        changed: list[tuple[dict[str, Any], str, Any, Any]] = []
        own_gradients = [(p, p.grad) for group in optimizer.param_groups for p in group["params"]]
        for group, settings in zip(optimizer.param_groups, wanted, strict=True):
            for parameter in group["params"]:
                gradient = gradients.get(id(parameter))
                parameter.grad = None if gradient is None else like_gradient(parameter, gradient)
            own = settings_of(group)
            for key, value in settings.items():
                if key in own and own[key] != value:
                    changed.append((group, key, group[key], value := in_own_form(group, key, value)))
                    group[key] = value
        scaling = {key: getattr(optimizer, key) for key in SCALING if hasattr(optimizer, key)}
        for key in scaling:
            setattr(optimizer, key, None)
        self._applying = True
        try:
            with step_calls.without_hooks(optimizer):
                closure = [] if loss is None else [self._closure_for(optimizer, loss)]
                type(optimizer).step(optimizer, *closure, **step_calls.arguments_for(optimizer, wanted))
        finally:
            self._applying = False
            for parameter, gradient in own_gradients:
                parameter.grad = gradient
            for group, key, before, value in changed:
                if group[key] is value:  # otherwise the optimizer has changed it in its step
                    group[key] = before
            for key, value in scaling.items():
                setattr(optimizer, key, value)

    def _closure_for(self, optimizer: Optimizer, loss: float) -> Callable[[], Any]:
        """Return a closure that returns `loss`. It raises UserError if it is called twice, or after a parameter changed."""
        gradients = [p.grad for p in self.parameters]
        versions, calls = self._changes(), 0

        def repeat() -> Any:
            nonlocal calls
            calls += 1
            if calls > 1:
                raise UserError(self._refusal(optimizer, "calls its closure several times in one step"))
            kept = all(p.grad is g for p, g in zip(self.parameters, gradients, strict=True))
            if not kept or self._changes() != versions:
                raise UserError(self._refusal(optimizer, "calls its closure after it has changed the parameters"))
            return torch.tensor(loss, dtype=torch.float64, device="cpu")

        return repeat

    def export(self) -> dict[str, Tensor]:
        """Return the optimizers' states and settings as named tensors, for a learner that joins later. Makes no copy."""
        settings = to_tensor([self._initial, self._settings()])
        mark = {NEEDS_STATE: torch.ones(1, device="cpu")} if self._needs_state else {}
        return {**export_state(self.steppers, self.parameters), SETTINGS: settings, **mark}

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Load the states and settings that `export` of another learner has returned."""
        load_state(tensors, self.steppers, self.parameters)
        self._state, self._early = later_states(tensors, len(self.steppers)), PostponedSteps()
        if SETTINGS in tensors:
            self.loaded.load(self.steppers, *from_tensor(tensors[SETTINGS]))

    def _settings(self) -> list[list[dict[str, Any]]]:
        return [[exported(group) for group in optimizer.param_groups] for optimizer in self.steppers]

    def rule(self) -> bytes:
        """Return the settings with which the synchronizer runs the optimizer. Raises UserError if it cannot run it."""
        if len(self.steppers) > len(self.optimizers):  # an optimizer inside another one
            raise UserError(unserved(next(x for x in self.optimizers if len(list(with_inner(x))) > 1)))
        return rule_of(self.steppers, self.parameters, self.layout.sparse, self._step.unused)


def _set_rates(rates: list[tuple[dict[str, Any], float]]) -> None:
    for group, rate in rates:
        group["lr"] = rate
