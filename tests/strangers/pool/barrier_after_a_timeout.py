# prints: meet: ...longer than its timeout of 2 s...
# prints: helper: ...timed out after 2 s...
# prints: ...the calling task has already failed, timed out or been cancelled
# never: passed alone
"""A thread runs on after its task's failure. It must neither count beside its retry, nor wait in the retry's place."""

import time
from concurrent.futures import ThreadPoolExecutor

import plesio


def wait(name):
    client = plesio.connect()
    try:
        client.barrier(name, 2).wait(30)
    except Exception as error:
        client.queue("errors").put(str(error))
        raise
    return "passed alone"


@plesio.task(run="thread", timeout_s=2, retries=1)
def meet():
    return wait("both")


@plesio.task(timeout_s=100, retries=1)
def helper():
    client = plesio.connect()
    if client.counter("attempts").add() > 1:
        client.barrier("helpers", 2).wait(2)
        return "passed alone"
    ThreadPoolExecutor(1).submit(wait, "helpers")
    while "helpers" not in str(client.ask("locks")):
        time.sleep(0.01)
    raise ValueError("the first attempt fails while its thread waits")


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for task in (meet, helper):
            future = client.submit(task)
            print(f"{task.__name__}:", future.exception(120) or future.result())
        message = client.queue("errors").get(120)
        print("error:", message.value)
        message.ack()
