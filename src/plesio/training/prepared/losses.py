"""Finds the training loss in a model's output, for scripts that do not call `run.log(loss=...)`."""

from __future__ import annotations

import functools
import re
import sys
import time
import weakref
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import torch
from torch import Tensor

from plesio.training.core.same_data import COMPARED_STEPS
from plesio.training.learner.meter import COPY_S
from plesio.training.prepared.batches import FirstInputs, size_of, tokens_in
from plesio.training.tensors import graphs

# Autograd's nodes whose result is a multiple of a scalar, if that scalar is their only input with a gradient.
SCALING = re.compile(r"(Mul|Div|Neg|Mean|Sum|ToCopy|Clone)Backward\d")
HOOK_ID = -1
FIRST_LOSSES = 2 * COMPARED_STEPS


class GuessedLoss:
    """The scalars in a model's last output. Owned by the main thread.

    A scalar can be just one term of the loss, as in a VQ-VAE. So it counts only if each `backward` of the step has got a
    multiple of such a scalar.
    """

    def __init__(self) -> None:
        self.scalars: list[Tensor] = []
        self._originals: list[tuple[Any, Tensor]] = []  # their edges in autograd's graph and values, before `loss /= n`
        self._found: Tensor | None = None
        self._others = False  # whether `backward` has got another tensor since the last `take`
        self.closure_divisor = 1  # a trainer that accumulates gradients has divided its closure's loss by this number
        self._is_one_graph = torch.compiler.assume_constant_result(_is_one_graph)  # type: ignore[no-untyped-call]
        _listeners().add(self)

    def of_closure(self, loss: Any) -> Any:
        """Return the batch's loss, given the result of an optimizer's closure."""
        return loss if self.closure_divisor == 1 else loss * self.closure_divisor

    def offer(self, output: Any) -> None:
        """Remember the scalar tensors in `output` that require a gradient. If it has none, keep the earlier ones."""
        parts = output if isinstance(output, tuple) else (output,)
        if found := [x for x in parts if isinstance(x, Tensor) and x.dim() == 0 and x.requires_grad]:
            known = () if torch.compiler.is_compiling() and self._is_one_graph() else found  # `grad_fn` breaks a graph
            self.scalars, self._originals = found, [((x.grad_fn, x.output_nr), x.detach().clone()) for x in known]

    def on_backward(self, roots: Any) -> None:
        root = roots[0] if isinstance(roots, (list, tuple)) and len(roots) == 1 else roots
        usable = (x for x in self.scalars if self._originals or not x._version)  # with fullgraph, no copy is kept
        candidates = (*self._originals, *(((x.grad_fn, x.output_nr), x.detach()) for x in usable))
        found = next((x for edge, x in candidates if isinstance(root, Tensor) and _is_multiple(root, edge)), None)
        if found is None:
            self._others = True
        elif type(found) is Tensor:  # the factor is negative if the model returns a log-likelihood
            self._found = found.copysign(root.detach().to(found.device))
        else:
            self._found = found

    def take(self) -> Tensor | None:
        """Return the loss of the step that has just ended; None if it is unknown."""
        found = None if self._others else self._found
        self.scalars, self._originals, self._found, self._others = [], [], None, False
        return found


def _is_one_graph() -> bool:
    """Return whether torch.compile traces the caller with `fullgraph=True`. torch has no public function for this."""
    try:
        return bool(sys.modules["torch._dynamo.symbolic_convert"].InstructionTranslator.current_tx().one_graph)
    except (AttributeError, KeyError):
        return False


def _is_multiple(root: Tensor, scalar: Any) -> bool:
    edge: Any = root.grad_fn, root.output_nr
    while edge[0] is not None and root.numel() == 1:
        if edge == scalar:
            return True
        name, inputs = edge[0].name(), edge[0].next_functions
        used = [x for x in inputs if x[0] is not None]
        if not SCALING.fullmatch(name) or len(used) != 1 or (name.startswith("Div") and inputs[0][0] is None):
            break
        edge = used[0]
    return False


