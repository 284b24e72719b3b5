"""Saves and restores the state that a script gives to `run.register_for_checkpointing`, such as an EMA or a best score.

The first learner saves each object in a file of its own. A learner that joins late loads these files.
A learner that becomes the first one loads only the entries that it has never changed: `if run.first:` guards their updates.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import math
import os
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from plesio import deferred, permissions, sealed, values
from plesio.errors import CannotSend, PlesioError, UserError
from plesio.processes import logs
from plesio.processes.launcher import succeeded
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared.schedules import parameters_of, unwrap
from plesio.training.tensors import buffers
from plesio.training.tensors.optimizers import to_tensor

SAVE_S = 1.0  # the shortest time between two saves within an epoch
PAUSE, PAUSE_AT_EPOCH = 50, 5  # the time until the next save, as a multiple of the time that the last save took
LACKS = "may lack what the script has changed after the last replayed epoch"
MUTABLE = dict, list, set, Tensor, np.ndarray


class KeepingScript(Protocol):
    """What KeptState needs to know about a script; see PreparedScript."""

    engine: LearnerEngine
    models: list[nn.Module]
    replaying: bool

    @property
    def ignores_steps(self) -> bool: ...


@dataclass
class KeptObject:
    value: Any  # a dict, or an object with `state_dict` and `load_state_dict`
    path: Path
    of_run: frozenset[str] = frozenset()  # a module's entries that belong to the run's models, as in ema_pytorch's EMA
    keys: list[Any] = field(default_factory=list)  # a dict's keys when the script registered it
    saved_s: float = 0.0  # when the last save ended
    took_s: float = 0.0
    epoch: int = -1  # of the last state that this learner has saved or read; -1: unknown
    awaited: tuple[int, int] | None = None  # see `_catch_up`: (the epoch in which the replay ended, the file's last mtime)
    warned: frozenset[str] = frozenset()  # the problems that the user knows of
    digests: Any = None  # `_digests` of the state when this learner last loaded it, registered it or stopped being first
    originals: dict[str, Any] = field(default_factory=dict)  # by path: a dict's parts that the script has not replaced
    loaded: dict[str, Any] = field(default_factory=dict)  # in a replay, by path: a dict's parts after the last restore
    replayed: dict[Any, float] = field(default_factory=dict)  # by key of a dict: the first replayed pass that has seen it

    def state(self) -> Any:
        state = self.value if isinstance(self.value, dict) else self.value.state_dict()
        for name in self.of_run:
            state.pop(name, None)
        return state

    def forget_replaced(self) -> None:
        self.originals = {path: x for path, x in _mutable_parts(self.value) if self.originals.get(path) is x}
        self.loaded = {}


def check_objects(objects: Sequence[Any]) -> None:
    """Raise UserError unless the state of each object can be saved and restored."""
    for found in objects:
        if not isinstance(found, dict) and not (hasattr(found, "state_dict") and hasattr(found, "load_state_dict")):
            raise UserError(
                f"run.register_for_checkpointing(...) cannot restore a {type(found).__name__}; give it objects with "
                "`state_dict` and `load_state_dict`, or a dict, such as {'step': 0, 'best': math.inf}"
            )
        for method in ("state_dict", "load_state_dict"):
            deferred.check_will_run(f"{type(found).__name__}.{method}", getattr(found, method, None))


class KeptState:
    """The objects that a script has given to `run.register_for_checkpointing`. Owned by the main thread.

    `due`: makes the next `update` save the objects sooner than usual, or restore them during a replay.
    It is set when a pass begins, or when a step is ignored.
    """

    def __init__(self, script: KeepingScript) -> None:
        self._script = script
        self._objects: list[KeptObject] = []
        self.due = False
        self.pass_number = 0  # counts the passes over training data
        self._first = False  # whether this learner was the first one at the last call of `follow_role`

    def register(self, objects: Sequence[Any]) -> None:
        """Keep these objects from now on. In a learner that has joined late, restore them at once."""
        script, spec = self._script, self._script.engine.arrivals.spec
        assert spec is not None
        self.follow_role()
        run = round(spec.started_unix_s * 1000)  # the folder of `plesio join` can serve several runs
        of_models = {p.data_ptr() for p in script.engine.replica.parameters if p.numel()}
        for found in (x for x in objects if not self._follows_run(unwrap(x))):
            path = Path(os.environ["PLESIO_RUN_DIR"], "script-state", f"{run}-{len(self._objects)}")
            kept = KeptObject(found, path, self._entries_of_run(found), list(found) if isinstance(found, dict) else [])
            if any(tensor.data_ptr() in of_models for tensor in _tensors_in(kept.state())):
                raise UserError(
                    f"the state of this {type(found).__name__} shares weights with a model that you passed to "
                    "run.prepare(...), so restoring it would undo training. If the object keeps a copy, such as a moving "
                    "average, pass only the copy of the model to run.register_for_checkpointing(...). "
                    "If the object also counts steps, keep the count in a dict, and register that dict, too"
                )
            self._objects.append(kept)
            self._encode(kept)  # refuse now what a later save would refuse
            kept.originals = dict(_mutable_parts(found))
            kept.digests = _digests(kept.state())
            if script.replaying and (steps := self._restore(kept)) is not None:
                print(
                    f"plesio: restored the script's {type(found).__name__}, which was saved when the learners had taken "
                    f"{steps} steps; the run continues after step {script.engine.arrivals.steps}",
                    file=sys.stderr,
                )

    def has(self, tensor: Tensor) -> bool:
        """Return whether this tensor is in an object's state now. An assignment to `.data` changes a tensor's address."""
        return any(x.data_ptr() == tensor.data_ptr() for kept in self._objects for x in _tensors_in(kept.state()))

    def _entries_of_run(self, found: Any) -> frozenset[str]:
        """If this is a module that contains trained weights, return its entries that belong to the run's models."""
        trained = set(map(id, self._script.engine.replica.parameters))
        if not isinstance(found, nn.Module) or trained.isdisjoint(map(id, found.parameters())):
            return frozenset()
        ids = {id(x) for model in self._script.models for x in (*model.parameters(), *model.buffers())}
        state, writable = found.state_dict(keep_vars=True), set(map(id, (*found.parameters(), *found.buffers())))
        is_plain = writable.issuperset(map(id, state.values()))  # only `load_state_dict` can restore other entries
        return frozenset(name for name, x in state.items() if is_plain and id(x) in ids)

    def _follows_run(self, found: Any) -> bool:
        """Return whether this is a model, an optimizer or a scheduler of the run. A saved state would set it back."""
        optimizer = found.optimizer if isinstance(found, LRScheduler) else found
        if isinstance(optimizer, Optimizer):
            return not parameters_of(optimizer).isdisjoint(map(id, self._script.engine.replica.parameters))
        return any(found is model for model in self._script.models)

    def follow_role(self) -> bool:
        """Return whether this learner is the first one. If it has just become that, continue the former one's state."""
        former, self._first = self._first, self._script.engine.participant.first.held
        for kept in self._objects if former != self._first else ():
            if self._first:
                self._take_over(kept)
            else:
                kept.digests = _digests(kept.state())
        return self._first

    def _take_over(self, kept: KeptObject) -> None:
        if not (self._script.engine.arrivals.steps or permissions.exists(kept.path)):  # the run has only just begun
            return
        if (saved := self._read(kept, "lacks the changes of the former first learner")) is not None:
            _merge_saved(kept, saved[1])

    def update(self) -> None:
        """Before a batch or a step that counts: undo the changes of a replay, or save the objects if it is time."""
        self.follow_role()
        if not self._objects or self._script.ignores_steps:
            return
        due, self.due, epoch = self.due, False, self._script.engine.meter.epoch
        for kept in self._objects:
            if due and not self._script.replaying:
                kept.forget_replaced()  # frees their memory
            pause_s = PAUSE_AT_EPOCH * kept.took_s if due or kept.epoch != epoch else max(SAVE_S, PAUSE * kept.took_s)
            if self._script.replaying and due:
                is_old = self._restore(kept) is not None and 0 <= kept.epoch < epoch
                kept.awaited = (epoch, 0) if is_old else None
            elif kept.awaited is not None and not self._first:
                self._catch_up(kept, epoch, *kept.awaited)
            elif time.monotonic() - kept.saved_s >= pause_s:
                self._save(kept)

    def _catch_up(self, kept: KeptObject, epoch: int, awaited: int, seen_ns: int) -> None:
        """Load the first learner's save of the epoch `awaited`. That save did not exist yet when the replay ended."""
        with contextlib.suppress(OSError):
            if epoch == awaited and (written_ns := kept.path.stat().st_mtime_ns) != seen_ns:
                kept.awaited = awaited, written_ns
                if (saved := self._read(kept, LACKS)) is not None and kept.epoch == awaited:
                    _merge_saved(kept, saved[1])
                    kept.awaited, kept.digests = None, _digests(saved[1])
        if epoch != awaited:
            kept.awaited = None
            _warn_once(kept, LACKS, "the first learner has not saved it on this machine in time")

    def before_replayed_batch(self, batches_before: int, batches: int) -> None:
        """Undo the replay's changes in the run's newest epoch, because no batch that counts may follow.

        The arguments are the batches of all learners before this pass, and with it.
        After the pass would be too late: a sum over the epoch could then be empty.
        """
        for kept in (x for x in self._objects if isinstance(x.value, dict)):
            number = self.pass_number if kept.replayed else math.inf  # the replay has not added the first pass's keys
            kept.replayed = dict.fromkeys(kept.value or [None], number) | kept.replayed  # None: marks an empty dict as seen
        if batches_before < self._script.engine.participant.units.dealt <= batches:
            for kept in self._objects:
                self._restore(kept)

    def at_exit(self) -> None:
        """Save the objects, unless the script has failed."""
        self.follow_role()
        for kept in self._objects:
            if succeeded.is_set() or self._script.engine.exit_requested:
                self._save(kept)

    def _encode(self, kept: KeptObject) -> Tensor:
        steps, epoch = self._script.engine.arrivals.steps, self._script.engine.meter.epoch
        try:
            return to_tensor([steps, type(kept.value).__name__, kept.state(), *kept.originals, kept.keys, epoch])
        except CannotSend as error:
            why = str(error).replace("value[2]", "state", 1).replace("cannot be sent", "cannot be saved")
            if isinstance(kept.value, dict) and any(hasattr(x, "state_dict") for x in kept.value.values()):
                why += ". Give each object with a state_dict as an argument of its own, and not within a dict"
            raise UserError(f"plesio cannot save the state of the script's {type(kept.value).__name__}: {why}") from error

    def _save(self, kept: KeptObject) -> None:
        if self._script.replaying or not self._first:
            return
        began_s, part = time.monotonic(), kept.path.with_suffix(f".{self._script.engine.settings.name}.part")
        kept.forget_replaced()
        if kept.of_run:
            _check_entries(kept, kept.digests)
        try:
            part.parent.mkdir(parents=True, exist_ok=True)
            with part.open("wb") as file:
                file.writelines((sealed.header(data := self._encode(kept).numpy().data), data))
                file.flush()
                os.fsync(file.fileno())
            part.replace(kept.path)
        except OSError as error:
            _warn_once(kept, "could not be saved, so a restart would get an older state", error)
        kept.saved_s, kept.epoch, kept.awaited = time.monotonic(), self._script.engine.meter.epoch, None
        kept.took_s = kept.saved_s - began_s

    def _restore(self, kept: KeptObject) -> int | None:
        """Load the saved state. Returns the number of all learners' steps at that save; None if there is no such state."""
        if (saved := self._read(kept, "begins anew")) is None:
            return None
        _load(kept, saved[1])
        for key, number in kept.replayed.items():
            if number < self.pass_number and key not in saved[1]:  # only a replayed epoch has added it
                kept.value.pop(key, None)
        kept.loaded = dict(_mutable_parts(kept.value))  # the script can now give these parts other names
        kept.digests = _digests(kept.state())
        if isinstance(kept.value, dict):  # the script may have just added a key for its next epoch
            kept.digests = {key: kept.digests[key] for key in saved[1]}
        return saved[0]

    def _read(self, kept: KeptObject, otherwise: str) -> tuple[int, Any] | None:
        """Return (steps, state) of the last save. Without a save, warn of the consequence `otherwise`, and return None."""
        try:
            if (data := sealed.content(kept.path.read_bytes())) is None:
                raise PlesioError(f"{kept.path} does not match its checksum")
            steps, kind, state, *paths = values.decode(bytearray(data))
        except (OSError, PlesioError) as error:
            _warn_once(kept, f"{otherwise}, because this machine has no saved state of it", error)
            return None
        if kind != type(kept.value).__name__:
            raise UserError(
                f"the run has saved a {kind} where the script now registers a {type(kept.value).__name__}; register the "
                f"objects in the same order as before, or delete {kept.path.parent} to discard all their saved states"
            )
        kept.epoch = paths.pop() if paths and isinstance(paths[-1], int) else -1
        keys = paths.pop() if paths and isinstance(paths[-1], list) else []  # older files have none
        kept.originals = {path: kept.originals[path] for path in paths if path in kept.originals}
        for key in set(kept.keys).intersection(kept.value if kept.keys else ()).difference(keys):
            state.setdefault(key, kept.value[key])  # the user has added this entry to the script since that save
        return int(steps), state


