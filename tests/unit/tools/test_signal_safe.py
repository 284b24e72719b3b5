"""Locks stay usable after an exception from a signal handler."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from typing import Any

import pytest

from plesio.signal_safe import Wakeup, guarded


@pytest.mark.parametrize("make", [threading.Lock, threading.RLock])
def test_a_signal_never_leaves_a_guarded_lock_held(make: Callable[[], Any]) -> None:
    def interrupt(*_: object) -> None:
        raise InterruptedError

    def use(lock: Any) -> None:
        guard = guarded(lock)
        signal.setitimer(signal.ITIMER_VIRTUAL, 0.001)
        for _ in range(10**8):
            with guard:
                is_held = lock.locked()
            assert is_held

    before = signal.signal(signal.SIGVTALRM, interrupt)
    try:
        for _ in range(50):
            with pytest.raises(InterruptedError):
                use(lock := make())
            assert not lock.locked()
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


def test_a_wakeup_tells_whether_it_was_set() -> None:
    wakeup = Wakeup()
    assert not wakeup.wait(0.001)
    threading.Thread(target=wakeup.set).start()
    assert wakeup.wait(60)
