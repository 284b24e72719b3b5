# run: python FILE
# prints: received hello
# never: Traceback
"""A service ends while its daemon threads still wait for messages."""

import atexit
import threading

atexit.register(lambda: consumer.join(60))  # this runs last, and gives the thread time to print its error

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
inbox.put("hello")
assert received.wait(120)
