# run: python FILE
# prints: received hello
# prints: reported: ['writer']
"""A service ends while its daemon threads still wait. Only the thread that loses data gets a traceback."""

import asyncio
import atexit
import threading

reported, ending = [], threading.Event()
threading.excepthook = lambda failure: reported.append(failure.thread.name)


@atexit.register  # this runs after plesio has closed its client
def end():
    ending.set()
    for thread in (consumer, writer, waiter):
        thread.join(60)
    print("reported:", reported)


import plesio  # noqa: E402

client, received = plesio.connect(), threading.Event()
inbox = client.queue("inbox")


def consume():
    while True:
        message = inbox.get()
        print("received", message.value)
        message.ack()
        received.set()


consumer = threading.Thread(target=consume, daemon=True)
consumer.start()
writer = threading.Thread(target=lambda: ending.wait() and inbox.put("too late"), name="writer", daemon=True)
writer.start()
waiter = threading.Thread(target=asyncio.run, args=[client.queue("empty").get_async()], daemon=True)
waiter.start()
inbox.put("hello")
assert received.wait(120)
