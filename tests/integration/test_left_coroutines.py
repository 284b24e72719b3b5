"""Coroutines that a task starts and does not await."""

from __future__ import annotations

from pathlib import Path

import plesio
from chaos.waiting import wait_for

WAIT_S = 60.0
TASKS = """
import asyncio, pathlib
kept = []
async def notify(gate, sent):
    while not pathlib.Path(gate).exists():
        await asyncio.sleep(0.01)
    pathlib.Path(sent).touch()
    await asyncio.Event().wait()
async def handle(gate, sent):
    kept.append(asyncio.create_task(notify(gate, sent)))
def own_loop():
    return asyncio.run(asyncio.sleep(0, 7))
"""


def test_a_coroutine_runs_on_after_its_task_and_the_log_names_it_at_the_end(tmp_path: Path) -> None:
    script, gate, sent = tmp_path / "left.py", tmp_path / "gate", tmp_path / "sent"
    script.write_text(TASKS)
    with plesio.connect(folder=tmp_path / "pool", workers=1) as client:
        client.submit(f"{script}:handle", str(gate), str(sent)).result(WAIT_S)
        assert client.submit(f"{script}:own_loop").result(WAIT_S) == 7
        gate.touch()
        wait_for(sent.exists, "the coroutine's effect", WAIT_S)
    log, warning = tmp_path / "pool/logs/here.0.log", "drops unfinished coroutines that its tasks have started: notify;"
    wait_for(lambda: warning in log.read_text(), "the warning in the log", WAIT_S)
