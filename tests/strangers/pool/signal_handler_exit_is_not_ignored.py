# Python ignores a handler's `sys.exit()` in a `__del__`. So no Python code may run when a future or a message is dropped.
# prints: calls of Python code: []
import sys

import plesio

calls = []
with plesio.connect(workers=1) as client:
    queue = client.queue("jobs")
    dropped = [client.submit(abs, -1), client.submit(bytes, 2 << 20), queue.put(1)]
    assert not any(future.exception() for future in dropped)
    dropped.append(queue.get(60))
    dropped[-1].ack()
    client.submit(abs, -2).result()  # the client's own thread no longer holds any of them
    sys.setprofile(lambda frame, event, _: event == "call" and calls.append(frame.f_code.co_qualname))
    del dropped
    sys.setprofile(None)
print("calls of Python code:", calls)
