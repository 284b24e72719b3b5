"""The goodput of a very large cluster whose chips fail, as in the paper on Decoupled DiLoCo (arXiv 2604.21428)."""

from __future__ import annotations

from plesio.errors import UserError
from plesio.planning.simulation.run import simulate

YEAR_S = 365 * 24 * 3600.0
STALL_S = 33.0  # the only fitted number: with it, one learner of 1.2M chips has the published goodput of 58 %
STRATEGY = "decoupled(every=24, fragments=24, overlap=2)"  # the paper's settings
FAULTS = 192  # how many faults a simulation has, about


def goodput(
    chips: float, learners: int, *, chip_mtbf_s: float = YEAR_S, stall_s: float = STALL_S, step_s: float = 1.0, seed: int = 0
) -> float:
    """Return the share of the chips' time that trains the model, if they are divided among this many learners.

    When a chip fails, its learner goes on without it. When the repaired chip returns, the learner stalls for `stall_s` to
    include it. The other learners wait as long as plesio's quorum and grace period require. The network is assumed to be
    fast, and the work of the missing chips is neglected. Raises UserError for wrong arguments.
    """
    for name, value in (("chips", chips), ("chip_mtbf_s", chip_mtbf_s)):
        if not value > 0:
            raise UserError(f"{name} must be above 0, not {value}")
    between_s = chip_mtbf_s / chips  # in the whole cluster
    scenario = {
        "parameters": 1, "strategy": STRATEGY, "start_rounds": 0, "learners": [{"count": learners, "step_s": step_s}],
        "faults": {"mtbf_s": between_s * learners, "repair_s": stall_s, "kind": "elastic"},
        "duration_s": min(FAULTS * (between_s + stall_s / max(1, learners)), 20_000 * step_s),
    }  # fmt: skip
    return simulate(scenario, seed).goodput
