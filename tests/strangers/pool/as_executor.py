# prints: completed [0, 1, 4, 9]
# prints: first failure 1 1
# prints: cancelled True
# prints: map [8, 9]
# prints: asyncio 32
# prints: after the block 27 1100
import asyncio
import os
from concurrent.futures import FIRST_EXCEPTION, CancelledError, Executor, as_completed, wait

import plesio


def power(base, exponent=2):
    return base**exponent


async def in_loop(executor):
    return await asyncio.get_running_loop().run_in_executor(executor, power, 2, 5)


if __name__ == "__main__":
    with plesio.connect(workers=2) as executor:
        assert isinstance(executor, Executor)
        print("completed", sorted(f.result() for f in as_completed(executor.submit(power, n) for n in range(4))))
        late = executor.submit(power, 1, delay_s=3600)
        done, pending = wait([late, executor.submit(power, "x")], return_when=FIRST_EXCEPTION)
        print("first failure", len(done), len(pending))
        assert not late.running() and late.cancel()
        try:
            late.result()
        except CancelledError:
            print("cancelled", late.cancelled())
        print("map", list(executor.map(power, [2, 3], [3, 2], timeout=200, chunksize=4)))
        print("asyncio", asyncio.run(in_loop(executor)))
        os.mkdir("made")
        executor.map(os.mkdir, [f"made/{n}" for n in range(1100)])
        last = executor.submit(power, 3, exponent=3)
    print("after the block", last.result(), len(os.listdir("made")))
