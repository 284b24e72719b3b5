# `sys.exit` in a callback ends only the client's own thread. A coroutine that waits for another task must learn of that.
# prints: the client's own thread has ended with SystemExit(1)...
import asyncio
import os
import sys
import time

import plesio


def wait_for_file(path):
    while not os.path.exists(path):
        time.sleep(0.01)


async def main():
    client = plesio.connect(workers=1)
    never, first = client.submit(abs, -1, delay_s=10_000), client.submit(wait_for_file, os.path.abspath("go"))
    for future in (first, never):
        future.add_done_callback(lambda _: sys.exit(1))
    open("go", "w").close()
    try:
        await asyncio.wait_for(never, 100)
    except plesio.errors.PlesioError as error:
        print(error)


if __name__ == "__main__":
    asyncio.run(main())
