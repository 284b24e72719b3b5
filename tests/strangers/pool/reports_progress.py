# prints: convert reached 1000
# prints: in_thread reached 1000
import time

import plesio


def convert(name):
    for page in range(1000):
        plesio.progress({"pages": page + 1})
    plesio.connect().event(name).wait()


@plesio.task(run="thread")
def in_thread(name):
    convert(name)


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for function in (convert, in_thread):
            future = client.submit(function, function.__name__)
            while future.progress() != {"pages": 1000}:
                time.sleep(0.05)
            print(function.__name__, "reached 1000")
            client.event(function.__name__).set()
            future.result()
