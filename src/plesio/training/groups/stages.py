"""Cuts a model into the stages of a pipeline, and builds only the stage of this rank."""

from __future__ import annotations

import bisect
import copy
import gc
import itertools
import json
import math
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from plesio.errors import UserError
from plesio.training.groups import decoders
from plesio.training.groups.division import TIED
from plesio.training.groups.messages import COPIES
from plesio.training.groups.ranks import Ranks
from plesio.training.tensors.seeds import mix, of_torch

Measure = Callable[[], tuple[list[float], list[int]]]  # returns each layer's seconds and bytes
Layer = nn.Module | Callable[[], nn.Module]


class StagePlan(NamedTuple):
    """What `run.stage` adds to its result, as the attribute `plesio_stage`. `holders`: the ranks of each stage."""

    holders: list[list[int]]
    forward: Callable[[Any], Any]


def best_cuts(seconds: Sequence[Sequence[float]], sizes: Sequence[int], room: Sequence[float]) -> list[int] | None:
    """Return the first layer of each stage but the first, so that the slowest stage is as fast as possible.

    `seconds[stage][layer]`: a layer's time on that stage's machine. `sizes`: the bytes that each layer's parameters need.
    `room`: the bytes that each stage has. Each stage gets parameters. Returns None if that is impossible.
    """
    best: dict[int, tuple[float, list[int]]] = {0: (0.0, [])}  # by the number of layers that earlier stages have
    for own, own_bytes in zip(seconds, room, strict=True):
        found: dict[int, tuple[float, list[int]]] = {}
        for start, (slowest_s, cuts) in best.items():
            for stop in range(start + 1, len(sizes) + 1):
                if 0 < sum(sizes[start:stop]) <= own_bytes:
                    option = max(slowest_s, sum(own[start:stop])), [*cuts, stop]
                    found[stop] = min(option, found.get(stop, option))
        best = found
    return best[len(sizes)][1][:-1] if len(sizes) in best else None


def build(ranks: Ranks | None, model: Any, example: Any, cuts: Sequence[int] | None, replicas: Sequence[int] | None) -> Any:
    """See `Run.stage`."""
    if hasattr(model, "get_output_embeddings"):
        return _of_decoder(ranks, model, example, cuts, replicas)
    if not isinstance(model, nn.Sequential | nn.ModuleList | list | tuple):
        raise UserError(
            "run.stage(...) needs a language model of transformers, an nn.Sequential or a list of layers, but got a "
            f"{type(model).__name__}; each layer must take the output of the layer before it. For other models, use FSDP "
            "or torch's PipelineStage"
        )
    if isinstance(model, nn.Sequential) and (type(model).forward is not nn.Sequential.forward or model._parameters):
        raise UserError(
            f"run.stage(...) cannot divide {type(model).__name__}, because it has its own `forward`, or parameters outside "
            "its layers; move these into layers, and give run.stage(...) the list of all layers"
        )
    named = list(model._modules.items()) if isinstance(model, nn.Module) else [(str(i), x) for i, x in enumerate(model)]
    layers: list[Any] = [layer for _, layer in named]
    holders, edges, own = _divide(ranks, len(layers), lambda: _measure(layers, example), cuts, replicas)
    _refuse_tied(named, edges)
    older = {id(x): x for x in gc.get_objects() if issubclass(type(x), nn.Parameter) and x.requires_grad}
    made = {i: _made(layers[i], i) for i in own}
    if any(id(x) in older for i in own if made[i] is not layers[i] for x in made[i].parameters()):
        # A function has used an existing trained parameter, so another stage may use it, too.
        every = ((name, made[i] if i in made else _made(x, i)) for i, (name, x) in enumerate(named))
        _refuse_tied(every, edges, only=older)
    stage: Any = nn.Sequential(OrderedDict((named[i][0], made[i]) for i in own))
    stage.plesio_stage = StagePlan(holders, stage)
    return stage


def _of_decoder(ranks: Ranks | None, model: Any, example: Any, cuts: Any, replicas: Any) -> Any:
    def measure() -> tuple[list[float], list[int]]:
        sizes, work = decoders.layer_sizes(model)
        each_s = 1.0 if example is None else decoders.seconds_per_parameter(model, example)
        return [each_s * x for x in work], [COPIES * model.dtype.itemsize * x for x in sizes]

    layers = decoders.layers_of(model)
    if hasattr(model, "plesio_stage") or hasattr(model, "peft_config"):
        raise UserError("run.stage(...) takes a model only once, and without adapters of peft; use FSDP for these")
    if getattr(model.config, "output_router_logits", False):
        raise UserError("a pipeline has no loss for the experts' balance; set output_router_logits=False, or use FSDP")
    holders, edges, own = _divide(ranks, len(layers), measure, cuts, replicas)
    if len(holders) > 1 and model.get_output_embeddings().weight is model.get_input_embeddings().weight:
        raise UserError(
            f"{type(model).__name__} ties its head to its embedding, which lies in another stage; before run.stage(...), "
            "add `model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.detach().clone())`"
        )
    if len(holders) > 1:
        model.config.tie_word_embeddings = False  # otherwise `from_pretrained` would drop the trained head
    _refuse_tied(list(layers.named_children()), edges)
    stage = decoders.DecoderStage(model, own.start, own.stop)
    if len(holders) > 1:
        stage.check()
    model.plesio_stage = StagePlan(holders, stage)
    return model


