"""Keeps the steps that a learner cannot take yet, because its script has not made their optimizer."""

from __future__ import annotations

from torch import Tensor

from plesio.errors import UserError
from plesio.processes import logs

USUAL_STEPS = 3  # a script may take this many steps of its own before it makes the optimizer, too
MOST_STEPS, MOST_BYTES = 1000, 1 << 30  # a script that takes more than the usual steps fails at one of these limits
REASON = "another learner has stepped an optimizer that this script has not made"
ADVICE = "run the same script on all machines, and give all optimizers to run.prepare(...)"


class PostponedSteps:
    """Mean gradients with their encoded MeanSteps, oldest first. Owned by a UserOptimizers."""

    def __init__(self) -> None:
        self.steps: list[tuple[list[Tensor | None], bytes]] = []
        self._size_bytes = self._first = 0
        self._warned = False

    def add(self, mean: list[Tensor | None], step: bytes, own_steps: int) -> None:
        """Keep a step whose optimizer the script has not made yet. `own_steps`: how many steps the script has taken.

        The weights do not change until the script makes that optimizer.
        Warn after USUAL_STEPS steps. After that, raise UserError beyond MOST_STEPS or MOST_BYTES.
        """
        if not self.steps:
            self._first = own_steps
        self.steps.append(([None if x is None else x.clone() for x in mean], step))
        self._size_bytes += sum(x.numel() * x.element_size() for x in mean if x is not None and not x.is_sparse)
        if (waited := own_steps - self._first) <= USUAL_STEPS:
            return
        if waited > MOST_STEPS or self._size_bytes > MOST_BYTES:
            raise UserError(f"{REASON}, so this learner's weights have not changed for {waited} steps; {ADVICE}")
        if not self._warned:
            self._warned = True
            logs.warn(f"{REASON}, so this learner's weights do not change until the script makes it; {ADVICE}")
