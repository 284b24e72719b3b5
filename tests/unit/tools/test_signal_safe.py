"""Locks stay usable after an exception from a signal handler."""

from __future__ import annotations

import ast
import dis
import re
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType
from typing import Any

import pytest

from plesio.pool import client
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


def functions_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        yield from functions_in(inner) if isinstance(inner, CodeType) else ()


@pytest.mark.parametrize("path", sorted(Path(client.__file__).parent.glob("*.py")), ids=lambda path: path.stem)
def test_no_loop_of_the_client_lets_ctrl_c_pass_a_lock(path: Path) -> None:
    """In Python 3.14, an exception at the end of some loops skips all `with` blocks. Move such a loop into a function."""
    blocks = [x for x in ast.walk(ast.parse(path.read_text())) if isinstance(x, ast.With)]
    locked = [x for x in blocks if re.search(r"\b(_lock|_sending|_opening)$", ast.unparse(x.items[0]))]
    unprotected = []
    for code in functions_in(compile(path.read_text(), path, "exec")):
        lines = {n for x in locked if x.lineno > code.co_firstlineno for n in range(x.lineno + 1, (x.end_lineno or 0) + 1)}
        handled = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
        jumps = [x for x in dis.get_instructions(code) if x.opname == "JUMP_BACKWARD" and x.line_number in lines]
        unprotected += [x.line_number for x in jumps if not any(y.start <= x.offset < y.end for y in handled)]
    assert unprotected == []
