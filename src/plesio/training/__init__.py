"""Training: learners push changes, and a synchronizer merges them into versions. Scripts use it through `plesio.join`.

docs/concepts/journey.md follows one push through this code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from plesio.training.ddp import ddp_hook
    from plesio.training.followers.follower import Follower, follow
    from plesio.training.run import Learner, Run, Unit, join

__all__ = ["Follower", "Learner", "Run", "Unit", "ddp_hook", "follow", "join"]


def __getattr__(name: str) -> Any:
    if name == "ddp_hook":  # only imported if a script needs it, because some builds of torch have no torch.distributed
        from plesio.training.ddp import ddp_hook

        return ddp_hook
    if name in ("follow", "Follower"):
        from plesio.training.followers import follower

        return getattr(follower, name)
    if name in __all__:
        from plesio.training import run

        return getattr(run, name)
    raise AttributeError(f"module 'plesio.training' has no attribute {name!r}")
