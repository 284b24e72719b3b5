"""Computes the weights of a round's pushes. `training.core.rounds._factors` turns them into the final factors. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence

from plesio.records import Contribution
from plesio.training.strategies.base import Merge, Scaling


def weights(rule: Merge, contributions: Sequence[Contribution], ages: Sequence[int] = ()) -> tuple[float, ...]:
    """Return one factor for each push. The merged value is the sum of factor * decoded push.

    For deltas, `training.core.rounds._factors` scales these factors down afterwards: if only some learners have pushed, and
    in each fragment's first round, if the run has an adaptive outer optimizer and no synchronous rounds.

    These rules give each learner a weight, and then scale the learners' weights so that their sum is 1:
    - 'mean': the same weight for all learners.
    - 'tokens': the learner's number of tokens.
    - 'token-weighted' and 'radial': tokens^2 / steps (arXiv 2604.21428).
    If a push's field `weight` is not 0, it counts instead of the push's tokens. If a learner sent several pushes, each
    push gets the learner's whole weight, because deltas add up.

    With 'each', every factor is 1. With 'age-weighted', each factor of 'mean' is divided by sqrt(1 + age).
    `ages`: for each push, how many whole rounds its base version is behind the merged model. Here, a round means
    `strategy.every` merged steps for each live learner.
    """
    if rule == "each":
        return (1.0,) * len(contributions)
    tokens: dict[str, float] = {}
    steps: dict[str, float] = {}
    for item in contributions:
        tokens[item.contributor] = tokens.get(item.contributor, 0.0) + (item.weight or item.tokens)
        steps[item.contributor] = steps.get(item.contributor, 0.0) + item.steps
    if rule == "age-weighted":
        return tuple((1 + age) ** -0.5 / len(tokens) for age in ages)
    if rule == "mean":
        raw = dict.fromkeys(tokens, 1.0)
    elif rule == "tokens":
        raw = tokens
    else:
        raw = {name: tokens[name] ** 2 / steps[name] for name in tokens if steps[name]}
        usual = sum(raw.values()) / max(1, len(raw))  # for a push without steps; it holds leftovers of earlier work
        raw = {name: raw.get(name, usual) for name in tokens}
    total = sum(raw.values())
    if total <= 0.0:
        raw, total = dict.fromkeys(tokens, 1.0), float(len(tokens))
    return tuple(raw[item.contributor] / total for item in contributions)


def rate_factor(scaling: Scaling, missed: int) -> float:
    """Return the factor for the learning rate of a gradient that has missed this many steps."""
    return {"none": 1.0, "inverse": 1 / max(1, missed), "sqrt": 1 / math.sqrt(1 + missed)}[scaling]
