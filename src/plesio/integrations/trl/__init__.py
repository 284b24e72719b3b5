"""TRL's AsyncGRPOTrainer with the workers of a pool in place of vLLM. See docs/guides/trl.md.

`trainer` and `dispatcher` run in the trainer's process, `loop` in TRL's rollout process, and `generation` in the workers.
"""

from __future__ import annotations

from typing import Any

from plesio.extras import require

__all__ = ["PoolGRPOTrainer"]


def __getattr__(name: str) -> Any:
    if name != "PoolGRPOTrainer":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    require(name, "trl", "trl")  # only here, because workers do not need trl
    from plesio.integrations.trl.trainer import PoolGRPOTrainer

    return PoolGRPOTrainer
