"""The named strategies. Each function turns a few settings into a Strategy.

`plesio strategies` prints the first three paragraphs of each docstring.
"""
# ruff: noqa: N802  strategies have the names that papers give them

from __future__ import annotations

from plesio.training.strategies.barrier import All, Bounded, Free, Quorum
from plesio.training.strategies.base import Merge, Outer, Scaling, Strategy

WARMUP_ROUNDS = 60


def _outer(lr: float | None, momentum: float | None) -> Outer:
    """Return the outer optimizer with these settings. If neither is given, its momentum adapts to the run."""
    return Outer(0.9 if lr is None else lr, 0.9 if momentum is None else momentum, lr is None and momentum is None)


def Sync() -> Strategy:
    """All learners apply their mean gradient at every step. For fast networks, and to check a ported script.

    Cost: 1 model up and 1 down per step; each step waits for all learners.

    Source: data parallel training, as in torch's DistributedDataParallel.
    """
    return Strategy(name="sync", sends="gradient", barrier=All(), merge="tokens")


def Stale(s: int = 2, compensation: float = 0.0, scaling: Scaling = "none") -> Strategy:
    """A parameter server that lets no learner be more than `s` steps ahead. For machines whose steps vary in length.

    Cost: 1 model up and up to 1 per learner down per step; each step waits for the server.

    Source: Stale Synchronous Parallel, Ho 2013.

    `compensation`, `scaling`: see Strategy.
    """
    return Strategy(
        name="stale", sends="gradient", barrier=Bounded(s), merge="each", compensation=compensation, scaling=scaling
    )


def Async(overlap: int = 0, compensation: float = 0.0, scaling: Scaling = "none") -> Strategy:
    """A parameter server that applies each gradient as it arrives. For sparse embeddings, and unequal machines.

    Cost: 1 model up and up to 1 per learner down per step; of sparse embeddings, only the used rows.

    Source: Downpour SGD, Dean 2012; compensation: arXiv 1609.08326.

    `overlap`: with 1, a learner computes its next gradient while its last one is under way. That gradient comes from an
    older version, so a high learning rate can diverge. `compensation`, `scaling`: see Strategy.
    """
    return Strategy(
        name="async", sends="gradient", barrier=Free(), merge="each", overlap=overlap, compensation=compensation,
        scaling=scaling,
    )  # fmt: skip


def LocalSGD(every: int = 32) -> Strategy:
    """Learners take `every` steps, and then wait until their models are averaged. For equal machines; needs no tuning.

    Cost: 1/every model up and down per step; each round waits for all learners.

    Source: arXiv 1808.07217.
    """
    return Strategy(name="localsgd", every=every)


def DiLoCo(every: int = 32, lr: float = 0.7, momentum: float = 0.9) -> Strategy:
    """Like localsgd, but an outer optimizer with momentum applies the mean change. For long runs of large models.

    Cost: 1/every model up and down per step; each round waits for all learners.

    Source: arXiv 2311.08105.

    `lr`, `momentum`: settings of the outer optimizer; lr=1 and momentum=0 make this LocalSGD.
    """
    return Strategy(name="diloco", every=every, outer=Outer(lr=lr, momentum=momentum))


def StreamingDiLoCo(
    every: int = 32, fragments: int = 4, overlap: int | None = None, mix: float = 0.0, lr: float | None = None,
    momentum: float | None = None,
) -> Strategy:  # fmt: skip
    """Like diloco, but learners send one fragment at a time while they train on. For equal machines on slow links.

    Cost: 1/every model up and down per step, spread evenly; a learner waits only if a merge takes over `overlap` steps.

    Source: arXiv 2501.18512.

    `overlap`: None means until the next push. `mix`: see Strategy. `lr`, `momentum`: see Decoupled.
    """
    return Strategy(
        name="streaming", every=every, fragments=fragments, mix=mix, outer=_outer(lr, momentum),
        overlap=every // max(1, fragments) if overlap is None else overlap, warmup_rounds=WARMUP_ROUNDS,
    )  # fmt: skip


