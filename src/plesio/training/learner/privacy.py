"""Warns that the privacy accountant of Opacus does not know of the run."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from plesio.processes import logs
from plesio.training.protocol import WRONG_EPSILON

OWN_STEPS = (
    f"{WRONG_EPSILON}, and is usually too small. An accountant counts only the steps of its own process, but the model "
    "contains the steps of all learners, also those before a restart. plesio gives no privacy guarantee; if you need one, "
    "train without `plesio run`"
)


def warn_of_opacus(parameters: Iterable[Tensor]) -> None:
    """Warn if a DPOptimizer has these parameters. It marks them, so the run need not have got that wrapper itself."""
    if any(hasattr(p, "summed_grad") for p in parameters):
        logs.warn(OWN_STEPS)
