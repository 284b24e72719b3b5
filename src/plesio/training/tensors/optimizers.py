"""The settings and states of optimizers, as learners and the synchronizer exchange them.

In a synchronous round, each learner takes the optimizer's step on the mean gradient. A `MeanStep` holds the settings
for that step. With a parameter server, the synchronizer takes the steps instead; see served.py.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Annotated, Any

import msgspec
import torch
from torch import Tensor

from plesio.errors import CannotSend, CodecError, UserError
from plesio.training.tensors.shards import like, local
from plesio.values import decode, encode

IMPLEMENTATION = ("foreach", "fused", "capturable", "differentiable")  # settings that do not change a step's result
FUSED_STATES = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum")  # torch does not check their sizes
Setting = bool | int | float | tuple[float, ...]
SETTINGS = "optim.settings"  # names a tensor with the settings of all parameter groups, at the join and now
NEEDS_STATE = "optim.needs_state"  # names a tensor that marks optimizers which have a state before their first step
LARGEST_LIMIT, MOST_CLIPS = 1e30, 8  # the largest limit of a Clip, and how often a step may clip one parameter
MOST_SUMS = 32  # in one MeanStep


class Clip(msgspec.Struct, frozen=True, array_like=True):
    """A call of `clip_grad_norm_`, or of `clip_grad_value_` if `norm_type` is None. `parameters`: their indices."""

    parameters: tuple[int, ...]
    limit: float
    norm_type: float | None


def are_valid(clips: Sequence[Clip]) -> bool:
    """Return whether learners can repeat these calls on any mean gradient, in a short time and with a finite result."""
    counts = Counter(index for clip in clips for index in clip.parameters)
    numbers = all(0 <= x.limit <= LARGEST_LIMIT and (x.norm_type is None or x.norm_type >= 1) for x in clips)
    return numbers and max(counts.values(), default=0) <= MOST_CLIPS


class MeanStep(msgspec.Struct, frozen=True, array_like=True):
    """How all learners take one step on a mean gradient, so that their models stay equal.

    `groups`: for each optimizer, the settings of its parameter groups; None: this optimizer does not step. `unused`: for
    each parameter that had no gradient, its index in the model. `loss`: the result of the closure, if the step has one.
    `clips`: how the mean gradient is clipped before the step. `edited`: whether the script also changes weights by itself.
    `sums`: of one learner's weights before the step; see learner/drift.py. `seed`: for the step's random numbers.
    """

    groups: tuple[tuple[dict[str, Setting], ...] | None, ...]
    unused: tuple[int, ...] = ()
    loss: float | None = None
    clips: tuple[Clip, ...] = ()
    edited: bool = False
    sums: Annotated[tuple[float, ...], msgspec.Meta(max_length=MOST_SUMS)] = ()
    seed: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)] = 0


def merge_steps(steps: Sequence[bytes], weights: Sequence[float], own: int = 0) -> bytes:
    """Combine the encoded MeanSteps of a round's pushes. Take an optimizer's settings from the first push that has any.

    `weights`: the weight of each push in the mean gradient. The first `own` pushes are from the run's own learners, and the
    rest from learners that joined. If any own push has an optimizer step, the rest cannot add optimizers or decide to clip.
    """
    if len(set(steps)) == 1:
        return steps[0]
    decoded = [read_step(step) for step in steps]
    deciding = [s for s in decoded[:own] if any(g is not None for g in s.groups)] or decoded
    count = max(len(s.groups) for s in (*deciding, *decoded[:own]))
    groups = tuple(
        next((g for g in found if g is not None), None) for found in zip_longest(*(s.groups[:count] for s in decoded))
    )
    unused = set(decoded[0].unused).intersection(*(s.unused for s in decoded))
    losses = [(s.loss, weight) for s, weight in zip(decoded, weights, strict=True) if s.loss is not None and weight > 0]
    loss = sum(x * weight for x, weight in losses) / sum(weight for _, weight in losses) if losses else None
    clips = _merge_clips(next((s for s in deciding if s.clips), deciding[0]), decoded)
    edited, sums = any(s.edited for s in deciding), next((s.sums for s in deciding if s.sums), ())
    seed = next((s.seed for s in decoded if s.seed), 0)
    return msgspec.msgpack.encode(MeanStep(groups, tuple(sorted(unused)), loss, clips, edited, sums, seed))


def _merge_clips(first: MeanStep, steps: Sequence[MeanStep]) -> tuple[Clip, ...]:
    """Return the clips of `first`. Add the parameters that have a gradient only in other steps."""
    alike, unused = [step.clips for step in steps if len(step.clips) == len(first.clips)], set(first.unused)
    added = [unused.intersection(index for clip in same for index in clip.parameters) for same in zip(*alike, strict=True)]
    pairs = zip(first.clips, added, strict=True)
    clips = [Clip(tuple(sorted({*clip.parameters, *more})), clip.limit, clip.norm_type) for clip, more in pairs]
    return tuple(clips) if are_valid(clips) else first.clips


def read_step(data: bytes) -> MeanStep:
    """Decode a MeanStep. Raises CodecError if it is not valid."""
    try:
        step = msgspec.msgpack.decode(data, type=MeanStep)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CodecError(f"the learner sent invalid optimizer settings: {error}") from error
    if not are_valid(step.clips):
        raise CodecError("the learner sent invalid settings for clipping the gradient")
    return step


def settings_of(group: dict[str, Any]) -> dict[str, Setting]:
    """Return the numbers among a parameter group's settings, without those that only choose an implementation."""
    found = {}
    for key, value in group.items():
        number = isinstance(value, (bool, int, float)) or (isinstance(value, Tensor) and value.numel() == 1)
        pair = (
            isinstance(value, (tuple, list))
            and len(value) > 0
            and all(isinstance(v, (int, float, Tensor)) for v in value)
        )
        if key not in ("params", *IMPLEMENTATION) and (number or pair):
            found[key] = int(value) if isinstance(value, int) and type(value) is not bool else plain_setting(value)
    return found