def _divide(
    ranks: Ranks | None, count: int, measure: Measure, cuts: Sequence[int] | None, replicas: Sequence[int] | None
) -> tuple[list[list[int]], list[int], range]:
    """Return the ranks of each stage, the edges of the stages, and the layers of this rank."""
    if ranks is None:
        return [[0]], [0, count], range(count)
    if isinstance(replicas, int):
        raise UserError(f"replicas={replicas} is one number; give a list with a number for each stage, such as [1, 2]")
    counts = list(replicas or [1] * ranks.size)
    if sum(counts) != ranks.size or min(counts) < 1:
        raise UserError(f"replicas={counts} needs at least 1 for each stage, and must add up to --ranks {ranks.size}")
    holders = [list(range(end - n, end)) for n, end in zip(counts, itertools.accumulate(counts), strict=True)]
    edges = [0, *(_choose(ranks, count, measure, holders) if cuts is None else cuts), count]
    if len(edges) != len(holders) + 1 or any(a >= b for a, b in itertools.pairwise(edges)):
        raise UserError(f"cuts={cuts} must be {len(holders) - 1} ascending numbers of layers, from 1 to {count - 1}")
    number = next(i for i, own in enumerate(holders) if ranks.rank in own)
    return holders, edges, range(edges[number], edges[number + 1])


def _made(layer: Layer, index: int) -> nn.Module:
    """Return `layer` if it is a module. Otherwise call it to make the module.

    The call's CPU seed comes from the script's seed and `index`, so it does not depend on how the model is cut into stages.
    """
    if isinstance(layer, nn.Module):
        return layer
    with of_torch(mix(torch.initial_seed(), index)):
        return layer()


def _refuse_tied(named: Iterable[tuple[str, Any]], edges: list[int], only: Container[int] | None = None) -> None:
    """`only`: the ids of the parameters to check. Other ids can repeat if `named` frees its layers."""
    seen: dict[int, tuple[int, str]] = {}
    for index, (prefix, layer) in enumerate(named):
        stage = bisect.bisect(edges, index)
        for name, x in layer.named_parameters(prefix) if isinstance(layer, nn.Module) else ():
            if (only is None or id(x) in only) and (first := seen.setdefault(id(x), (stage, name)))[0] != stage:
                raise UserError(f"{first[1]!r} and {name!r} are the same parameter; {TIED}")


def _choose(ranks: Ranks, count: int, measure: Measure, holders: list[list[int]]) -> list[int]:
    """Return the cuts of the run's first group. If this is that group, measure its machines."""
    if not (agreed := ranks.agree("stages", [])):
        free_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        found = ranks.gather("layers", (*measure(), free_bytes))
        seconds = [[1 / sum(1 / found[rank][0][i] for rank in own) for i in range(count)] for own in holders]
        cuts = best_cuts(seconds, found[0][1], [min(found[rank][2] for rank in own) for own in holders])
        if cuts is None:
            raise UserError(
                f"cannot split {count} layers into {len(holders)} stages: each stage needs parameters, and must fit into "
                f"its machine's memory. All layers need {sum(found[0][1]) / 1e9:.1f} GB. Change --ranks, or give `cuts`"
            )
        agreed = ranks.agree("stages", [json.dumps(cuts)])
        print(f"plesio: the pipeline's stages begin at the layers {[0, *json.loads(agreed[0])]}")
    return json.loads(agreed[0])  # type: ignore[no-any-return]


def _measure(layers: list[Layer], example: Any) -> tuple[list[float], list[int]]:
    """Return each layer's seconds and bytes. Without an example, the number of its parameters stands for its time."""
    seconds, sizes = [], []
    with torch.random.fork_rng([]):
        for index, given in enumerate(layers):
            layer = copy.deepcopy(given) if isinstance(given, nn.Module) else _made(given, index)
            sizes.append(COPIES * sum(x.nbytes for x in layer.parameters()))
            best_s, inputs = math.inf if example is not None else sizes[-1] + 1.0, example
            for _ in range(3 if example is not None else 0):
                began_s, example = time.perf_counter(), layer(inputs)
                outputs = [x for x in as_tuple(example) if x.requires_grad]
                torch.autograd.backward(outputs, [torch.ones_like(x) for x in outputs])
                best_s = min(best_s, time.perf_counter() - began_s)
                example = as_input([x.detach() for x in as_tuple(example)])
            seconds.append(best_s)
    return seconds, sizes


def as_tuple(output: Any) -> tuple[Tensor, ...]:
    """Return the tensors that a layer has returned. Raises UserError for other values."""
    found = tuple(output) if isinstance(output, tuple | list) else (output,)
    if not all(isinstance(x, Tensor) for x in found):
        raise UserError("a layer at a pipeline's cut must return a tensor or a tuple of tensors")
    return found


def as_input(tensors: Sequence[Tensor]) -> Any:
    """Return the argument for the next layer, with tensors that collect gradients."""
    found = tuple(x.requires_grad_(x.is_floating_point() and torch.is_grad_enabled()) for x in tensors)
    copies = tuple(x.clone() if x.requires_grad else x for x in found)  # a layer may change its input in place
    return copies[0] if len(copies) == 1 else copies
