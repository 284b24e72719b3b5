"""Saves and restores the state that a script gives to `run.register_for_checkpointing`, such as an EMA or a best score.

The first learner saves each object in a file of its own. A learner that joins late loads these files.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from plesio import values
from plesio.errors import CannotSend, PlesioError, UserError
from plesio.processes import logs
from plesio.processes.launcher import succeeded
from plesio.training.learner.loop import LearnerEngine
from plesio.training.prepared.schedules import parameters_of, unwrap
from plesio.training.tensors.optimizers import to_tensor

SAVE_S = 1.0  # the shortest time between two saves within an epoch
PAUSE, PAUSE_AT_EPOCH = 50, 5  # the time until the next save, as a multiple of the time that the last save took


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
    saved_s: float = 0.0  # when the last save ended
    took_s: float = 0.0
    warned: bool = False


def check_objects(objects: Sequence[Any]) -> None:
    """Raise UserError unless the state of each object can be saved and restored."""
    for found in objects:
        if not isinstance(found, dict) and not (hasattr(found, "state_dict") and hasattr(found, "load_state_dict")):
            raise UserError(
                f"run.register_for_checkpointing(...) cannot restore a {type(found).__name__}; give it objects with "
                "`state_dict` and `load_state_dict`, or a dict, such as {'step': 0, 'best': math.inf}"
            )


class KeptState:
    """The registered objects of a script. Owned by the main thread.

    `addresses`: where their tensors are in memory. `due`: whether a pass has begun, or a step was ignored, since `update`.
    """

    def __init__(self, script: KeepingScript) -> None:
        self._script = script
        self._objects: list[KeptObject] = []
        self.addresses: set[int] = set()
        self.due = False

    def register(self, objects: Sequence[Any]) -> None:
        """Keep these objects from now on. In a learner that has joined late, restore them at once."""
        script, spec = self._script, self._script.engine.arrivals.spec
        assert spec is not None
        run = round(spec.started_unix_s * 1000)  # the folder of `plesio join` can serve several runs
        of_models = {p.data_ptr() for p in script.engine.replica.parameters if p.numel()}
        for found in (x for x in objects if not self._follows_run(unwrap(x))):
            addresses = {tensor.data_ptr() for tensor in _tensors_in(_state_of(found))}
            if addresses & of_models:
                raise UserError(
                    f"the state of this {type(found).__name__} contains weights of a model that run.prepare(...) got, and "
                    "restoring it would undo training; give run.register_for_checkpointing(...) only the copy of the model"
                )
            self.addresses |= addresses
            kept = KeptObject(found, Path(os.environ["PLESIO_RUN_DIR"], "script-state", f"{run}-{len(self._objects)}"))
            self._objects.append(kept)
            self._encode(kept)  # refuse now what a later save would refuse
            if script.replaying and (steps := self._restore(kept)) is not None:
                print(
                    f"plesio: restored the script's {type(found).__name__}, which was saved after {steps} of the "
                    f"{script.engine.arrivals.steps} steps that all learners have taken",
                    file=sys.stderr,
                )

    def _follows_run(self, found: Any) -> bool:
        """Return whether this is a model, an optimizer or a scheduler of the run. A saved state would set it back."""
        optimizer = found.optimizer if isinstance(found, LRScheduler) else found
        if isinstance(optimizer, Optimizer):
            return not parameters_of(optimizer).isdisjoint(map(id, self._script.engine.replica.parameters))
        return any(found is model for model in self._script.models)

    def update(self) -> None:
        """Before a batch or a step that counts: undo the changes of a replay, or save the objects if it is time."""
        if not self._objects or self._script.ignores_steps:
            return
        due, self.due = self.due, False
        for kept in self._objects:
            pause_s = PAUSE_AT_EPOCH * kept.took_s if due else max(SAVE_S, PAUSE * kept.took_s)
            if self._script.replaying and due:
                self._restore(kept)
            elif time.monotonic() - kept.saved_s >= pause_s:
                self._save(kept)

    def at_exit(self) -> None:
        """Save the objects, unless the script has failed."""
        for kept in self._objects:
            if succeeded.is_set() or self._script.engine.exit_requested:
                self._save(kept)

    def _encode(self, kept: KeptObject) -> Tensor:
        try:
            return to_tensor([self._script.engine.arrivals.steps, type(kept.value).__name__, _state_of(kept.value)])
        except CannotSend as error:
            raise UserError(f"plesio cannot save the state of the script's {type(kept.value).__name__}: {error}") from error

    def _save(self, kept: KeptObject) -> None:
        if self._script.replaying or not self._script.engine.participant.first.held:
            return
        began_s, part = time.monotonic(), kept.path.with_suffix(f".{self._script.engine.settings.name}.part")
        try:
            part.parent.mkdir(parents=True, exist_ok=True)
            with part.open("wb") as file:
                file.write(self._encode(kept).numpy().data)
                file.flush()
                os.fsync(file.fileno())
            part.replace(kept.path)
        except OSError as error:
            _warn_once(kept, f"could not be saved, so a restart would get an older state: {error}")
        kept.saved_s = time.monotonic()
        kept.took_s = kept.saved_s - began_s

    def _restore(self, kept: KeptObject) -> int | None:
        """Load the saved state. Returns the number of all learners' steps at that save; None if there is no such state."""
        try:
            steps, kind, state = values.decode(bytearray(kept.path.read_bytes()))
        except (OSError, PlesioError) as error:
            _warn_once(kept, f"begins anew, because this machine has no saved state of it ({error})")
            return None
        if kind != type(kept.value).__name__:
            raise UserError(
                f"the run has saved a {kind} where the script now registers a {type(kept.value).__name__}; register the "
                f"objects in the same order as before, or delete {kept.path.parent}"
            )
        if isinstance(kept.value, dict):
            devices = {key: x.device for key, x in kept.value.items() if isinstance(x, Tensor)}
            kept.value.update({k: x.to(devices.get(k, "cpu")) if isinstance(x, Tensor) else x for k, x in state.items()})
        else:
            kept.value.load_state_dict(state)
        return int(steps)


def _warn_once(kept: KeptObject, problem: str) -> None:
    if not kept.warned:
        kept.warned = True
        logs.warn(f"the {type(kept.value).__name__} that the script has registered for checkpointing {problem}")


def _state_of(found: Any) -> Any:
    return found if isinstance(found, dict) else found.state_dict()


def _tensors_in(state: Any) -> Iterator[Tensor]:
    if isinstance(state, Tensor) and not state.is_sparse:
        yield state
    for part in state.values() if isinstance(state, dict) else state if isinstance(state, (list, tuple)) else ():
        yield from _tensors_in(part)
