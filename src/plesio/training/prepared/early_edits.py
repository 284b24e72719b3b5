"""Handles weights that a script changes before its first step, as `nn.init` or ActNorm does, or between two epochs."""

from __future__ import annotations

import math
import sys
from typing import NamedTuple

import torch

from plesio.processes import logs
from plesio.training.learner.loop import LearnerEngine
from plesio.training.protocol import LOST_CHANGE, MODELS_DIFFER
from plesio.training.tensors import buffers
from plesio.training.tensors.models import in_words
from plesio.training.tensors.optimizers import export_state, load_state

LATE_VERSIONS = 3  # a change takes up to two versions to reach the run, and a step can make one more after a roll-back
DIFFERENT = (
    "the script has changed {!r} between run.prepare(...) and its first step, and the change differs between learners. So "
    f"{MODELS_DIFFER}, and the training gets worse. Initialize the model before `prepare`. If a layer initializes "
    "itself from its first batch, as ActNorm does, call the model on a batch before `prepare`. An embedding with "
    "`max_norm` also changes its weights; limit their norms after each step instead"
)
UNDONE = (
    "the script has changed {!r} between run.prepare(...) and its first step. This learner has joined a run that had "
    "begun, so it keeps the run's weights instead"
)
BETWEEN_EPOCHS = (
    "the script has changed {!r} between two epochs, for example to prune or reset it. With local steps, such a change is "
    "merged like training, so it does not stay exact: pruned weights do not stay zero. Apply a mask in the forward pass, "
    "use `--strategy sync`, or start a new run for each stage"
)
NOT_ALIKE = (
    "the script has changed {!r} between two epochs, and the change differs between learners. So "
    f"{MODELS_DIFFER}, and the training gets worse. If the change is random, make it in `with torch.random.fork_rng():`, "
    "after `torch.manual_seed(epoch)`. If it depends on data, give each learner the same data. Then start a new run"
)
ROLLED_BACK = (
    "the script has changed {!r} before an epoch, and then a fault has set the run back to an earlier snapshot. "
    f"So {LOST_CHANGE}. Check the model, or start a new run for each stage"
)


class WeightChange(NamedTuple):
    """Describes how the script has changed its weights, so that learners can check whether all have made the same change.

    `total`: the sum of all values in the changed parameters, after the change.
    `tolerance`: by how much two learners' totals may differ, because their hardware can round differently.
    """

    name: str  # of one changed parameter
    key: str  # the same for all learners that have changed this version
    total: float
    tolerance: float

    @classmethod
    def of(cls, engine: LearnerEngine, names: list[str], key: str, precision: float) -> WeightChange:
        """Describe a change of these parameters. `precision`: the tolerance, as a share of their norm."""
        values = [engine.replica.parameters[engine.replica.layout.names.index(x)].detach() for x in names]
        tolerance = max(precision, _eps(values[0])) * math.hypot(*(float(x.float().norm()) for x in values))
        return cls(names[0], key, sum(float(x.float().sum()) for x in values), tolerance)

    def differs(self, engine: LearnerEngine) -> bool:
        """Report `total` to the coordinator, and return whether it differs from the first total reported for `key`.

        Differences up to `tolerance` do not count. The learner handles incoming messages while it waits for the answer.
        """
        engine.share(self.key, (self.total,))
        first = engine.ask_part(self.key, 1)
        return first is not None and bool(first.sums) and abs(first.sums[0] - self.total) > self.tolerance


class EarlyEdits:
    """Undoes such changes in a learner that joins late. Warns if they differ between learners in synchronous rounds."""

    def __init__(self, engine: LearnerEngine) -> None:
        self._engine, self._edits = engine, engine.participant.edits
        self._late = engine.participant.came_late
        self._sums: dict[str, float] = {}  # the checksums after plesio's last change; empty after the first step
        self._measures: dict[str, tuple[float, float]] = {}  # see `buffers.measure`; empty in a late learner
        self._found: WeightChange | None = None
        if not engine.replica.layout.places:  # the ranks of a learner could disagree
            self._mark()
            engine.replica.on_written, self._edits.on_resume = self._mark, self._check

    def _mark(self) -> None:
        replica = self._engine.replica
        self._sums = self._edits.checksums()
        if self._late and replica.kind != "local":  # with local steps, `anchor` has these values already
            replica.layout.gather(replica.parameters, replica.anchor)
        elif not self._late:
            self._measures = dict(zip(replica.layout.names, map(buffers.measure, replica.parameters), strict=True))

    def _exceeds_rounding(self, name: str) -> bool:
        """Return False for the rounding errors that an undone change leaves, as after a finite difference."""
        replica, before = self._engine.replica, self._measures[name]
        now = buffers.measure(replica.parameters[replica.layout.names.index(name)])
        return not math.dist(now, before) <= 1e-5 * max(1.0, before[1])

    def _check(self) -> None:
        replica, now = self._engine.replica, self._edits.checksums()
        names = [x for x in replica.layout.names if now.get(x) != self._sums.get(x)]
        if names and self._late:
            replica.layout.scatter(replica.anchor, replica.parameters)
            print(f"plesio: {UNDONE.format(in_words(names[0]))}", file=sys.stderr)
        elif replica.kind == "replicated" and (names := [x for x in names if self._exceeds_rounding(x)]):
            self._found = self._found or WeightChange.of(self._engine, names, "edits before the first step", 1e-5)

    def end(self) -> None:
        """Call this before each step of the script."""
        if self._sums:
            self._check()
            self._sums = {}
            self._engine.replica.on_written = self._edits.on_resume = lambda: None

    def compare(self) -> None:
        """Warn if another learner has made other changes. Call this after each step, because it handles messages."""
        found, self._found = self._found, None
        if found is not None and found.differs(self._engine):
            logs.warn(DIFFERENT.format(in_words(found.name)))


