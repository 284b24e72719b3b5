"""Lets a forked process use the clients that it has inherited, and closes a process's clients at its end.

In the child, each connection forgets the parent's session, and opens a new session at its first use. Unfinished futures,
held locks and received messages stay with the parent.
"""

from __future__ import annotations

import atexit
import inspect
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from plesio.errors import UserError
from plesio.processes import logs

_resets: weakref.WeakKeyDictionary[Any, Callable[[Any], None]] = weakref.WeakKeyDictionary()


def reset_in_child(owner: Any, reset: Callable[[Any], None]) -> None:
    """Call `reset(owner)` in each forked process. `reset` must acquire no lock, because a lost thread may hold it."""
    _resets[owner] = reset


def _reset_all() -> None:
    for owner, reset in list(_resets.items()):
        reset(owner)


os.register_at_fork(after_in_child=_reset_all)


def inherited(what: str, mend: str) -> UserError:
    """Return the error for something that only the parent process can use."""
    return UserError(f"{what} belongs to the parent process, from which this process was forked; {mend}")


def refuse_greenlets() -> None:
    """Raise UserError if gevent has replaced threads with greenlets, so that no inherited client can work.

    After a patch in the child, the client's older locks block all greenlets. After a patch in the parent, the parent's
    background thread is a greenlet, which goes on in the child.
    """
    if not inspect.isbuiltin(threading.get_ident):
        raise UserError(
            "with gevent, a forked process cannot use its parent's client; call plesio.connect() after the fork, for "
            "example by starting gunicorn without --preload"
        )


def call_at_exit(close: Callable[[], None]) -> None:
    """Call `close` at the end of this process. A child of multiprocessing needs its own hook, because it skips `atexit`."""
    atexit.register(close)
    logs.hide_closed_at_exit()
    if (module := sys.modules.get("multiprocessing")) is not None and module.parent_process() is not None:
        from multiprocessing.util import Finalize

        method = weakref.WeakMethod(close)  # a closed connection must not stay in memory
        Finalize(None, lambda: (alive := method()) and alive(), exitpriority=0)


def program_has_failed() -> bool:
    """Return whether an exception is being raised or handled, or has ended the program."""
    error = sys.exception()
    if error is not None:
        return not isinstance(error, SystemExit) or bool(error.code)
    return hasattr(sys, "last_value") and not threading.main_thread().is_alive()


def ends_by_signal() -> bool:
    """Return whether this is a daemonic child of multiprocessing, as in a Pool. Its parent usually kills it at the end."""
    module = sys.modules.get("multiprocessing")
    return module is not None and bool(module.current_process().daemon)
