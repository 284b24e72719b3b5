"""plesio trains and serves large models on machines that do not wait for each other.

Training scripts call `plesio.join()`. Programs that submit tasks call `plesio.connect()`. The command `plesio` does
everything else. Importing this package does not import torch.
"""

from __future__ import annotations

from typing import Any

from plesio.version import VERSION

__version__ = VERSION
__all__ = ["attach", "connect", "follow", "join", "progress", "task"]


def __getattr__(name: str) -> Any:
    if name in ("follow", "join", "Follower", "Learner", "Run", "Unit"):
        import plesio.training

        return getattr(plesio.training, name)
    if name in ("attach", "connect", "progress", "task", "Client", "Future"):
        import plesio.pool.client

        return getattr(plesio.pool.client, name)
    raise AttributeError(f"module 'plesio' has no attribute {name!r}")
