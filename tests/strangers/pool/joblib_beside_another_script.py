# prints: before: [1, 2]
# prints: the other script: hello
# prints: after: [1, 2]
"""A task keeps its `Parallel` open for later tasks. Meanwhile, the slot imports another script."""

import functools
from pathlib import Path

import joblib

import plesio


@functools.cache
def parallel():
    return joblib.Parallel(2).__enter__()


def sizes(is_last):
    found = parallel()(joblib.delayed(abs)(x) for x in (-1, -2))
    if is_last:
        parallel()._backend._workers.shutdown()  # otherwise joblib's idle processes stay for five minutes
    return found


if __name__ == "__main__":
    Path("other.py").write_text("def greet():\n    return 'hello'\n")
    with plesio.connect(workers=1) as client:
        print("before:", client.submit(sizes, False).result())
        print("the other script:", client.submit("other.py:greet").result())
        print("after:", client.submit(sizes, True).result())
