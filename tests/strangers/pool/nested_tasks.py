# Tasks wait for tasks in all the usual ways, and the pool has one slot.
# prints: fibonacci 8
# prints: many parents 4950
# prints: [1, 1, 1, 1]
# prints: other pools: False
import concurrent.futures
import os
import time

import plesio


def fibonacci(n):
    if n < 2:
        return n
    with plesio.connect() as client:
        return sum(client.map(fibonacci, [n - 1, n - 2]))


def parent(n):
    return plesio.connect().submit(abs, -n).result()


def polls():
    future = plesio.connect().submit(fibonacci, 2)
    while not future.done():
        time.sleep(0.1)
    return future.result()


def waits():
    done, _ = concurrent.futures.wait([plesio.connect().submit(fibonacci, 2)])
    return done.pop().result()


async def awaits():
    return await plesio.connect().submit(fibonacci, 2)


@plesio.task(run="thread")
def in_thread():
    return plesio.connect().submit(fibonacci, 2).result()


if __name__ == "__main__":
    with plesio.connect(folder="mine", workers=1) as client:
        print("fibonacci", client.submit(fibonacci, 6).result())
        print("many parents", sum(client.map(parent, range(100))))
        print([client.submit(function).result() for function in (polls, waits, awaits, in_thread)])
    print("other pools:", os.path.exists("runs"))