def export_state(optimizers: Sequence[torch.optim.Optimizer], parameters: Sequence[Tensor]) -> dict[str, Tensor]:
    """Return the optimizers' states, without a copy, as tensors named 'optim.<optimizer>.<parameter>.<key>'.

    Optimizer and parameter are indices; a state that belongs to no parameter has an empty one. A value that is no tensor
    becomes the bytes of `plesio.values`, and its name ends in '#'. Raises UserError if a value cannot be sent.
    """
    index, found = {id(p): i for i, p in enumerate(parameters)}, {}
    for number, optimizer in enumerate(optimizers):
        for owner, state in optimizer.state.items():
            entries, place = (state, index.get(id(owner))) if isinstance(owner, Tensor) else ({owner: state}, "")
            for key, value in entries.items() if place is not None else ():
                name = f"optim.{number}.{place}.{key}"
                if isinstance(value, Tensor):
                    found[name] = local(value).detach()
                    continue
                try:
                    found[name + "#"] = to_tensor(value)
                except CannotSend as error:
                    raise UserError(
                        f"learners cannot exchange the state {key!r} of {type(optimizer).__name__}: {error}. "
                        "With --start-rounds 0 and local steps, each learner keeps its own state instead"
                    ) from error
    return found


def without_state(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors without the optimizers' states and settings. If NEEDS_STATE is there, return all."""
    return {name: x for name, x in tensors.items() if NEEDS_STATE in tensors or not (_is_state(name) or name == SETTINGS)}


def later_states(tensors: Mapping[str, Tensor], first: int) -> dict[str, Tensor]:
    """Return the states of the optimizers from index `first` on."""
    return {name: tensors[name] for name in filter(_is_state, tensors) if int(name.split(".")[1]) >= first}


def _is_state(name: str) -> bool:
    return name.startswith("optim.") and name.count(".") >= 3


def load_state(
    tensors: Mapping[str, Tensor],
    optimizers: Sequence[torch.optim.Optimizer],
    parameters: Sequence[Tensor],
    first: int = 0,
) -> None:
    """Replace the optimizers' states by tensors from `export_state`. Tensors with other names are ignored.

    `first`: the index of the first optimizer whose state is replaced. Raises CodecError if a fused optimizer would write
    outside of a state.
    """
    # A script can add a parameter to a fused group later. Other libraries' optimizers may have states of other shapes.
    checked = [type(o).__module__.startswith("torch.") or any(g.get("fused") for g in o.param_groups) for o in optimizers]
    on_device = {
        id(p) for o in optimizers for g in o.param_groups if g.get("fused") or g.get("capturable") for p in g["params"]
    }
    for optimizer in optimizers[first:]:
        optimizer.state.clear()
    for name in filter(_is_state, tensors):
        _, number, place, key = name.split(".", 3)
        if not first <= int(number) < len(optimizers):
            continue
        state: Any = optimizers[int(number)].state
        value = tensors[name]
        if not place:
            state[key.removesuffix("#")] = from_tensor(value) if key.endswith("#") else value.clone()
            continue
        parameter = parameters[int(place)]
        if key.endswith("#"):
            key, value = key[:-1], _moved(from_tensor(value), parameter.device)
        else:  # torch's optimizers keep this counter on the CPU, except those that need it on the device
            on_host = key == "step" and id(parameter) not in on_device
            value = value.clone() if on_host else like(parameter, value.clone())
        if checked[int(number)] and key in FUSED_STATES and isinstance(value, Tensor) and value.shape != parameter.shape:
            shapes = f"the shape {tuple(value.shape)}, but its parameter has {tuple(parameter.shape)}"
            raise CodecError(f"the received or loaded optimizer state {key!r} has {shapes}")
        state[parameter][key] = value
    for optimizer in optimizers[first:]:
        if getattr(type(optimizer).step, "__module__", "").startswith("bitsandbytes."):
            _check_bitsandbytes(optimizer)


def _check_bitsandbytes(optimizer: Any) -> None:
    """Raise CodecError if a state is too small or has a wrong type. The kernels of bitsandbytes check neither."""
    moments = 2 if getattr(optimizer, "optimizer_name", "") == "ademamix" else 1  # how many `state1` holds
    version = re.match(r"0\.(\d+)", getattr(sys.modules.get("bitsandbytes"), "__version__", ""))
    block_size = 2048 if version and int(version[1]) < 44 else 256
    for parameter, state in optimizer.state.items():
        if not isinstance(parameter, Tensor):
            continue
        size = local(parameter).numel()
        blocks, is_quantized = -(-size // block_size), getattr(state.get("state1"), "dtype", None) == torch.uint8
        sizes = {"state1": moments * size, "state2": size, "absmax1": moments * blocks, "absmax2": blocks, "unorm_vec": 1}
        for key, least in (sizes | {"qmap1": 256, "qmap2": 256}).items():
            dtype, value = torch.uint8 if is_quantized and key.startswith("state") else torch.float32, state.get(key)
            if key in state and not (isinstance(value, Tensor) and value.dtype == dtype and value.numel() >= least):
                optimizer.state.clear()
                raise CodecError(f"the received or loaded optimizer state {key!r} needs at least {least} values of {dtype}")


def to_tensor(value: Any) -> Tensor:
    """Return a plain value, which can contain tensors, as the bytes of a tensor. Raises CannotSend if that is impossible."""
    return torch.frombuffer(bytearray(encode(_moved(value, torch.device("cpu")))), dtype=torch.uint8)


def from_tensor(data: Tensor) -> Any:
    """Return the value that `to_tensor` has encoded."""
    return decode(data.numpy().tobytes())


def _moved(value: Any, device: torch.device) -> Any:
    """Return the value with all of its tensors on this device."""
    if isinstance(value, Tensor):
        return value.detach().to(device)
    if isinstance(value, dict):
        return {key: _moved(part, device) for key, part in value.items()}
    return type(value)(_moved(part, device) for part in value) if type(value) in (list, tuple) else value


def plain_setting(value: Any) -> Any:
    """Return an optimizer's setting as plain numbers, because a learning-rate schedule may have made it a tensor."""
    if isinstance(value, (tuple, list)):
        return tuple(float(v) for v in value)
    return value if isinstance(value, bool) else float(value)