@functools.cache
def _listeners() -> weakref.WeakSet[GuessedLoss]:
    """Return the set of objects that are told of each backward pass.

    The first call wraps `torch.autograd.backward`, because no hook says from which tensor a pass begins.
    """
    listeners, real = weakref.WeakSet[GuessedLoss](), torch.autograd.backward

    @torch._disable_dynamo  # type: ignore[attr-defined]
    def report(tensors: Any) -> None:
        if torch._C._current_graph_task_id() == -1:  # else it is the inner pass of a checkpoint
            for listener in listeners:
                listener.on_backward(tensors)

    @functools.wraps(real)
    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        report(tensors)
        real(tensors, *args, **kwargs)

    torch.autograd.backward = backward
    return listeners


@functools.cache
def hide_hooks() -> None:
    """Remove the hooks of LossFinder while `torch.jit.script` or `make_graphed_callables` runs. Both fail on hooks."""
    if hasattr(torch.jit, "_recursive"):  # torch is removing TorchScript
        torch.jit._recursive.create_script_module = _without_hooks(torch.jit._recursive.create_script_module)
    torch.cuda.make_graphed_callables = _without_hooks(torch.cuda.make_graphed_callables)
    torch.cuda.graphs.make_graphed_callables = torch.cuda.make_graphed_callables


def _without_hooks(real: Callable[..., Any]) -> Any:
    @functools.wraps(real)
    def call(*args: Any, **kwargs: Any) -> Any:
        given = (x for first in (*args[:1], kwargs.get("callables")) for x in (first if type(first) is tuple else [first]))
        parts = (part for model in given if isinstance(model, torch.nn.Module) for part in model.modules())
        hooks = {part: part._forward_hooks.pop(HOOK_ID) for part in parts if HOOK_ID in part._forward_hooks}
        try:
            return real(*args, **kwargs)
        finally:
            for part, hook in hooks.items():
                part._forward_hooks[HOOK_ID] = hook

    return call


class CountingScript(Protocol):
    """What LossFinder needs to know about a script; see PreparedScript."""

    models: list[torch.nn.Module]
    loads: bool
    guess: GuessedLoss
    first_inputs: FirstInputs

    def count(self, samples: int) -> None: ...
    def keep_loss(self, loss: Any) -> None: ...


def call_after_backward(model: torch.nn.Module, listener: Callable[[], None]) -> None:
    """Call `listener` at least once for each backward pass through the model, and for each replay of one."""
    trained = [p for p in model.parameters() if p.requires_grad]  # the first and the last notice each backward pass
    for parameter in {id(p): p for p in (*trained[:1], *trained[-1:])}.values():
        parameter.register_post_accumulate_grad_hook(lambda _: listener())  # type: ignore[no-untyped-call]
    graphs.after_backward.append(listener)


class LossFinder:
    """A forward hook that counts the samples or tokens in the model's inputs, and finds the loss in its output.

    Copies of the model, and models loaded from files, have no such hook.
    """

    def __init__(self, script: CountingScript) -> None:
        self.script = script

    def watch(self, model: torch.nn.Module) -> None:
        """Hook into the model. In a pickled model, an id from `register_forward_hook` could collide with a later hook's."""
        model._forward_hooks[HOOK_ID], model._forward_hooks_with_kwargs[HOOK_ID] = self, True
        hide_hooks()

    def __call__(self, model: torch.nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        script, inputs = self.script, args or kwargs
        if model is script.models[0] and model.training and torch.is_grad_enabled() and not script.loads:
            script.count(tokens_in(inputs) or size_of(inputs))  # no prepared loader exists that counts the samples
            script.first_inputs.add((args, kwargs))
        loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
        if loss is None and model.training:
            script.guess.offer(output)
        if isinstance(loss, Tensor) and model.training:
            script.keep_loss(loss)

    def __reduce__(self) -> Any:
        return functools.partial, (sys.audit, "plesio.forward")  # in a pickled copy, the hook does nothing


class LossCopier:
    """Copies at most one loss a second from a GPU, because each copy waits for the GPU.

    But it copies all of the first losses, because the coordinator compares them between the learners.
    """

    def __init__(self) -> None:
        self._copied_s = 0.0

    def to_number(self, loss: Any, own_steps: int) -> float | None:
        """Return a step's loss as a number; None if there is none, or if it stays on the GPU."""
        if not isinstance(loss, Tensor):
            return None if loss is None else float(loss)
        if loss.device.type != "cpu":
            if own_steps > FIRST_LOSSES and time.monotonic() - self._copied_s < COPY_S:
                return None
            self._copied_s = time.monotonic()
        return float(loss.detach().mean())
