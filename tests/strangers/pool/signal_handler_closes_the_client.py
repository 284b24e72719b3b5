# A signal handler runs at any moment of a call. Nothing may hang, and each message whose `put` has returned must arrive.
# prints: only_exits: all messages have arrived
# prints: closes: all messages have arrived
# prints: flushes: all messages have arrived
# never: may be lost
# never: Traceback
import contextlib
import faulthandler
import itertools
import sys
import time

import plesio


def only_exits(client):
    sys.exit()


def closes(client):
    client.close()
    sys.exit()


def flushes(client):
    with contextlib.suppress(plesio.errors.UserError):  # it says that a handler cannot do this now
        client.flush()
    sys.exit()


def is_interrupted(handler, number):
    """Call the handler at this event, as Python would after a signal. Return False if there are fewer events."""
    events, sent, name = itertools.count(1), [], f"{handler.__name__}-{number}"

    def on_event(frame, event, function):
        if event in ("call", "c_return") and getattr(function, "__name__", "") != "__enter__" and next(events) == number:
            sys.setprofile(None)
            handler(client)

    try:
        with plesio.connect() as client:
            queue = client.queue(name)
            queue.put(0).result()
            sent.append(0)
            queue.put(1)
            sent.append(1)
            time.sleep(0.001)
            sys.setprofile(on_event)
            future = queue.put(2)
            sent.append(2)
            future.result()
            len(queue)  # has many events, even if another thread has already read the answer to `put`
            sys.setprofile(None)
        return False
    except SystemExit:
        return True
    finally:
        assert first.queue(name).drain() in (sent, [0, 1, 2]), name


faulthandler.dump_traceback_later(240, exit=True)
with plesio.connect(workers=1) as first:
    for handler in (only_exits, closes, flushes):
        assert sum(is_interrupted(handler, number) for number in range(1, 300, 4)) > 20
        print(f"{handler.__name__}: all messages have arrived")
