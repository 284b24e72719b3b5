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
    """Warn if Opacus's DPOptimizer trains any of these parameters.

    A DPOptimizer adds the attribute `summed_grad` to its parameters. So this check also works if the script gave plesio
    only the optimizer that the DPOptimizer wraps.
    """
    if any(hasattr(p, "summed_grad") for p in parameters):
        logs.warn(OWN_STEPS)
