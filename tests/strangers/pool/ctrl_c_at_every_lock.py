# Ctrl-C arrives just when the client takes or releases one of its locks. The call must end, and the client must go on.
# prints: result: the client goes on
# prints: callback: the client goes on
# prints: message: the client goes on
# prints: map: the client goes on
import faulthandler
import itertools
import sys
import threading
import time
from pathlib import Path

import plesio
from plesio.batch import map_records

# Python 3.15 no longer handles a signal between a lock's `__enter__` and the block.
AFTER = {"acquire", "release", "__exit__"} | ({"__enter__"} if sys.version_info < (3, 15) else set())


def interrupt_at(number):
    events = itertools.count(1)

    def on_event(frame, event, function):
        begins = event == "call" and frame.f_code.co_name in ("__enter__", "__exit__", "_acquire_restore")
        if (begins or (event == "c_return" and function.__name__ in AFTER)) and next(events) == number:
            raise KeyboardInterrupt

    sys.setprofile(on_event)


def result(number):
    interrupt_at(number)
    client.submit(abs, 1).result()


def callback(number):
    interrupt_at(number)
    client.submit(abs, 1, delay_s=0.01).add_done_callback(id)


def message(number):
    interrupt_at(number)
    client.queue("mail").put(1)
    if (received := client.queue("mail").get(timeout=1)) is not None:
        received.ack()


def long_map(number):
    reports = itertools.count()

    def progress(_):
        if any(row["name"].startswith("map-") and row["running"] for row in client.ask("queues")):
            if next(reports):
                raise InterruptedError
            interrupt_at(number)

    Path("seconds.jsonl").write_text("1000\n")
    map_records(time.sleep, "seconds.jsonl", "out", pool=client, restart=True, progress=progress)


faulthandler.dump_traceback_later(240, exit=True)
with plesio.connect(workers=2) as client:
    for name, call in {"result": result, "callback": callback, "message": message, "map": long_map}.items():
        interrupts = 0
        for number in range(1, 7 if call is long_map else 40):
            try:
                call(number)
            except KeyboardInterrupt:
                interrupts += 1
            except InterruptedError:
                pass
            sys.setprofile(None)
            other = threading.Thread(target=lambda: client.submit(abs, 1).result(), daemon=True)  # it holds no lock yet
            other.start()
            other.join(60)
            assert not other.is_alive(), f"{name}: the client hangs after Ctrl-C at event {number}"
        assert interrupts
        print(f"{name}: the client goes on")