class EpochEdits:
    """Warns once if the script changes trained weights between two passes over its data, and that does harm.

    It does with local steps, and in synchronous rounds if the learners make different changes.
    It compares norms, because a change that is undone can leave rounding errors, as with schedule-free optimizers.
    """

    def __init__(self, engine: LearnerEngine) -> None:
        self._engine, self._replica, self._warned = engine, engine.replica, False
        self._norms: dict[str, torch.Tensor] = {}  # at the end of the last pass; empty if plesio has written since
        self._steps = 0
        self._found: WeightChange | None = None
        self._newest: tuple[str, int, int] | None = None  # the last changed tensor, and its version's lineage and number
        self._buffers = {} if engine.participant.came_late else self._buffer_sums()  # at the end of the last pass

    def _buffer_sums(self) -> dict[str, tuple[float, float]]:
        found = {} if self._replica.layout.places else self._replica.buffers
        frozen = buffers.frozen(found)
        return buffers.byte_sums({name: x for name, x in found.items() if name not in frozen})

    def _measure(self) -> dict[str, torch.Tensor]:
        layout, parameters = self._replica.layout, self._replica.parameters
        return {x: parameters[i].detach().norm(1) for i, x in enumerate(layout.names) if x not in layout.untrained}

    def after_pass(self, steps: int) -> None:
        """Call this after a pass in which the script has trained. `steps`: how often its optimizers have stepped so far."""
        self._buffers = self._buffer_sums()
        if self._replica.kind != "served" and not (self._warned or self._replica.layout.places):
            self._norms, self._steps = self._measure(), steps
            self._replica.on_written = self._norms.clear

    def before_pass(self, steps: int) -> None:
        now = self._measure() if self._norms and steps == self._steps else {}
        changed = [x for x, norm in now.items() if (norm - self._norms[x]).abs() > max(1e-4, 2 * _eps(norm)) * norm]
        self._norms.clear()
        before, self._buffers = self._buffers, {}
        edited = [*changed, *(x for x, sum in (self._buffer_sums() if before else {}).items() if sum != before.get(x))]
        if edited and (base := self._engine.push_log.base) is not None:
            self._newest = edited[0], base.lineage, base.number
        if changed and self._replica.kind == "local":
            self._warned = True
            logs.warn(BETWEEN_EPOCHS.format(in_words(changed[0])))
        elif changed:
            self._found = WeightChange.of(self._engine, changed, f"edits of {self._engine.push_log.base}", 1e-3)

    def compare(self) -> None:
        """Warn if another learner has made another change. Call this after each step, because it handles messages."""
        found, self._found = self._found, None
        if found is not None and found.differs(self._engine):
            self._warned = True
            logs.warn(NOT_ALIKE.format(in_words(found.name)))
        if self._newest is not None and (base := self._engine.push_log.base) is not None:
            name, lineage, number = self._newest
            if base.lineage != lineage and base.number <= number + LATE_VERSIONS:
                self._newest = None
                logs.warn(ROLLED_BACK.format(in_words(name)))


def _eps(tensor: torch.Tensor) -> float:
    return torch.finfo(tensor.dtype).eps


class ReplayedEdits:
    """Undoes changes of the weights between the epochs of a replay, such as a reset. The run's model has had them already.

    In synchronous rounds, this includes the optimizers' states.
    Only a change before an epoch that no learner has trained on is still due.
    """

    def __init__(self, engine: LearnerEngine) -> None:
        self._replica = engine.replica
        self._kept: dict[str, torch.Tensor] = {}  # the model at the end of the last pass; empty if plesio has written since
        self._undone: dict[str, torch.Tensor] = {}  # the model with the script's changes
        self._optimizers: list[torch.optim.Optimizer] = []  # whose states these two contain

    def _tensors(self) -> dict[str, torch.Tensor]:
        return {**dict(zip(self._replica.layout.names, self._replica.parameters, strict=False)), **self._replica.buffers}

    def _copy(self) -> dict[str, torch.Tensor]:
        frozen = buffers.frozen(self._replica.buffers)
        if frozen and self._replica.frozen.edited:  # they can be large, so they are copied only if the run has changed them
            frozen = {}
        found = self._tensors() | export_state(self._optimizers, self._replica.parameters)
        return {name: x.detach().to("cpu", copy=True) for name, x in found.items() if name not in frozen}

    def _write(self, copy: dict[str, torch.Tensor]) -> None:
        model = self._tensors()
        buffers.write({name: x for name, x in copy.items() if name in model}, model)
        load_state({name: x for name, x in copy.items() if name not in model}, self._optimizers, self._replica.parameters)

    def after_pass(self) -> None:
        """Call this after each pass of a replay."""
        if not self._replica.layout.places:  # the ranks of a learner could disagree
            self._optimizers = list(self._replica.optimizers.steppers) if self._replica.kind == "replicated" else []
            self._kept = self._copy()
            self._replica.on_written = self._kept.clear

    def undo(self) -> None:
        """Call this before each pass, before the learner handles any message."""
        if self._kept:
            self._undone = self._copy()
            self._write(self._kept)
            self._kept.clear()

    def settle(self, *, due: bool) -> None:
        """Call this when a pass knows its epoch. `due`: whether the changes that `undo` has undone must be made again."""
        undone, self._undone = self._undone, {}
        if due and undone:
            self._write(undone)