def _merge_saved(kept: KeptObject, saved: Any) -> None:
    """Load the entries of a saved state that this learner has not changed itself."""
    loaded = kept.loaded
    kept.forget_replaced()
    own, kept.loaded = kept.state(), loaded  # the script may have other names for the parts that it got from a restore
    merged = _merged(own, saved, kept.digests)
    if _digests(merged) != _digests(own):
        _load(kept, merged)


def _load(kept: KeptObject, state: Any) -> None:
    if isinstance(found := kept.value, dict):
        devices = {key: x.device for key, x in found.items() if isinstance(x, Tensor)}
        targets = {path: x for path, x in _mutable_parts(found) if kept.loaded.get(path) is x} | kept.originals
        state = {key: _written_into(targets, f"/{key!r}", x) for key, x in state.items()}
        for key in _deleted(found, state, kept.digests):
            del found[key]
        for key, x in state.items():  # `update` would add to a Counter
            found[key] = x.to(devices.get(key, "cpu")) if isinstance(x, Tensor) else x
    elif not kept.of_run:
        found.load_state_dict(state)
    else:  # `load_state_dict` would call the hooks of the run's model, as if the script loaded a checkpoint
        _check_entries(kept, state)
        buffers.write(state, kept.state())


def _check_entries(kept: KeptObject, earlier: dict[str, Any]) -> None:
    if other := sorted(earlier.keys() ^ kept.state().keys()):
        raise UserError(
            f"the script's {type(kept.value).__name__} has gained or lost the entry {other[0]!r}, so a restart cannot "
            "restore it; create all its entries before you call run.register_for_checkpointing(...)"
        )


