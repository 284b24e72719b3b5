"""Rates the risk that a strategy's settings raise the loss. The planner ranks by time, and this risk limits its choice."""

from __future__ import annotations

from typing import Literal, NamedTuple, get_args

from plesio.training.strategies.base import Strategy

Level = Literal["none", "low", "medium", "high"]
LEVELS: tuple[Level, ...] = get_args(Level)
PUBLISHED_EVERY, PUBLISHED_LEARNERS, USUAL_EVERY = 500, 8, 32
FEWEST_ROUNDS = 20
EVIDENCE = {
    "exact": "the result is that of ordinary data parallel training",
    "few steps": "a small GPT ended 4 % (2 learners) to 12 % (8) above sync in plesio's measurements; "
    "larger models lose less (arXiv 2503.09799)",
    "many steps": "up to 500 local steps on 8 learners matched sync (arXiv 2311.08105), but only in a long, tuned run",
    "unpublished": "the published match with sync is for at most 500 local steps and 8 learners (arXiv 2311.08105)",
    "few rounds": f"the whole run has fewer than {FEWEST_ROUNDS} rounds; this limit is plesio's, not a published one",
    "4 bits": "4 bits did not raise the loss (arXiv 2501.18512)",
    "few bits": "2 bits with error feedback did no harm with top-k (arXiv 2508.15706) or with Muon (arXiv 2505.23725)",
    "8 bits": "gradients are rounded to 8 bits, and their errors are sent later; otherwise this is ordinary training",
    "coarse gradients": "plesio knows no published figure for gradients with fewer than 8 bits",
    "stale gradients": "a small GPT ended 9 % (2 learners) to 27 % (8) above sync in plesio's measurements",
}  # fmt: skip


class QualityRisk(NamedTuple):
    """`reasons`: the findings on which the level rests; see EVIDENCE."""

    level: Level
    reasons: tuple[str, ...]


def risk_of(strategy: Strategy, bits: float, every: float, learners: int, steps: float) -> QualityRisk:
    """`bits`: for each parameter of a push. `every`: the mean local steps. `steps`: of each learner, in the whole run."""
    found: dict[str, Level] = {}
    if strategy.kind == "served":
        found["stale gradients"] = "high" if learners > 1 else "low"
    elif strategy.kind == "replicated":
        found |= {"exact": "none"} if bits >= 16 else {"8 bits": "low"} if bits >= 8 else {"coarse gradients": "high"}
    else:
        found["few steps" if every <= USUAL_EVERY else "many steps"] = "low" if every <= USUAL_EVERY else "medium"
        if every > PUBLISHED_EVERY or learners > PUBLISHED_LEARNERS:
            found["unpublished"] = "high" if every > PUBLISHED_EVERY else "medium"
        if steps < FEWEST_ROUNDS * every:
            found["few rounds"] = "high"
        if bits < 8:
            found["4 bits" if bits >= 4 else "few bits"] = "low" if bits >= 4 else "medium"
    return QualityRisk(max(found.values(), key=LEVELS.index), tuple(EVIDENCE[key] for key in found))
