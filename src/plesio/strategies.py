"""Strategies for your own code. Define one in a file, and name it with `plesio run --strategy FILE.py:NAME`."""

from plesio.training.strategies.barrier import All, Bounded, Free, Quorum
from plesio.training.strategies.base import Outer, Strategy
from plesio.training.strategies.presets import (
    Async,
    AsyncDiLoCo,
    Decoupled,
    DiLoCo,
    Eager,
    Elastic,
    Hierarchical,
    LocalSGD,
    SparseLoCo,
    Stale,
    StreamingDiLoCo,
    Sync,
)
from plesio.training.strategies.schedule import Phase, Schedule

__all__ = [
    "All", "Async", "AsyncDiLoCo", "Bounded", "Decoupled", "DiLoCo", "Eager", "Elastic", "Free", "Hierarchical", "LocalSGD",
    "Outer", "Phase", "Quorum", "Schedule", "SparseLoCo", "Stale", "Strategy", "StreamingDiLoCo", "Sync",
]  # fmt: skip
