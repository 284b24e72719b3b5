# run: python FILE blocked; python FILE ending
# prints: blocked: 20 tasks in a row ran in the other slot
# prints: ending: 20 tasks in a row ran in the other slot
"""A coroutine blocks its slot, or its slot got SIGTERM. Later coroutines must go to the other slot."""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path

import plesio


async def call(how=""):
    if how:
        Path(f"{how}.began").touch()
    if how == "ending":
        os.kill(os.getpid(), signal.SIGTERM)
    while how and not Path(f"{how}.over").exists():
        await asyncio.sleep(0.05) if how == "ending" else time.sleep(0.05)


if __name__ == "__main__":
    how, in_a_row, until_s = sys.argv[1], 0, time.monotonic() + 100
    with plesio.connect(workers=2, folder=how) as client:
        client.submit(call).result(100)
        client.submit(call, how)
        while in_a_row < 20 and time.monotonic() < until_s:  # the first tasks may arrive before the pool knows
            began = Path(f"{how}.began").exists()
            try:
                client.submit(call).result(3)
                in_a_row += began
            except TimeoutError:
                in_a_row = 0
        Path(f"{how}.over").touch()
    print(f"{how}: {in_a_row} tasks in a row ran in the other slot")
