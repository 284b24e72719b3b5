# prints: meet: ...longer than its timeout of 2 s...
# prints: helper: ...longer than its timeout of 2 s...
# prints: ...only the task's retry may wait at a barrier
# never: passed alone
"""A thread runs on after its task's timeout. It must neither count beside its retry, nor wait in the retry's place."""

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


@plesio.task(timeout_s=2, retries=1)
def helper():
    return ThreadPoolExecutor(1).submit(wait, "helpers").result()


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for task in (meet, helper):
            future = client.submit(task)
            print(f"{task.__name__}:", future.exception(120) or future.result())
        message = client.queue("errors").get(120)
        print("error:", message.value)
        message.ack()
