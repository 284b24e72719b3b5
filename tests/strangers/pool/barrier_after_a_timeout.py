# prints: ...longer than its timeout of 2 s...
# never: passed alone
"""A thread runs on after its task's timeout. It and its retry must not count as two parties."""

import plesio


@plesio.task(run="thread", timeout_s=2, retries=1)
def meet():
    plesio.connect().barrier("both", 2).wait(10)
    return "passed alone"


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        future = client.submit(meet)
        print(future.exception(120) or future.result())
