# Ctrl-C arrives while the client handles a result. A notebook goes on, and must still get that result.
# prints: interrupted
# prints: the result came
import threading
import time

import plesio
from plesio.pool.client.future import Future


def interrupted_once(self, data, succeed=Future.succeed):
    if threading.current_thread() is threading.main_thread():
        Future.succeed = succeed
        raise KeyboardInterrupt
    succeed(self, data)


with plesio.connect(workers=1) as client:
    Future.succeed = interrupted_once
    try:
        for _ in range(500):  # the client's own thread may get a result first
            (future := client.submit(time.sleep, 0.1)).result(60)
    except KeyboardInterrupt:
        print("interrupted")
    future.result(60)
    print("the result came")
