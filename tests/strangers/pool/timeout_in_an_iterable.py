# A timeout reaches the user's generator although the client reads it, so the task can clean up.
# prints: cleaned: ['map', 'put_many']
import time

import plesio


def slow_source():
    yield 1
    time.sleep(600)


def forward(how):
    with plesio.connect() as client:
        try:
            list(client.map(abs, slow_source())) if how == "map" else client.queue("out").put_many(slow_source())
        finally:
            client.queue("cleaned").put(how).result()


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for how in ("map", "put_many"):
            client.submit(forward, how, timeout_s=3).exception(60)
        print("cleaned:", [client.queue("cleaned").get(timeout=30).value for _ in range(2)])
