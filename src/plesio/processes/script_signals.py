"""Lets plesio notice SIGTERM in a learner, even if the script has its own handler.

Such a handler usually saves a checkpoint, and exits with code 0. That must not look like the end of the training.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import _thread
import contextlib
import functools
import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

from plesio.processes.child import handle_sigterm
from plesio.processes.launcher import TERMINATED, terminated
from plesio.processes.logs import LOG_VARIABLE, open_private

OWN_HANDLER_S = 5.0  # how long a script may go on after its own handler; a learner is killed 10 s after SIGTERM
_settled = threading.Event()  # set when a further SIGTERM must not change whether this process is restarted


def share_sigterm(end: Callable[[], None], note: Callable[[], None]) -> None:
    """Call `end` at SIGTERM. If the script has a handler, call `note` and that handler, and `end` later in a thread."""
    learner, install, before = os.getpid(), _signal.signal, signal.getsignal(signal.SIGTERM)

    def own(*_: Any) -> None:
        if os.getpid() != learner:  # a forked child has inherited a handler that calls this one
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        _ask_for_restart()
        end()

    def end_later() -> None:
        time.sleep(OWN_HANDLER_S)
        end()

    def note_and_call(handler: Callable[..., Any], *arguments: Any) -> Any:
        if os.getpid() == learner and not terminated.is_set():
            terminated.set()
            _ask_for_restart()
            note()
            with contextlib.suppress(RuntimeError):  # the interpreter is already ending
                _thread.start_new_thread(end_later, ())  # `threading` takes locks that the interrupted code may hold
        return handler(*arguments)

    @functools.wraps(install)
    def install_with_note(number: int, handler: Any) -> Any:
        is_new = callable(handler) and handler is not own and getattr(handler, "func", None) is not note_and_call
        return install(number, functools.partial(note_and_call, handler) if is_new and number == signal.SIGTERM else handler)

    handle_sigterm(own)
    _signal.signal = install_with_note  # `signal.signal` calls this, also after `from signal import signal`
    if callable(before):
        signal.signal(signal.SIGTERM, before)


def _ask_for_restart() -> None:
    """Create the file TERMINATED. The command then restarts this learner, unless the command is ending, too."""
    with contextlib.suppress(OSError, KeyError):
        if not _settled.is_set():
            open_private(os.environ[LOG_VARIABLE] + TERMINATED).close()


def settle_restart(any_rank: Callable[[bool], bool]) -> bool:
    """Ask for a restart if any rank of the group has done so, and return whether one has. Later signals change nothing."""
    _settled.set()
    path = os.environ.get(LOG_VARIABLE, "") + TERMINATED
    if restarts := any_rank(os.path.exists(path)):
        with contextlib.suppress(OSError):
            open_private(path).close()
    return restarts
