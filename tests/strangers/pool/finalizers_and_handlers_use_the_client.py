# Code that interrupts the client, or that the client calls by dropping an object, uses the client itself.
# prints: finalizers have sent [0, 1, 2]
# prints: after a key that cannot be encoded: 1
# prints: a handler has closed the client, and the block has ended
# prints: a handler has closed the client, although its queue is full
# never: Traceback
import contextlib
import os
import signal
import sys
import time
import weakref

import plesio


def close_at_next_read(client):
    def on_event(frame, event, _):
        if event == "call" and frame.f_code.co_name == "_read":
            sys.setprofile(None)
            signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGTERM, lambda *_: client.close())
    sys.setprofile(on_event)


with plesio.connect(workers=1) as first:
    queue = first.queue("ended")
    for number in range(3):
        weakref.finalize(first.submit("time:sleep", 0.05), queue.put, number)
    queue.ack_many(messages := [queue.get(60) for _ in range(3)])
    print("finalizers have sent", sorted(message.value for message in messages))

    client = plesio.connect()
    time.sleep(0.01)  # after a pause, the calling thread itself sends the task
    with contextlib.suppress(UnicodeError, plesio.errors.UserError):
        client.submit(abs, 1, key=os.fsdecode(b"caf\xe9")).result(60)
    print("after a key that cannot be encoded:", client.submit(abs, 1).result(60))
    client.close()

    with plesio.connect() as client:
        client.submit(abs, 1, delay_s=1000)
        client.flush()
        close_at_next_read(client)
    print("a handler has closed the client, and the block has ended")

    with plesio.connect() as client, contextlib.suppress(plesio.errors.WireError):
        full = client.queue("full", capacity=1)
        full.put(0).result()
        waiting = full.put(1)
        close_at_next_read(client)
        waiting.result()
    print("a handler has closed the client, although its queue is full")
