# Ctrl-C arrives while the main thread runs the first of several callbacks. A notebook goes on, and needs the others.
# prints: the other callbacks ran: [1, 2]
import queue
import threading

import plesio


def interrupt(_):
    if threading.current_thread() is threading.main_thread():
        raise KeyboardInterrupt


def is_interrupted(client, ran):
    client.set_queue("default", paused=True)
    future = client.submit(abs, -1)
    for callback in (interrupt, lambda _: ran.put(1), lambda _: ran.put(2)):
        future.add_done_callback(callback)
    try:
        client.set_queue("default", paused=False)
        future.result(timeout=100)
    except KeyboardInterrupt:
        return True
    return False  # the client's own thread has read the result


with plesio.connect(workers=1) as client:
    assert any(is_interrupted(client, ran := queue.SimpleQueue()) for _ in range(1000))
    print("the other callbacks ran:", [ran.get(timeout=30), ran.get(timeout=30)])
