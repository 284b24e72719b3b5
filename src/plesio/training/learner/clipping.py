"""Clips the mean gradient of all learners, as DDP does, where a script calls `clip_grad_norm_` or `clip_grad_value_`.

The script's call still clips its own gradients. But the learner keeps a copy from before the call, and pushes that copy.
The push names the calls, and all learners repeat them on the mean. See docs/decisions/0016-ordinary-scripts.md.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from plesio.processes import logs
from plesio.training.learner.clip_calls import clip_calls
from plesio.training.tensors import graphs
from plesio.training.tensors.optimizers import LARGEST_LIMIT, Clip, are_valid

WATCHED_STEPS = 20  # in this many first steps, a learner looks for other changes of its gradients
SAME_FACTOR = 0.02  # scale factors count as equal if their binary logarithms differ by less; bf16 rounds coarsely
LARGEST_NORM = 1e15  # the synchronizer refuses larger values, so a larger gradient is pushed as the script has clipped it
OWN_GRADIENT = (
    "the script changes its gradients between backward() and optimizer.step() in a way that plesio cannot repeat on the "
    "mean of all learners' gradients. So each learner changes its own gradient, while DDP would change the mean. "
    "If the script only multiplies the gradients by a fixed mask, the result is the same. "
    "To clip the mean, call torch's clip_grad_norm_ or clip_grad_value_ as the last change before the step"
)
IN_GROUP = "with --ranks, each learner clips its own gradient, while DDP would clip the mean of all learners' gradients"
IN_GRAPH = (
    "the script clips its gradients in a CUDA graph. So each learner clips its own gradient, while DDP would clip the mean. "
    "To clip the mean, call clip_grad_norm_ or clip_grad_value_ after each replay"
)
Mark = tuple[float, float] | None  # the norm and the sum of a gradient; None: there is no dense gradient to read


@dataclass
class Clipped:
    """The indices of parameters whose gradients were clipped together. `stepped`: those that have been updated since."""

    clips: list[Clip] = field(default_factory=list)
    before: dict[int, Tensor | None] = field(default_factory=dict)  # the gradients before the first call, on the CPU
    after: dict[int, Mark] = field(default_factory=dict)
    stepped: set[int] = field(default_factory=set)


class Clipping:
    """What the script has done to its gradients since its backward pass. Owned by the learner's main thread.

    `active`: returns whether the script's next step will be taken on the mean gradient.
    """

    def __init__(self, parameters: list[Tensor], active: Callable[[], bool], in_group: bool) -> None:
        self._parameters, self.active, self._in_group = parameters, active, in_group
        self._index = {id(p): index for index, p in enumerate(parameters)}
        self._clipped: dict[int, Clipped] = {}
        self._warns = False
        self._hooks: list[RemovableHandle] = []
        self._computed: dict[int, Mark] = {}  # each gradient as the last backward pass has left it
        self._factors: dict[int, float] = {}  # the binary logarithm of the factor by which the script scales each gradient
        self._steps = 0
        clip_calls().listeners.add(self)

    def warn_of_differences(self) -> None:
        """From now on, warn once if the script changes its gradients in a way that is not repeated on the mean."""
        self._warns = True
        for index, parameter in enumerate(self._parameters):
            if parameter.requires_grad and not self._in_group:
                before, after = (functools.partial(hook, index) for hook in (self._before_backward, self._after_backward))
                self._hooks.append(parameter.register_hook(before))  # type: ignore[no-untyped-call]
                self._hooks.append(parameter.register_post_accumulate_grad_hook(after))  # type: ignore[no-untyped-call]

    def before_call(self, parameters: list[Tensor], limit: float, norm_type: float | None) -> Clipped | None:
        """Record a call of the script. Returns None if the call cannot be repeated on the mean."""
        indices = sorted({self._index[id(p)] for p in parameters if id(p) in self._index})
        if not indices or limit > LARGEST_LIMIT:  # scripts give an infinite limit to measure the norm
            return None
        if self._in_group:
            self._warn(IN_GROUP)
            return None
        if graphs.is_capturing():
            self._warn(IN_GRAPH)
            return None
        if any(id(p) not in self._index or p.grad.is_sparse for p in parameters if p.grad is not None):
            return None
        new = Clipped()
        for old in self._groups_of(indices):
            if self._is_current(old, indices):
                new.clips += old.clips
                new.before |= old.before
                new.after |= old.after
                new.stepped |= old.stepped
            self._forget(old)
        first = [index for index in indices if index not in new.before]
        self._check_scaled(first)
        for index in first:
            gradient = self._parameters[index].grad
            new.before[index] = None if gradient is None else gradient.detach().to("cpu", copy=True)
        new.clips.append(Clip(tuple(indices), limit, norm_type))
        return new

    def after_call(self, new: Clipped) -> None:
        new.after |= {index: self._mark(index) for index in new.clips[-1].parameters}
        self._clipped |= dict.fromkeys(new.before, new)

    def take(self, own: set[int], scaled: bool) -> tuple[dict[int, Tensor | None], tuple[Clip, ...]]:
        """Return unclipped gradients to push, and the calls to repeat, for a step of the parameters with the indices `own`.

        The gradients include those of other optimizers that count for the same norm. If the result is empty, the learner
        pushes the gradients as the script has left them. `scaled`: whether the step itself undoes a GradScaler's factor.
        """
        found = [x for x in self._groups_of(own) if not x.stepped & own]
        clips = tuple(clip for x in found for clip in x.clips)
        before = {index: gradient for x in found for index, gradient in x.before.items()}
        self._check_scaled(own - before.keys())
        norms = (torch.linalg.vector_norm(x, dtype=_wide(x)) for x in before.values() if x is not None)
        finite = all(norm < LARGEST_NORM for norm in norms)
        repeats = not scaled and are_valid(clips) and all(self._is_current(x, own) for x in found)
        if found and finite and not repeats:
            self._warn(OWN_GRADIENT)
        for x in found:
            x.stepped |= own
            if all(index in x.stepped for index, gradient in x.before.items() if gradient is not None):
                self._forget(x)
        self._steps += 1
        if self._steps == WATCHED_STEPS:
            self._stop_watching()
        return (before, clips) if finite and repeats else ({}, ())

    def _groups_of(self, indices: Iterable[int]) -> list[Clipped]:
        return list({id(x): x for index in sorted(indices) if (x := self._clipped.get(index))}.values())

    def _forget(self, old: Clipped) -> None:
        for index in old.before:
            del self._clipped[index]

    def _is_current(self, found: Clipped, indices: Iterable[int]) -> bool:
        """Return whether these gradients are as the clipping has left them, and still wait for their step."""
        return all(i not in found.stepped and found.after[i] == self._mark(i) for i in indices if i in found.after)

    def _mark(self, index: int) -> Mark:
        """Return numbers that change when the gradient changes. Torch does not count writes through `grad.data`."""
        gradient = self._parameters[index].grad
        if gradient is None or gradient.is_sparse or graphs.is_capturing():
            return None
        values, dtype = gradient.detach(), _wide(gradient)
        norm, total = torch.stack([torch.linalg.vector_norm(values, dtype=dtype), values.sum(dtype=dtype)]).real.tolist()
        return norm, total

    @torch._disable_dynamo  # type: ignore[attr-defined]
    def _before_backward(self, index: int, _: Tensor) -> None:
        """Warn if the script adds to a gradient that it has clipped."""
        found = self._clipped.get(index)
        if found is not None and found.after[index] not in (None, (0, 0)) and self._is_current(found, [index]):
            self._warn(OWN_GRADIENT)

    @torch._disable_dynamo  # type: ignore[attr-defined]
    def _after_backward(self, index: int, _: Tensor) -> None:
        self._computed[index] = self._mark(index)

    def _check_scaled(self, indices: Iterable[int]) -> None:
        """Warn unless the script has multiplied each gradient by its usual factor, which has the same effect on the mean.

        The factor may change by a power of two, as that of a GradScaler does.
        """
        for index in indices:
            computed = self._computed.pop(index, None)
            now = computed and self._mark(index)
            if computed and now and 0 < computed[0] < math.inf and 0 < now[0] < math.inf:
                factor = math.log2(now[0] / computed[0])
                if abs(math.remainder(factor - self._factors.setdefault(index, factor), 1)) > SAME_FACTOR:
                    self._warn(OWN_GRADIENT)

    def _warn(self, text: str) -> None:
        if self._warns:
            self._warns = False
            logs.warn(text)

    def _stop_watching(self) -> None:
        self._computed.clear()
        while self._hooks:
            self._hooks.pop().remove()


def clip_mean(clips: Iterable[Clip], mean: Mapping[int, Tensor]) -> None:
    """Clip the mean gradients in place, with torch's formulas. `mean`: the index of a parameter -> its gradient."""
    for clip in clips:
        found = [mean[index] for index in clip.parameters if index in mean and not mean[index].is_sparse]
        if clip.norm_type is None:
            for gradient in found:
                limit = min(clip.limit, torch.finfo(gradient.dtype).max)
                gradient.clamp_(-limit, limit)
        elif found := [gradient for gradient in found if gradient.numel()]:
            # In float64, machines that add up in different orders still get the same factor for a model in float32.
            norms = [torch.linalg.vector_norm(x, clip.norm_type, dtype=_wide(x, torch.float64)) for x in found]
            factor = clip.limit / (float(torch.linalg.vector_norm(torch.stack(norms), clip.norm_type)) + 1e-6)
            if factor < 1:
                torch._foreach_mul_(found, factor)


def _wide(tensor: Tensor, least: torch.dtype = torch.float32) -> torch.dtype:
    return torch.promote_types(tensor.dtype, least)
