"""Cuts a language model of transformers into stages, for training and for serving.

A stage runs the model's own `forward`. Placeholders replace the layers of the other stages: the one before this stage
returns what the previous stage has sent, and the one after it ends the call.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from plesio.errors import UserError


class StageEnd(Exception):
    """Carries a stage's output out of the model's `forward`."""


class Placeholder(nn.Module):
    """Replaces a module of another stage, and keeps its plain attributes, because the model may read them."""

    def __init__(self, module: nn.Module, forward: Callable[..., Any]) -> None:
        super().__init__()
        plain = {name: x for name, x in vars(module).items() if isinstance(x, str | int) and not name.startswith("_")}
        vars(self).update(plain, forward=forward)
        vars(self).pop("gradient_checkpointing", None)


def layers_of(model: Any) -> nn.ModuleList:
    """Return the model's decoder layers. Raises UserError if it is no plain language model."""
    count = getattr(model.config, "num_hidden_layers", None)
    found = [x for x in model.modules() if isinstance(x, nn.ModuleList) and len(x) == count]
    if not found or model.config.is_encoder_decoder or model.get_output_embeddings() is None:
        raise UserError(f"plesio cuts only causal language models into stages, and {type(model).__name__} is none")
    return found[0]


def _outside(model: Any) -> tuple[dict[str, nn.Module], dict[str, nn.Module]]:
    """Return the modules with parameters outside of the layers: the embeddings, and all others."""
    inside = set(layers_of(model).modules())
    found = {name: x for name, x in model.named_modules() if x not in inside and list(x.parameters(recurse=False))}
    first: dict[str, nn.Module] = {name: x for name, x in found.items() if isinstance(x, nn.Embedding)}
    return first, {name: x for name, x in found.items() if name not in first}


def layer_sizes(model: Any) -> tuple[list[int], list[int]]:
    """Return how many parameters each layer has, and how many of them compute. The embeddings count for the first layer.

    The head counts for the last layer.
    """

    def count(*modules: nn.Module) -> int:
        return sum(x.numel() for module in modules for x in module.parameters())

    first, last = _outside(model)
    work = list(map(count, layers_of(model)))
    work[-1] += count(*last.values())
    return [work[0] + count(*first.values()), *work[1:]], work


def seconds_per_parameter(model: Any, tokens: Tensor) -> float:
    """Time the model's first layer on these tokens, (batch, length)."""
    layer, times_s = layers_of(model)[0], list[float]()

    def stop(*_: Any) -> None:
        times_s[-1] = time.perf_counter() - times_s[-1]
        raise StageEnd

    start = layer.register_forward_pre_hook(lambda *_: times_s.append(time.perf_counter()))
    with start, layer.register_forward_hook(stop), torch.no_grad(), torch.random.fork_rng([]):
        while len(times_s) < 5:
            try:
                model(tokens.to(model.device), use_cache=False)
            except StageEnd:
                continue
    return min(times_s) / sum(x.numel() for x in layer.parameters())


class DecoderStage:
    """Removes all from `model` that the layers from `start` to `stop - 1` do not need. Call `check` before `run`.

    `keeps_embedding`: whether the last stage keeps the input embedding, because its head shares these weights.
    """

    def __init__(self, model: Any, start: int, stop: int, keeps_embedding: bool = False) -> None:
        self.model, self._layers = model, layers_of(model)
        self.first, self.last, self.span = start == 0, stop == len(self._layers), slice(start, stop)
        self._received: Tensor | None = None
        self._in_tuple = False  # whether the model's layers return tuples
        embeddings, others = _outside(model)
        for name, module in embeddings.items():
            if not (self.first or (keeps_embedding and self.last and module is model.get_input_embeddings())):
                model.set_submodule(name, self._absent_embedding(module))
        for name, module in others.items() if not self.last else ():
            if list(module.children()):
                raise self._refusal(f"its {f'module {name}' if name else 'top module'} has both parameters and submodules")
            model.set_submodule(name, Placeholder(module, self._misplaced))
        for index, layer in enumerate(self._layers):
            if not start <= index < stop:
                self._layers[index] = Placeholder(layer, self._before if index < start else self._after)
        self._own = list(self._layers[start:stop])

    def run(self, call: Callable[[], Tensor], received: Tensor | None) -> Tensor:
        """Return this stage's output. `call`: runs the model, and returns logits. `received`: that of the previous stage."""
        self._received = received
        try:
            return call()
        except StageEnd as end:
            return end.args[0]  # type: ignore[no-any-return]
        finally:
            self._received = None

    def __call__(self, x: Tensor) -> Tensor:
        """`x`: in the first stage tokens, (batch, length); in the others (batch, length, width)."""
        tokens = x if self.first else x.new_zeros(x.shape[:2], dtype=torch.int64)
        return self.run(lambda: self.model(tokens, use_cache=False).logits, None if self.first else x)

    def example(self, tokens: Tensor) -> Tensor | None:
        """Return something that the previous stage could send for these tokens."""
        weight, shape = next(self._own[0].parameters()), (*tokens.shape, self.model.config.hidden_size)
        generator = torch.Generator().manual_seed(0)
        return None if self.first else torch.randn(shape, generator=generator, device="cpu").to(weight)

    @torch.no_grad()
    def check(self) -> None:
        """Raise UserError unless this stage needs nothing from the others but one tensor, which arrives unchanged."""
        tokens = torch.ones(2, 3, dtype=torch.int64, device=next(self._own[0].parameters()).device)
        received = self.example(tokens)

        def check_input(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            if not self.first and (args[0] if args else kwargs.get("hidden_states")) is not received:
                raise UserError("it changes the activations between two layers")

        def check_output(_: nn.Module, args: Any, output: Any) -> None:
            if isinstance(output, tuple) and any(x is not None for x in output[1:]) and not self._attends(output):
                raise UserError("its layers pass on more than one tensor")

        hooks = self._own[0].register_forward_pre_hook(check_input, with_kwargs=True)
        with hooks, self._own[-1].register_forward_hook(check_output), torch.random.fork_rng([]):
            for self._in_tuple in (False, True):  # noqa: B020
                try:
                    if self(tokens if received is None else received).isfinite().all():
                        return
                    reason = "its weights are not finite, or a stage uses values of another stage"
                except Exception as error:  # a model that does not fit can raise anything
                    reason = str(error) if isinstance(error, UserError) else repr(error)
        raise self._refusal(reason)

    @staticmethod
    def _attends(output: tuple[Any, ...]) -> bool:
        """Return whether a layer's further outputs are only attention weights, (batch, heads, length, length)."""
        return all(x is None or (isinstance(x, Tensor) and x.dim() == 4 and x.shape[2] == x.shape[3]) for x in output[1:])

    def _refusal(self, reason: str) -> UserError:
        return UserError(f"plesio cannot cut {type(self.model).__name__} into stages: {reason}; use it without stages")

    def _absent_embedding(self, table: Any) -> nn.Module:
        """Return a module whose output is NaN, so that `check` notices if a later stage uses it."""
        width = table.embedding_dim
        found = Placeholder(table, lambda x, *_, **__: found.weight.new_full((*x.shape, width), math.nan))  # type: ignore[operator]
        found.register_buffer("weight", torch.empty(0, dtype=table.weight.dtype), persistent=False)
        return found

    def _before(self, *args: Any, **kwargs: Any) -> Any:
        return (self._received, None) if self._in_tuple else self._received

    def _after(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Any:
        raise StageEnd(hidden_states)

    def _misplaced(self, *args: Any, **kwargs: Any) -> Any:
        raise UserError("it computes more than embeddings before its first layer")
