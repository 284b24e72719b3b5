# prints: plain raised SystemExit: 3
# prints: coroutine raised SystemExit: 3
# prints: thread raised SystemExit: 3
# prints: gathered raised SystemExit: 3
# prints: exhausted raised RuntimeError: the task raised StopIteration
# prints: same process: True
import asyncio
import os
import sys

import plesio


def plain():
    sys.exit(3)


async def coroutine():
    sys.exit(3)


@plesio.task(run="thread")
def thread():
    sys.exit(3)


async def gathered():
    await asyncio.gather(coroutine())


@plesio.task(run="thread")
def exhausted():
    next(iter([]))


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        before = client.submit(os.getpid).result()
        for function in (plain, coroutine, thread, gathered, exhausted):
            error = client.submit(function).exception()
            print(function.__name__, error.kind, error.message.splitlines()[-1])
        print("same process:", client.submit(os.getpid).result() == before)
