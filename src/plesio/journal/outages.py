"""Tells the user of a command when its coordinator waits for the database.

Only the coordinator knows this, because a database that cannot commit may still answer the reads of the command.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

from plesio.journal.leadership import LEASE_S, UNTOUCHED_S
from plesio.journal.store import Store

WAITING, OVER = "waiting for the database", "the database works again"  # how the lines in the coordinator's log begin
POLL_S, LEASE_POLL_S = 0.5, 2.0


async def report_outages(folder: Path, store: Store, say: Callable[[str], None]) -> None:
    """Repeat from the coordinator's log each reason for an outage, and its end, until cancelled. `store` must be open."""
    log, said = folder / "logs" / "coordinator.log", set[str]()
    offset = log.stat().st_size if log.exists() else 0
    while True:
        await asyncio.sleep(POLL_S)
        lines: list[str] = []
        with contextlib.suppress(OSError), log.open("rb") as file:
            file.seek(offset if offset <= log.stat().st_size else 0)  # a long log is cut
            lines, offset = file.read().decode(errors="replace").splitlines(), file.tell()
        for line in lines:
            if line.startswith(WAITING) and line not in said:
                said.add(line)
                say(line)
            elif line.startswith(OVER) and said:
                said.clear()
                risk = await store.risk()  # a promoted server may have no standby
                say(f"{line}; warning: {risk}" if risk else line)


async def report_lease(store: Store, say: Callable[[str], None]) -> None:
    """Warn whenever the leader's lease ends so late that it delays a take-over, until cancelled."""
    said = False
    while True:
        left_s = (await store.head()).expires_s - await store.now_s()
        if said != (said := left_s > UNTOUCHED_S + LEASE_S) and said:
            say(
                f"warning: the leader's lease ends only in {left_s:.0f} s; the database's clock may have been set back. "
                f"Until then, a take-over waits up to {UNTOUCHED_S:.0f} s, also after a restart of all hosts"
            )
        await asyncio.sleep(LEASE_POLL_S)
