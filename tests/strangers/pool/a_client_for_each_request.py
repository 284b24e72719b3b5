# The pool frees the results of clients that have closed, also of those that kept their futures until then.
# prints: kept at most 16 MiB: True
import time

import plesio


def render():
    return "x" * 900_000


if __name__ == "__main__":
    with plesio.connect(workers=1) as owner:
        futures = []
        for _ in range(30):
            with plesio.connect() as client:
                futures.append(client.submit(render))
                futures[-1].result()
        until_s = time.monotonic() + 30
        while (kept := sum(x.exception(30) is None for x in owner.follow([x.name for x in futures]))) > 18:
            if time.monotonic() > until_s:
                break
        print("kept at most 16 MiB:", kept <= 18)
