# A task's timeout fires while its client sends a message. The slot's next task must still be able to use the pool.
# prints: timed out
# prints: ['first', 'second']
import signal
import time

import plesio
from plesio.pool.client.connection import PoolConnection


def send_late(self, messages, send=PoolConnection._send):
    """Let the timeout fire after the client has taken the messages out of its buffer."""
    while messages and signal.getitimer(signal.ITIMER_REAL)[0]:
        time.sleep(0.01)
    send(self, messages)


def produce(text):
    PoolConnection._send = send_late
    if text:
        plesio.connect().queue("out").put(text).result()
    else:
        plesio.connect().ask("queues")


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.submit(produce, "").result(60)
        print(client.submit(produce, "first", timeout_s=2).exception(60).kind)
        client.submit(produce, "second").result(60)
        print([client.queue("out").get(timeout=30).value for _ in range(2)])
