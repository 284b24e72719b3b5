"""Decides how long a run waits for the parts of a stream on other machines, and warns of missing steps. Pure."""

from __future__ import annotations

from collections.abc import Collection

from plesio.training.protocol import Status

VACANT_S, PAUSED_S = 300.0, 3600.0  # how long a run waits for a stream's parts: without a learner, and without progress
WAITS_FOR_PARTS = "the scripts on this machine have ended; the run waits for the other parts of the data, on {}"
VACANT = (
    "{} part(s) of the data are unfinished, and have no learner; add one with `plesio join` within {:.0f} s, or press "
    "Ctrl-C and resume the run later"
)
UNFINISHED_PARTS = "no learner has finished {} part(s) of the data, so their remaining records are not in the model"
LATER_PARTS = (
    "this machine's scripts have ended before all parts of the data were trained. So files that a script has saved may "
    "lack the last steps; use model.safetensors in the run's folder"
)
LOST_STEPS = (
    "the batches of {} step(s) are not in the model. A fault has lost these steps, and plesio cannot read "
    "a stream backwards. To lose no batch, use a dataset with `__getitem__` and `__len__`"
)
UNEQUAL_STEPS = (
    "the parts of the data have had unequal numbers of steps: {}. So a restarted learner has probably skipped or repeated "
    "batches; see docs/guides/port-a-script.md. Ignore this warning if the learners' scripts may end at different steps, as "
    "with a time limit, an early stop, or batches that the script skips"
)


def step_warnings(status: Status) -> list[str]:
    """Return the warnings of a finished run about steps on a stream that are missing or repeated."""
    lost = [LOST_STEPS.format(status.lost_steps)] if status.lost_steps else []
    return lost + ([UNEQUAL_STEPS.format(", ".join(map(str, status.unequal_steps)))] if status.unequal_steps else [])


class PartsWait:
    """After this machine's scripts have ended, waits for other machines' parts of a stream. Owned by the supervisor.

    `own`: the names of this machine's learners. `warnings`: for the run's summary.
    """

    def __init__(self, own: Collection[str]) -> None:
        self._own = own
        self._progress: object = None
        self._changed_s = 0.0
        self.warnings: list[str] = []

    def update(self, status: Status, now_s: float) -> str:
        """Return the line that says what the run waits for, or '' if the run must finish now."""
        if not (parts := [part for part in status.parts if part[0] not in self._own]):
            return ""
        live = ", ".join(name for name, is_live, _ in parts if is_live)
        progress = parts, status.merged_tokens
        if not live or self._progress not in (None, progress):
            self.warnings = [LATER_PARTS]
        if progress != self._progress:
            self._progress, self._changed_s = progress, now_s
        if now_s - self._changed_s > (PAUSED_S if live else VACANT_S):
            self.warnings.append(UNFINISHED_PARTS.format(len(parts)))
            return ""
        return WAITS_FOR_PARTS.format(live) if live else VACANT.format(len(parts), VACANT_S)
