# Ctrl-C arrives while the client handles an answer of the pool. A notebook goes on, and must still get that answer.
# prints: result: interrupted, then succeeded
# prints: failure: interrupted, then failed
# prints: message: interrupted, then succeeded
import threading
import time

import plesio
from plesio.pool.client.future import Future


def interrupted_once(self, finish=Future._finish):
    if threading.current_thread() is threading.main_thread():
        Future._finish = finish
        raise KeyboardInterrupt
    finish(self)


with plesio.connect(workers=1) as client:
    calls = {
        "result": lambda: client.submit(time.sleep, 0.1),
        "failure": lambda: client.submit(time.sleep, -1, retries=0, delay_s=0.1),
        "message": lambda: client.queue("mail").put(1),
    }
    for name, call in calls.items():
        Future._finish, until_s = interrupted_once, time.monotonic() + 60
        try:
            while time.monotonic() < until_s:  # the client's own thread may get an answer first
                (future := call()).exception(60)
        except KeyboardInterrupt:
            print(f"{name}: interrupted, then", "succeeded" if future.exception(60) is None else "failed")
