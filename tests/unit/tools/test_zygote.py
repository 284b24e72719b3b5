"""The zygote reports a child that has exited, even if one of its threads cannot end."""

from __future__ import annotations

import select
import socket
import subprocess
import sys

import pytest

from chaos.waiting import wait_for
from plesio.processes import zygote

HALF_DEAD = """
import ctypes, threading, time
threading.Thread(target=time.sleep, args=(150,)).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_a_child_whose_main_thread_has_ended_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zygote, "DYING_S", 0.0)
    own, launcher = socket.socketpair()
    with own, launcher, subprocess.Popen([sys.executable, "-c", HALF_DEAD]) as child:
        (parent := zygote.Zygote(own))._pids["a"] = child.pid
        wait_for(lambda: parent._reap() or select.select([launcher], [], [], 0)[0], "the zygote reports the end", 120)
        assert launcher.recv(1000) == b"".join(zygote.frame(zygote.ChildExited("a", 0)))
