"""plesio trains and serves large models on machines that do not wait for each other.

Training scripts call `plesio.join()`. Programs that submit tasks call `plesio.connect()`. The command `plesio` does
everything else. Importing this package does not import torch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from plesio.version import VERSION

if TYPE_CHECKING:  # for editors and type checkers, which cannot follow __getattr__
    from plesio.pool.client import Client as Client
    from plesio.pool.client import Future as Future
    from plesio.pool.client import attach, connect, progress, task
    from plesio.training import Follower as Follower
    from plesio.training import Learner as Learner
    from plesio.training import Run as Run
    from plesio.training import Unit as Unit
    from plesio.training import follow, join

__version__ = VERSION
__all__ = ["attach", "connect", "follow", "join", "progress", "task"]


def __getattr__(name: str) -> Any:
    if name in ("follow", "join", "Follower", "Learner", "Run", "Unit"):
        import plesio.training

        return getattr(plesio.training, name)
    if name in ("attach", "connect", "progress", "task", "Client", "Future"):
        import plesio.pool.client

        return getattr(plesio.pool.client, name)
    import plesio.errors

    mend = "; import it from plesio.errors" if name[:1].isupper() and hasattr(plesio.errors, name) else ""
    if name in ("init", "remote", "get"):  # as in Ray
        mend = "; write plesio.connect().submit(function, arguments).result()"
    raise AttributeError(f"module 'plesio' has no attribute {name!r}{mend}")
