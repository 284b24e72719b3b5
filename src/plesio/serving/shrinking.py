"""Makes a model smaller with int8 weights or by pruning, and measures what that changes."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from plesio import extras
from plesio.errors import UserError
from plesio.serving.messages import ReplicaSettings

ROUNDS = 5
COMPUTED = (
    "--prune cannot change a layer of the class {}, because it computes its weight in each call; remove `weight_norm` or "
    "the like after you load the model, or omit --prune"
)


class ModelFigures(NamedTuple):
    """A model's results for some samples as a flat list, their median time, and the memory of the weights."""

    results: list[Any]
    seconds: float
    size_bytes: int


def shrink(modules: Sequence[nn.Module], settings: ReplicaSettings) -> None:
    """Prune and quantize the layers of these modules in place. Raises UserError if they have no suitable layer."""
    layers = [layer for module in modules for layer in module.modules()]
    embeddings = {id(layer.weight) for layer in layers if isinstance(layer, nn.Embedding)}  # a head may be tied to one
    weighted = [
        x for x in layers if getattr(getattr(x, "weight", None), "ndim", 0) > 1 and id(x.weight) not in embeddings
    ]
    if settings.prune:
        if not weighted:
            raise UserError("--prune found no matrix of weights; keep the torch module in an attribute of your class")
        for layer in weighted:
            if not isinstance(layer.weight, nn.Parameter):
                raise UserError(COMPUTED.format(type(layer).__name__))
            weight = layer.get_parameter("weight").data
            threshold = weight.abs().flatten().float().kthvalue(max(1, round(settings.prune * weight.numel()))).values
            weight.masked_fill_(weight.abs() <= threshold, 0.0)
    if settings.int8:
        extras.require("--int8", "int8", "torchao")
        from torchao.quantization import Int8WeightOnlyConfig, quantize_

        # torch's own attention reads its layers' weights directly, and would not understand quantized ones
        fused = {x for layer in layers if isinstance(layer, nn.TransformerEncoderLayer) for x in layer.modules()}
        if not (linear := {layer for layer in weighted if type(layer) is nn.Linear} - fused):
            raise UserError(
                "--int8 found no torch.nn.Linear layer that it can quantize. It skips the layers inside a "
                "TransformerEncoderLayer. It finds a model only in an attribute of your class. "
                "Keep the model in an attribute, or omit --int8"
            )
        for module in modules:
            quantize_(module, Int8WeightOnlyConfig(), lambda layer, _: layer in linear)


def version_suffix(settings: ReplicaSettings) -> str:
    """Return what distinguishes the versions of a model with inexact results from those of the original."""
    link = "" if settings.link == "none" else f"+link-{settings.link}"
    return (f"+prune{settings.prune:g}" if settings.prune else "") + ("+int8" if settings.int8 else "") + link


def plain_values(result: Any) -> list[Any]:
    """Return a flat copy of a result's numbers and labels. The model's next call may overwrite the result itself."""
    return tree_leaves([x.tolist() if hasattr(x, "tolist") else x for x in tree_leaves(result)])


def measure(modules: Sequence[nn.Module], run_samples: Callable[[], Any]) -> ModelFigures:
    seconds = []
    for _ in range(ROUNDS):
        began_s = time.perf_counter()
        results = plain_values(run_samples())
        seconds.append(time.perf_counter() - began_s)
    return ModelFigures(results, statistics.median(seconds), size_bytes(modules))


def size_bytes(modules: Sequence[nn.Module]) -> int:
    parts = [part for module in modules for tensor in module.state_dict().values() for part in _stored(tensor)]
    return sum({x.data_ptr(): x.nbytes for x in parts}.values())


def compare(old: ModelFigures, new: ModelFigures) -> str:
    """Describe the error and the gain of a smaller model."""
    changes = []
    pairs = list(zip(old.results, new.results, strict=False))
    if numbers := [(a, b) for a, b in pairs if isinstance(a, float) and isinstance(b, float)]:
        error = math.hypot(*(a - b for a, b in numbers)) / (math.hypot(*(a for a, _ in numbers)) or 1.0)
        changes.append(f"the numbers in the results change by {100 * error:.3g} %")
    if others := max(len(old.results), len(new.results)) - len(numbers):
        equal = sum(a == b for a, b in pairs if not isinstance(a, float))
        changes.append(f"{others - equal} of {others} tokens or labels change")
    return (
        f"the smaller model, on samples: {', and '.join(changes)}; the weights need {new.size_bytes / 1e6:.3g} MB instead "
        f"of {old.size_bytes / 1e6:.3g}; a batch takes {new.seconds * 1e3:.3g} ms instead of {old.seconds * 1e3:.3g}"
    )


def _stored(tensor: Any) -> list[Tensor]:
    """Return the plain tensors of which a quantized tensor consists."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor] if isinstance(tensor, Tensor) else []
    return [part for name in tensor.__tensor_flatten__()[0] for part in _stored(getattr(tensor, name))]
