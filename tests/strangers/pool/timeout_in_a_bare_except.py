# A task that catches everything also catches its timeout. Its incomplete result must not count as a success.
# prints: timed out, timed out
import asyncio
import contextlib
import time

import plesio


def fetch():
    with contextlib.suppress(BaseException):
        time.sleep(600)
    return []


async def fetch_async():
    with contextlib.suppress(BaseException):
        await asyncio.sleep(600)
    return []


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(", ".join(client.submit(task, timeout_s=0.5).exception(60).kind for task in (fetch, fetch_async)))
