"""Copies a version into the user's models, so that no step sees a mixture of two versions."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.module import _IncompatibleKeys

from plesio.errors import ModelMismatch, UserError
from plesio.signal_safe import guarded
from plesio.training.followers import awaiting
from plesio.training.tensors import buffers, extra_states
from plesio.training.tensors.models import (
    COMPUTING,
    by_file,
    config_of,
    file_of,
    full_name,
    in_words,
    inner_config,
    merged_adapters,
    problem_type,
    tensors_of,
)

SINGLE_LABEL = "single_label_classification"
PROBLEM_TYPES = "regression", SINGLE_LABEL, "multi_label_classification"
SYNONYMS = ({"silu", "swish"}, {"gelu_new", "gelu_fast", "gelu_pytorch_tanh"})
SHOWN = 6  # how many differences an error names
POLL_S = 0.002  # how often a coroutine looks whether an update has ended
MERGED = (
    "the layer {!r} has merged its adapter into its weights, so it would ignore the run's adapter. Keep adapters unmerged "
    "while a model follows a run: call `unmerge_adapter()` with PEFT, or pass `merge_weights=False` with loralib"
)
ONLY_A_COPY = (
    "plesio cannot load the run's {}, because the model's `state_dict()` returns only a copy of it. Build the model with "
    "the run's value, or keep that in a buffer. An extra state needs `set_extra_state`, and must not consist of bytes"
)
CHECK_S = 0.2  # how often a waiting update looks whether a step awaits it
INSIDE = "update() was called inside `with weights.pinned()`; call it before or after that block"
STILL_PINNED = (
    "a new version waits until no `with weights.pinned()` block is under way. If such a block contains an `await`, the "
    "blocks of several coroutines can overlap without end; write `async with weights.pinned()` there. If a block "
    "waits for `update`, both wait for ever; call `update` before or after the block. A block must not wait for "
    "another thread that begins such a block, either"
)


def match(models: Sequence[torch.nn.Module], weights: Mapping[str, Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Return each tensor of the models with its new value. Raises ModelMismatch, which names the differences.

    `weights`: the run's tensors; the names of tied weights have the same object. The run may have further models.
    """
    if merged := [name for model in models for name in merged_adapters(model)]:
        raise ModelMismatch(MERGED.format(merged[0]))
    found = tensors_of(models, ())
    own = found.trained | {name.removeprefix(buffers.FROZEN): tensor for name, tensor in found.kept.items()}
    named = own | {name: own[first] for name, first in found.aliases.items()}
    mine, theirs = by_file(named), by_file({name: name for name in weights})
    for number, model in enumerate(models):  # a frozen TorchScript module has no tensors; an Identity skips a model
        if type(model) is not torch.nn.Identity or not own:
            mine.setdefault(file_of(number), {})
    lacking = (name for file in mine for own_name, name in theirs.get(file, {}).items() if own_name not in mine[file])
    wrong = [f"the model lacks {in_words(name)}" for name in lacking]
    del wrong[SHOWN // 2 :]
    for name, tensor in named.items():
        new, first, shown = weights.get(name), found.aliases.get(name, name), in_words(name)
        if new is None:
            wrong.append(f"the run lacks {shown}")
        elif new.shape != tensor.shape:
            wrong.append(f"{shown} has the shape {tuple(tensor.shape)}, but {tuple(new.shape)} in the run")
        elif new.dtype != tensor.dtype and not (new.is_floating_point() and tensor.is_floating_point()):
            wrong.append(f"{shown} is {tensor.dtype}, but {new.dtype} in the run")
        elif new is not weights.get(first):
            wrong.append(f"{shown} is tied to {in_words(first)}, but not in the run")
        elif tensor.is_meta:
            wrong.append(f"{shown} is on the meta device")
    if wrong:
        raise ModelMismatch(f"the model differs from the run's: {'; '.join(wrong[:SHOWN])}; {_mend(named, weights)}")
    _refuse_copies(models, found.kept, weights)
    return [(tensor, weights[name]) for name, tensor in own.items()]


def _mend(own: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> str:
    """Return the advice for a model that differs from the run's. If a part of the model fits, name that part."""
    first = next(iter(weights), "")
    for prefix in (name.removesuffix(first) for name in own if name.endswith(f".{first}")):
        if all(prefix + name in own for name in weights):
            return f"give plesio only its part {prefix[:-1]!r}. If you serve this class, do not inherit from nn.Module"
    return "build it as the training script does"


def _refuse_copies(models: Sequence[torch.nn.Module], kept: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> None:
    """Raise ModelMismatch if an update would be lost, because `state_dict` returns only a copy of a tensor."""
    lasting = {id(x) for model in models for x in (*model.parameters(), *model.buffers())}
    if others := {name: x for name, x in kept.items() if id(x) not in lasting}:
        again, holders, metrics = tensors_of(models, ()).kept, extra_states.holders(models), _metric_states(models)
        for name, tensor in others.items():
            is_lost = again[name].data_ptr() != tensor.data_ptr() and not extra_states.can_take(holders.get(name), tensor)
            if is_lost and name not in metrics and extra_states.differs(tensor, weights[name]):
                raise ModelMismatch(ONLY_A_COPY.format(in_words(name)))


def _metric_states(models: Sequence[torch.nn.Module]) -> set[str]:
    """Return the names of the sums of torchmetrics. They belong to the program that measures, and not to the run."""
    return {
        full_name(number, f"{path}.{key}".removeprefix("."))
        for number, model in enumerate(models)
        for path, module in model.named_modules(remove_duplicate=False)
        if hasattr(type(module), "metric_state")
        for key in vars(module).get("_defaults", ())
    }


def load_hooks(models: Sequence[torch.nn.Module]) -> list[Callable[[], object]]:
    """Return the calls of hooks that `load_state_dict` would make at its end, in the same order."""
    calls: list[Callable[[], object]] = []
    for model in models:
        calls += load_hooks(list(model.children()))
        hooks = getattr(model, "_load_state_dict_post_hooks", {}).values()  # a TorchScript module may lack them
        calls += (functools.partial(hook, model, _IncompatibleKeys([], [])) for hook in hooks)
    return calls


def stamp(tensor: Tensor) -> tuple[int, int]:
    """Return a value that changes when a tensor is replaced or overwritten. Inference tensors do not count their changes."""
    return id(tensor), 0 if tensor.is_inference() else tensor._version


def further_models(count: int, weights: Mapping[str, Tensor]) -> list[str]:
    """Return the file names of the run's models that follow its first `count` models."""
    return sorted(by_file(weights).keys() - set(map(file_of, range(count))))


def match_configs(models: Sequence[Any], tensors: Mapping[str, Tensor]) -> list[tuple[Any, str]]:
    """Return (model.config, the run's `problem_type`) for each model whose `problem_type` is None or SINGLE_LABEL.

    Raises ModelMismatch if a model numbers its labels differently from the run, or a setting that matches COMPUTING differs.
    """
    found = []
    for number, model in enumerate(models):
        if inner := config_of(tensors, number, "inner_config"):
            _compare_settings(inner_config(model), inner)
        config = {} if problem_type(model) == "" else config_of(tensors, number)
        if config:
            _compare_settings(json.loads(model.config.to_json_string()), config)
        if problem_type(model) in (None, SINGLE_LABEL) and config.get("problem_type") in PROBLEM_TYPES:
            found.append((model.config, config["problem_type"]))
    return found


def _compare_settings(own: dict[str, Any], trained: dict[str, Any]) -> None:
    for key in sorted(own.keys() & trained.keys()):
        if isinstance(own[key], dict) and isinstance(trained[key], dict) and key != "label2id":
            (_compare_labels if key == "id2label" else _compare_settings)(own[key], trained[key])
        elif trained[key] == "default" or any({str(own[key]), str(trained[key])} <= names for names in SYNONYMS):
            continue  # a server may scale the default RoPE, for longer texts
        elif own[key] != trained[key] and COMPUTING.fullmatch(key):
            raise ModelMismatch(
                f"the model's configuration has {key}={own[key]!r}, but the run trains with {trained[key]!r:.60}; "
                "use the run's value, in the model's config.json or where your code creates the model"
            )


def _compare_labels(own: dict[str, Any], trained: dict[str, Any]) -> None:
    mine, theirs = ({(number, str(label).lower()) for number, label in labels.items()} for labels in (own, trained))
    if {label for _, label in mine - theirs} & {label for _, label in theirs - mine}:
        raise ModelMismatch("the model numbers its labels differently from the run; use the training script's `id2label`")


def end_tokens(tensors: Mapping[str, Tensor]) -> set[int]:
    """Return the tokens that end a text of the run's first model. A script can set them in either configuration."""
    given = (config_of(tensors, 0, kind).get("eos_token_id") for kind in ("config", "generation_config"))
    return {token for x in given for token in (x if isinstance(x, list) else [x]) if isinstance(token, int)}


def copy(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    """Copy the second tensor of each pair into the first one. Kernels on other CUDA streams see no half-copied model."""
    gpus = {tensor.device for tensor, _ in pairs if tensor.is_cuda}
    for gpu in gpus:
        torch.cuda.synchronize(gpu)
    with torch.inference_mode():
        for tensor, new in pairs:
            if 0 not in tensor.stride() or not torch.equal(tensor, new.to(tensor)):  # expanded buffers are read-only
                tensor.copy_(new)
    torch.clear_autocast_cache()  # an open `autocast` block would go on with its copies of the old weights
    for gpu in gpus:
        torch.cuda.synchronize(gpu)


class StepGate:
    """Admits either many steps that use a model, or one update. A waiting update goes before new steps."""

    def __init__(self) -> None:
        lock = threading.RLock()
        self._lock, self._left = guarded(lock), threading.Condition(lock)  # Ctrl-C can leave `with` of a Condition held
        self._steps: dict[object, int] = {}  # a step that is under way -> the thread in which it began
        self._tasks: dict[object, asyncio.Task[Any] | None] = {}  # a step that is under way -> the task that must end it
        self._outer: ContextVar[tuple[object, ...]] = ContextVar("steps")  # the steps around the caller, also ended ones
        self._closed = False  # whether an update waits or runs
        self.trouble = ""  # why an update has waited for a long time

    def enter(self, *, wait: bool) -> object | None:
        """Begin a step, and return it for `leave`. With wait=False, return None if an update goes first.

        A step within another one never waits. Neither does a thread that has a step under way, which could not end then.
        """
        thread, step = threading.get_ident(), object()
        with self._lock:
            if not (outer := [x for x in self._outer.get(()) if x in self._steps]):
                if self._closed and not wait:
                    return None
                self._left.wait_for(lambda: not self._closed or thread in self._steps.values())
            self._steps[step], self._tasks[step] = thread, awaiting.owning_task()
        self._outer.set((*outer, step))
        return step

    def leave(self, step: object) -> None:
        """End a step. Any thread may call this."""
        with self._lock:
            del self._steps[step], self._tasks[step]
            self._left.notify_all()

    def check_outside(self) -> None:
        """Raise UserError if a step cannot end before the caller returns."""
        with self._lock:
            if threading.get_ident() in self._steps.values() or awaiting.any_awaits_caller(self._tasks.values()):
                raise UserError(INSIDE)

    @contextlib.contextmanager
    def holding(self, lock: threading.Lock) -> Iterator[None]:
        """Hold a lock, whose present holder may wait for the steps. Raises UserError as `check_outside` does."""
        self.check_outside()
        while not lock.acquire(timeout=CHECK_S):
            self.check_outside()
        try:
            yield
        finally:
            lock.release()

    @contextlib.contextmanager
    def update(self, say_s: float, say: Callable[[str], None]) -> Iterator[None]:
        """Wait until no step is under way, and keep steps out. After `say_s`, say why. One thread at a time may call it."""
        try:
            with self._lock:
                self._closed, say_at_s = True, time.monotonic() + say_s
                while not self._left.wait_for(lambda: not self._steps, CHECK_S):
                    self.check_outside()
                    if not self.trouble and time.monotonic() >= say_at_s:
                        self.trouble = STILL_PINNED
                        say(STILL_PINNED)
            yield
        finally:
            with self._lock:
                self._closed, self.trouble = False, ""
                self._left.notify_all()


class Pin:
    """One step for `with` or `async with`. It yields `version()`."""

    def __init__(self, gate: StepGate, version: Callable[[], int]) -> None:
        self._gate, self._version = gate, version
        self._step: object = None

    def __enter__(self) -> int:
        self._step = self._gate.enter(wait=True)
        return self._version()

    def __exit__(self, *error: object) -> None:
        self._gate.leave(self._step)

    async def __aenter__(self) -> int:
        while (step := self._gate.enter(wait=False)) is None:
            await asyncio.sleep(POLL_S)
        self._step = step
        return self._version()

    async def __aexit__(self, *error: object) -> None:
        self._gate.leave(self._step)
