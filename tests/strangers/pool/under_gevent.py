# gevent's timeout interrupts a message to a frozen pool. No message is damaged, and the client's own timeouts hold.
# prints: timed out
# prints: intact: True
from gevent import Timeout, monkey

monkey.patch_all()

import os  # noqa: E402
import signal  # noqa: E402
import time  # noqa: E402
from pathlib import Path  # noqa: E402

import plesio  # noqa: E402


def coordinator_pid(client):
    node = client.submit("os:getppid").result(60)
    children = Path(f"/proc/{node}/task/{node}/children").read_text().split()
    return next(int(pid) for pid in children if "coordinator" in os.readlink(f"/proc/{pid}/fd/2"))


with plesio.connect(workers=1) as client:
    queue, pid = client.queue("out"), coordinator_pid(client)
    os.kill(pid, signal.SIGSTOP)
    try:
        with Timeout(60):
            client.submit("os:getpid").result(timeout=1)
    except TimeoutError:
        print("timed out")
        with Timeout(1, False):
            while True:
                queue.put("a" * 900_000)
                time.sleep(0.05)
    finally:
        os.kill(pid, signal.SIGCONT)
    queue.put("b" * 900_000).result(60)
    before_last = set(iter(lambda: queue.get(timeout=60).value, "b" * 900_000))
    print("intact:", before_last == {"a" * 900_000})