def _mutable_parts(state: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    parts = state.items() if isinstance(state, dict) else enumerate(state) if isinstance(state, list | tuple) else ()
    for key, part in parts:
        if isinstance(part, MUTABLE):
            yield (inner := f"{path}/{key!r}"), part
            yield from _mutable_parts(part, inner)
        elif type(part) is tuple:
            yield from _mutable_parts(part, f"{path}/{key!r}")


def _fits(new: Any, old: Any) -> bool:
    """Can the tensor or array `old` take the values of `new` without a loss? An integer would lose a float's fraction."""
    return bool(old.shape == new.shape and old.dtype == new.dtype)


def _written_into(originals: dict[str, Any], path: str, new: Any) -> Any:
    """Give the original at this path the content of `new`, and return it. Without such an original, return `new`.

    The script may have other names for the original, as with a registered `ema.state_dict()`.
    """
    if type(new) is tuple:
        return tuple(_written_into(originals, f"{path}/{index}", x) for index, x in enumerate(new))
    old = originals.get(path)
    if old is new or not any(isinstance(old, kind) and isinstance(new, kind) for kind in MUTABLE):
        return new
    if isinstance(old, list):
        old[:] = [_written_into(originals, f"{path}/{index}", x) for index, x in enumerate(new)]
    elif isinstance(old, dict | set):
        new = {key: _written_into(originals, f"{path}/{key!r}", new[key]) for key in new} if isinstance(old, dict) else new
        old.clear()
        old.update(new)
    elif isinstance(old, Tensor) and _fits(new, old) and not (old.is_sparse or 0 in old.stride()):
        old.data.copy_(new)
    elif isinstance(old, np.ndarray) and _fits(new, old) and old.flags.writeable:
        old[...] = new
    else:
        return new
    return old


def _digests(state: Any) -> Any:
    """Return a digest of the value; for a dict, a dict with the digests of its entries."""
    if isinstance(state, dict):
        return {key: _digests(x) for key, x in state.items()}
    return hashlib.sha256(to_tensor([state]).numpy().data).digest()


def _deleted(own: dict[Any, Any], saved: dict[Any, Any], digests: dict[Any, Any]) -> list[Any]:
    """Return the keys that the saving learner has deleted. An entry that this learner has added or changed is not one."""
    return [key for key in own if key not in saved and key in digests and _digests(own[key]) == digests[key]]


def _merged(own: Any, saved: Any, digests: Any) -> Any:
    """Return the saved state, but with the own entries that have changed since `digests` was computed."""
    if not all(isinstance(x, dict) for x in (own, saved, digests)):
        return saved if _digests(own) == digests else own
    merged = copy.copy(own)  # keeps the class, such as defaultdict, and the versions that torch notes in a state
    for key in _deleted(own, saved, digests):
        del merged[key]
    for key, x in saved.items():
        if key in own or key not in digests:  # else this learner has deleted the entry
            merged[key] = _merged(own[key], x, digests.get(key)) if key in own else x
    return merged


def _warn_once(kept: KeptObject, problem: str, error: Exception | str) -> None:
    if problem not in kept.warned:
        kept.warned |= {problem}
        logs.warn(f"the script's registered {type(kept.value).__name__} {problem} ({error})")


def _tensors_in(state: Any) -> Iterator[Tensor]:
    if isinstance(state, Tensor) and not state.is_sparse:
        yield state
    for part in state.values() if isinstance(state, dict) else state if isinstance(state, (list, tuple)) else ():
        yield from _tensors_in(part)
