# The pool frees the results that clients have dropped shortly before they closed.
# prints: freed
import weakref

import plesio
from chaos.waiting import wait_for
from plesio.pool.core.options import name_of


def render():
    return "x" * 900_000


if __name__ == "__main__":
    with plesio.connect(workers=1) as owner:
        names = []
        for _ in range(30):
            with plesio.connect() as client:
                future = client.submit(render)
                future.result()
                names.append(name_of(future.id))  # `future.name` would make the pool keep the result
                alive = weakref.WeakSet([future])
                del future
                wait_for(lambda alive=alive: not alive, "the client's thread has dropped the future, too", 60)
        wait_for(lambda: sum(x.exception(30) is None for x in owner.follow(names)) <= 18, "16 MiB remain", 60)
        print("freed")
