# prints: done at first: False
# prints: this client is closed...
# prints: result 7
# prints: at the end 8
import time
from pathlib import Path

import plesio


def when_ready(file, value):
    while not Path(file).exists():
        time.sleep(0.05)
    return value


if __name__ == "__main__":
    executor = plesio.connect(workers=2)
    first, second = executor.submit(when_ready, "one", 7), executor.submit(when_ready, "two", 8)
    second.add_done_callback(lambda future: print("at the end", future.result()))
    executor.shutdown(wait=False)
    print("done at first:", first.done())
    try:
        executor.submit(when_ready, "one", 9)
    except plesio.errors.WireError as error:
        print(error)
    Path("one").touch()
    print("result", first.result())
    Path("two").touch()
