"""Whether this learner is the one that prints and saves for the run; see Run.first."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from plesio.processes import logs
from plesio.training import restarts
from plesio.training.core.effects import SetFirst
from plesio.training.protocol import FIRST_DIED, HANDS_OVER, TAKES_OVER

TOO_LATE = (
    f"{FIRST_DIED}, but this learner's script had already found `run.first` false for the last time. So files "
    "that the script saves under `if run.first:` may be missing or old; use model.safetensors in the run's folder instead. "
    "Read `run.first` right before each save, and do not keep its value in a variable"
)
NOT_SAVED = (
    "the script of the first learner (`run.first`) ended before the training did, so its files and results lack this "
    "learner's last {} steps; model.safetensors in the run's folder has them. A few steps are usual after a restart. "
    "If there are many, the script probably counts its steps itself. This learner's counter and schedule then began anew, "
    "which can make that model worse, and the run can have more or fewer steps than planned. Compare the two models, and "
    "use `run.step`"
)
SAVED_AGAIN = (
    "`run.first` moved to a restarted learner after the first learner's script had ended. The restarted learner has "
    "missed earlier results. So if the script saves its best model, it may have overwritten that model with a worse one. "
    "To prevent that, give the best score to `run.register_for_checkpointing`, and save only when it improves"
)
TRAINED_ON = (
    "the script of the first learner (`run.first`) has ended, but this learner's script trained further epochs, and became "
    "the first. So it may have saved again, and only its log shows its results. To end all scripts after the same epoch, "
    "count epochs, not `run.step`. For early stopping, do not shuffle the held-out data, and evaluate without random numbers"
)


class FirstRole:
    """Tracks whether this learner is the first learner, whose script saves the files.

    If the first learner dies, its successor has the role at once, even while its script validates. If the first learner's
    script ends by itself, the successor gets the role only with its next step. Otherwise both would save one result.
    `on_change`: gets the new value of `saves`. It runs on the main thread, or on the connection's thread.
    `steps`: returns how many steps this learner has taken.
    `restores_best`: whether plesio restores the best score in a restarted script, as it does for trainers.
    """

    def __init__(self, name: str, steps: Callable[[], int] = lambda: 0) -> None:
        self._name = name
        self._steps = steps
        self._unsaved_from: int | None = None  # `steps()` when the first learner's script ended, if no other one saves
        self._inherited_at: int | None = None  # `steps()` when this learner got the role because that script had ended
        self._told = name in ("learner-0", "pool-0")  # owned by the main thread
        self.took_over = False  # whether the last holder has died; owned by the connection's thread
        self._announced = self._saw_less = self.restores_best = False
        self.epoch = -1  # of this learner's newest step; -1 unless the DataLoader ends that step's loop
        self._first_epochs = 0  # see SetFirst.epochs
        self.on_change: Callable[[bool], None] = lambda saves: None
        self._ending = self._former_terminated = False  # whether this learner, or the last holder, has got SIGTERM
        self._saved: set[str] = set()  # the paths that `keep_copy` has handled
        self._copies: Path | None = None  # the folder with its copies, if it has made any

    @property
    def held(self) -> bool:
        return self._told or (self.took_over and not (self._ending and self._former_terminated))

    @property
    def adds_nothing(self) -> bool:
        """Whether this learner has taken no step since it got the role from a script that ended and saved by itself."""
        return self._inherited_at == self._steps() and not self.took_over

    @property
    def saves(self) -> bool:
        """Whether this learner's script must save now. accelerate's main process must agree with this."""
        return self.held and not self.adds_nothing

    def on_sigterm(self) -> None:
        """Do not take the role from a learner that has got SIGTERM at the same time, because both would save."""
        self._ending = True
        if self.took_over:
            self.on_change(self.saves)

    def after_step(self) -> None:
        restarts.has_stepped = True
        if self._inherited_at is not None:
            self.on_change(self.saves)

    @property
    def _has_trained_on(self) -> bool:
        return self._told and 0 < self._first_epochs <= self.epoch

    @property
    def _may_replace_best(self) -> bool:
        return (self.held and self._saw_less and not self.restores_best) or self._has_trained_on

    def on_arrival(self, message: SetFirst, came_late: bool, restarted: bool) -> None:
        """Take the role if its holder has died. Called on the connection's thread."""
        if self._ending:
            return
        first = _gives_role(message, came_late or restarted)  # `came_late` is not known yet while a learner joins
        if first and (message.died or restarted) and not self._announced:
            reason = f"{FIRST_DIED}, so " if message.died else ""
            print(f"plesio: {reason}{self._name} {TAKES_OVER}", file=sys.stderr, flush=True)
        elif self._announced and not first:
            print(f"plesio: {self._name} {HANDS_OVER}", file=sys.stderr, flush=True)
        self._announced = first and (message.died or restarted or self._announced)
        if first and message.died:
            self._former_terminated = message.terminated
            self.on_change(True)
        self.took_over = first and (message.died or self.took_over)

    def on_handled(self, message: SetFirst, came_late: bool) -> None:
        """Take or give up the role. Called on the main thread, when the script calls plesio."""
        before, self._told = self._told, _gives_role(message, came_late)
        if self._told and not before and message.epochs:
            self._inherited_at = self._steps()
        self.on_change(self.saves)
        self._saw_less |= message.saw_less
        self._first_epochs = message.epochs or self._first_epochs
        if message.first and not self._told and self._unsaved_from is None:
            self._unsaved_from = self._steps()

    def keep_copy(self, path: str) -> None:
        """Copy a file into the run's folder if it may be the former first learner's best model.

        Call this before the script replaces the file. plesio cannot tell whether the old or the new file is the better one.
        """
        if not self._may_replace_best or path in self._saved:
            return
        self._saved.add(path)
        if os.path.isfile(path):
            folder = Path(os.environ["PLESIO_RUN_DIR"], "replaced")
            part = folder / f".{self._name}.part"
            names = (folder / f"{number}-{Path(path).name}" for number in itertools.count(1))
            try:
                folder.mkdir(0o700, exist_ok=True)
                shutil.copy2(path, part)
                part.rename(next(name for name in names if not name.exists()))
                self._copies = folder
            except OSError as error:
                with contextlib.suppress(OSError):
                    part.unlink()
                logs.warn(f"`run.first` has moved, and plesio cannot keep a copy of the former {path}: {error.strerror}")

    def check_end(self, last_seen: bool | None) -> None:
        """Warn if a saved model may be missing or wrong. `last_seen`: the last `run.first` that the script has read."""
        if self.took_over and last_seen is False and not self._ending:
            logs.warn(TOO_LATE)
        elif self._unsaved_from is not None and (unsaved := self._steps() - self._unsaved_from):
            logs.warn(NOT_SAVED.format(unsaved))
        elif self._has_trained_on or self._copies is not None or (last_seen and self._may_replace_best):
            copies = f". The files that `torch.save` has replaced are in {self._copies}" if self._copies else ""
            logs.warn((TRAINED_ON if self._has_trained_on else SAVED_AGAIN) + copies)


def _gives_role(message: SetFirst, came_late: bool) -> bool:
    return message.first and not (came_late and message.epochs)  # it would overwrite what the first learner has saved
