"""The named strategies. Each function turns a few settings into a Strategy."""

from __future__ import annotations

from plesio.training.strategies.barrier import All, Free, Quorum
from plesio.training.strategies.base import Outer, Strategy


def Sync() -> Strategy:  # noqa: N802  strategies have the names that papers give them
    """At every step, each learner's own optimizer applies the mean gradient of all learners, weighted by tokens."""
    return Strategy(name="sync", every=1, sends="gradient", barrier=All(), merge="tokens")


def Async(overlap: int = 0) -> Strategy:  # noqa: N802
    """A parameter server: the synchronizer applies each gradient as it arrives. Learners do not wait for each other.

    overlap: how many gradients a learner may compute while its last push is in flight. These gradients come from
    an older version, and with a high learning rate, training can diverge. Source: Downpour SGD (Dean 2012).
    """
    return Strategy(
        name="async", every=1, sends="gradient", optimizer="server", barrier=Free(), merge="each", overlap=overlap
    )


def LocalSGD(every: int = 32) -> Strategy:  # noqa: N802
    """Learners take `every` steps, and then wait until their models are averaged. Source: arXiv 1808.07217."""
    return Strategy(name="localsgd", every=every)


def DiLoCo(every: int = 32, lr: float = 0.7, momentum: float = 0.9) -> Strategy:  # noqa: N802
    """Learners take `every` steps, and then wait until the outer optimizer has applied the mean change of their models.

    lr, momentum: settings of the outer optimizer; lr=1 and momentum=0 make this LocalSGD. Source: arXiv 2311.08105.
    """
    return Strategy(name="diloco", every=every, outer=Outer(lr=lr, momentum=momentum))


def Decoupled(  # noqa: N802
    every: int | None = None,
    k: int = 0,
    overlap: int | None = None,
    lr: float | None = None,
    momentum: float | None = None,
) -> Strategy:
    """Learners train at their own speed. A round closes when a quorum has pushed; later pushes join the next round.

    `every`: steps between two pushes; None: at least 8, and as many as the link needs. `k`: number of learners in a quorum;
    0: half of the live ones, rounded up. `overlap`: with 0, a learner waits for the merged version after each push; with any
    other value, or None, it continues. `lr`, `momentum`: settings of the outer optimizer; if neither is given, the momentum
    adapts to the run. The run starts with synchronous rounds if the link is fast, because the results are better.
    Source: arXiv 2604.21428.
    """
    outer = Outer(0.9 if lr is None else lr, 0.9 if momentum is None else momentum, lr is None and momentum is None)
    steps = 8 if every is None else every
    overlap = steps if overlap is None else overlap
    return Strategy(
        name="decoupled", every=steps, self_paced=every is None, barrier=Quorum(k=k), merge="token-weighted", outer=outer,
        overlap=overlap, warmup_rounds=60,
    )  # fmt: skip