def Eager(every: int = 32, lr: float | None = None, momentum: float | None = None) -> Strategy:
    """Like diloco, but learners train on with their own change while a round is under way. For long round trips.

    Cost: 1/every model up and down per step; a learner waits only if a merge takes over `every` steps.

    Source: after arXiv 2502.12996.

    `lr`, `momentum`: see Decoupled.
    """
    return Strategy(name="eager", every=every, overlap=every, outer=_outer(lr, momentum))


def SparseLoCo(every: int = 32, lr: float = 1.0) -> Strategy:
    """Like localsgd, but a push has only the largest 1/64 of the changes, in 2 bits. For links with very slow uploads.

    Cost: 1/(146 every) model up and 1/(4 every) down per step; each round waits for all learners.

    Source: arXiv 2508.15706.
    """
    return Strategy(name="sparseloco", every=every, outer=Outer(lr), codec="ef(topk(1/64)+int2, 0.95)")


def AsyncDiLoCo(every: int = 32, lr: float = 0.9, momentum: float = 0.5) -> Strategy:
    """Each change is applied as it arrives, and slower learners take fewer steps. For a few very unequal machines.

    Cost: 1/every model up and learners/every down per step; no learner waits for another.

    Source: arXiv 2401.09135 (delayed Nesterov, dynamic local steps).
    """
    return Strategy(
        name="asyncdiloco", every=every, dynamic=True, barrier=Free(), merge="age-weighted", overlap=None,
        outer=Outer(lr, momentum, delayed=True),
    )  # fmt: skip


def Decoupled(
    every: int | None = None, k: int = 0, overlap: int | None = None, lr: float | None = None,
    momentum: float | None = None, fragments: int = 1, merge: Merge = "token-weighted",
) -> Strategy:  # fmt: skip
    """Learners train at their own speed; a round closes when a quorum has pushed. The default, for any machines and links.

    Cost: 1/every model up and down per step; `every` grows until the link hides the exchange.

    Source: arXiv 2604.21428.

    `every`: None means at least 8, and as many as the link needs. `k`: number of learners in a quorum; 0: half of the live
    ones, rounded up. `lr`, `momentum`: settings of the outer optimizer; if neither is given, the momentum adapts to the run.
    `overlap`, `fragments`, `merge`: see Strategy. If the link is fast, the run starts with synchronous rounds.
    """
    least = -(-8 // max(1, fragments)) * max(1, fragments)
    return Strategy(
        name="decoupled", every=least if every is None else every, self_paced=every is None and overlap is None,
        barrier=Quorum(k=k), merge=merge, outer=_outer(lr, momentum), overlap=overlap, fragments=fragments,
        warmup_rounds=WARMUP_ROUNDS,
    )  # fmt: skip


def Hierarchical(
    every: int = 32, regional_every: int = 4, lr: float | None = None, momentum: float | None = None
) -> Strategy:
    """Like decoupled, but the learners of a region also share their work in between. For fast sites with slow links.

    Cost: 1/every model up and down per step for each region; 1/regional_every for each learner inside its region.

    Source: after HALoS, arXiv 2506.04531.

    `lr`, `momentum`: see Decoupled.
    """
    return Strategy(
        name="hierarchical", every=every, regional_every=regional_every, barrier=Quorum(), merge="token-weighted",
        outer=_outer(lr, momentum), overlap=None,
    )  # fmt: skip


def Elastic(every: int = 8, elasticity: float = 0.9) -> Strategy:
    """Each learner keeps its own model. A push moves it and the run's model towards each other. For experiments.

    Cost: 1/every model up and learners/every down per step; no learner waits for another.

    Source: Elastic Averaging SGD, arXiv 1412.6651.
    """
    return Strategy(
        name="elastic", sends="params", every=every, barrier=Free(), merge="each", overlap=None, elasticity=elasticity
    )
