# The timeout's alarm fires while a callback of asyncio blocks. The callback must finish, because a coroutine waits for it.
# prints: timed out True
import asyncio
import os
import time
from pathlib import Path

import plesio

CALLBACK = "lambda: (sleep(2), done.touch())"


async def crawl():
    slow = eval(CALLBACK, {"__name__": "asyncio.tasks", "sleep": time.sleep, "done": Path("done")})
    asyncio.get_running_loop().call_soon(slow)
    await asyncio.sleep(600)


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(crawl, timeout_s=0.5).exception(60).kind, os.path.exists("done"))
