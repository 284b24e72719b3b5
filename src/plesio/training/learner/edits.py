"""Keeps the learners equal in synchronous rounds if the script edits its weights between two steps, as WGAN's `clamp_` does.

Such a script must run its own lines once for each version. So a learner without a batch holds a version back until its
script steps on a filler, and a learner uploads its state only after these lines. See docs/decisions/0016.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from plesio.processes import logs
from plesio.records import Version
from plesio.training.core.versions import VersionMade
from plesio.training.learner.drift import DriftCheck
from plesio.training.learner.optimizer_objects import state_versions
from plesio.training.learner.replica import Replica
from plesio.training.tensors import buffers, shards
from plesio.training.tensors.models import in_words
from plesio.training.tensors.optimizers import read_step

TABLE_STEPS = 20  # sparse tables can be huge, so they are only compared in this many first steps
STATE_STEPS = 3  # optimizers' states are compared in this many first steps; a change between epochs needs no fillers
MISSED = "it has applied a step without the script's change of the weights"
UNEQUAL = (
    "the script changes weights outside of its optimizer, for example with clamp_ or a moving average, and this learner has "
    "not made that change exactly once for each step. So its weights, and maybe the saved ones, differ from those of the "
    "other learners. Make the change in the `step` of a subclass of the optimizer, or use `--strategy localsgd`"
)
MERGED = (
    "the script changes {!r} after the optimizer's step, for example with clamp_ or as a moving average. A schedule-free "
    "optimizer's `eval()` does that, too. plesio merges such changes like those of the optimizer. So the model after each "
    "epoch and in model.safetensors can lie outside of a limit, or differ from an exact average. If that matters, repeat "
    "the change before you use these weights, or use `--strategy sync`. Make a statistic, such as a variance, a buffer "
    "with `register_buffer`, or momentum can spoil it"
)


class WeightEdits:
    """Notices when the script edits the weights, and postpones work that must wait for the edit. Owned by the main thread.

    `seen`: whether any learner's script has edited its weights.
    `fills`: whether a loader can give the script fillers, which are batches whose gradients are zero.
    `held`: a version and its decoded value. The learner applies this version only when the script steps on a filler.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica, self.drift = replica, DriftCheck(replica.layout, replica.parameters)
        self.seen = self.fills = False
        self.held: tuple[VersionMade, Any] | None = None
        self.deferred: list[Callable[[], None]] = []
        self.on_resume: Callable[[], None] = lambda: None
        self._sums: dict[str, float] | None = None  # the `checksums` after plesio's last change; None: compared already
        self._edited = ""  # the name of a parameter that the script edits, and that has an optimizer
        self._steps = 0
        self._in_step = False
        self._fresh = False  # whether the script's step under way has applied a version
        self._owed = False  # whether the model has a version, and no step of the script has returned since
        self._undoes = False  # whether the script's next edits follow no version; `replica.anchor` has the weights
        self._warned = False

    def checksums(self) -> dict[str, float]:
        """Return a number for each parameter, which changes with its values."""
        replica, skipped = self._replica, self._replica.layout.sparse if self._steps > TABLE_STEPS else ()
        names = replica.layout.names
        own = {names[i]: shards.local(p).detach() for i, p in enumerate(replica.parameters) if i not in skipped}
        marks = {name: mark for name, mark in buffers.marks(replica.buffers).items() if mark == mark}  # without NaN
        return {**buffers.checksums(own, wide_below=1 << 14), **marks}

    def _with_states(self) -> dict[str, float]:
        optimizers = self._replica.optimizers.steppers
        return {**self.checksums(), **state_versions(optimizers if self._steps <= STATE_STEPS * len(optimizers) else [])}

    def _compare(self) -> list[str]:
        """Return the parameters and optimizer states that the script has edited since plesio's last change."""
        if self._sums is None:
            return []
        names = [name for name, now in self._with_states().items() if now != self._sums.get(name, now)]
        if names:
            layout, self._sums = self._replica.layout, None
            self._edited = next((x for x in names if x in layout.names and x not in layout.untrained), self._edited)
            self._replica.optimizers.edited = True
            self.seen = not layout.places  # the ranks of a learner could disagree, so they only warn
        return names

    def _warn(self) -> None:
        if not self._warned:
            self._warned = True
            logs.warn(UNEQUAL)

    def resume(self) -> None:
        """Call this when the script's lines after its step have run. Undoes edits that follow no version, or uploads."""
        self.on_resume()
        replica, undoes, self._undoes = self._replica, self._undoes, False
        if undoes and (names := self._compare()):
            for index, parameter in enumerate(replica.parameters):
                parameter.data.copy_(replica.layout.view(replica.anchor, index))
            if any(name.startswith(buffers.FROZEN) for name in names):
                self._warn()
        while self.deferred:
            self.deferred.pop(0)()

    @contextmanager
    def stepping(self, ignored: bool = False) -> Iterator[None]:
        """Within this block, the script is in `optimizer.step()`. If no version needs its next edits, `resume` undoes them.

        This is so after a step that is `ignored`, as in a replay, and after a step in which the learner has joined again.
        """
        replica = self._replica
        self.resume()
        self._compare()
        self._in_step = True
        try:
            yield
            if ignored or (self.seen and replica.optimizers.paused):
                self._keep_weights()
        finally:
            self._in_step = self._fresh = self._owed = False

    def before_replayed_batch(self) -> None:
        """Let `resume` undo the edits that the script makes before its step on this batch, such as a weight decay."""
        self.resume()
        if self.held is None:
            self._compare()
            self._keep_weights()

    def _keep_weights(self) -> None:
        replica = self._replica
        if replica.kind == "replicated" and not (self._owed or replica.layout.places):
            replica.layout.gather(replica.parameters, replica.anchor)
            self._sums, self._undoes = self.checksums(), True

    def after_script(self, work: Callable[[], None]) -> None:
        """Do work that reads the weights: now, or in `resume` if the script is about to edit them."""
        if self.seen and self._fresh:
            self.deferred.append(work)
        else:
            work()

    def holds(self, made: VersionMade, value: Any) -> bool:
        """Return True, and keep the version in `held`, if the script must first repeat its edit in a filler step.

        Call this only if the learner has neither a batch nor a push under way.
        """
        if not self.fills or made.kind != "gradient" or not any(read_step(made.step).groups):
            return False
        self._compare()
        self.held = (made, value) if self.seen else None
        return self.seen

    def before_version(self) -> None:
        """Call this before plesio applies a version."""
        self._compare()
        self._sums = None

    def before_load(self, version: Version) -> None:
        """Call this before plesio loads a state file, which has all edits up to its version."""
        self._replica.frozen.before_load(version.lineage, self._replica.kind == "replicated")
        self.before_version()
        self._owed = self._fresh = False

    def applied(self, made: VersionMade, goes_on: bool, leaving: bool) -> bool:
        """Record a step on a mean gradient. Return whether the learner lacks an edit, and must load the others' weights.

        `goes_on`: whether the next round is synchronous, too, or the run ends. `leaving`: whether the script has ended.
        """
        replica, step = self._replica, read_step(made.step)
        self.drift.compare(step.sums, made.version.number - 1)
        self._sums = self._with_states() if goes_on and not replica.optimizers.edited else None
        if not any(step.groups):
            return False
        lacks = (step.edited or replica.optimizers.edited) and (self._owed or (made.final and not self._in_step))
        self.seen |= step.edited and not replica.layout.places
        self._steps += 1
        replica.frozen.count_step()
        self._owed, self._fresh = goes_on, self._in_step and goes_on
        if self._edited and not goes_on:
            logs.warn(MERGED.format(in_words(self._edited)))
        if not (lacks and goes_on) or leaving:
            return False
        # With several optimizers, a learner that joins again could step another one than the other learners.
        if made.final or len(replica.optimizers.optimizers) > 1 or replica.layout.places:
            self._warn()
            return False
        return True
