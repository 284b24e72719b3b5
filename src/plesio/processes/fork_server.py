"""Ends multiprocessing's fork server when its parent ends. The server imports this module; see `child.run`.

A DataLoader's worker ends with its parent. Since Python 3.14, that parent is the fork server, which itself waits for the
workers. So all of them would outlive a killed learner.
"""

from __future__ import annotations

import os
import signal
import sys

from plesio.processes.child import signal_parents_end


def _follow_parent() -> None:
    server, parent = os.getpid(), os.getppid()

    def check(*_: object) -> None:
        if os.getpid() == server and os.getppid() != parent:  # the signal also comes if only one thread of the parent ends
            os._exit(1)

    signal.signal(signal.SIGURG, check)
    signal_parents_end(signal.SIGURG)
    check()


if any("multiprocessing.forkserver" in word for word in sys.orig_argv):
    _follow_parent()
