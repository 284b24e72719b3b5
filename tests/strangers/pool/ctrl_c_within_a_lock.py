# Ctrl-C arrives in each function that `with lock:` calls, one after the other. A notebook goes on.
# prints: the lock was free after each interruption
import inspect
import itertools
import sys

import plesio


def interrupt_at(turn):
    calls = itertools.count()

    def on_event(frame, event, _):
        code = frame.f_code
        # Python ignores an error while it closes a generator. No code can catch one before its `try`.
        skipped = code.co_flags & inspect.CO_GENERATOR or code.co_name in ("__exit__", "_release")
        is_about_locks = code.co_filename.endswith(("locks.py", "lock_calls.py"))
        if event == "call" and is_about_locks and not skipped and next(calls) == turn:
            raise KeyboardInterrupt

    sys.setprofile(on_event)


with plesio.connect(workers=0) as client:
    lock, interruptions = client.lock("file"), 0
    for turn in range(1000):  # a slow reply causes more calls
        before = interruptions
        try:
            interrupt_at(turn)
            with lock:
                pass
        except KeyboardInterrupt:
            interruptions += 1
        sys.setprofile(None)
        lock.acquire(timeout=60).release()
        if turn >= 80 and interruptions == before:
            break
    assert interruptions == before > 30, "the last turn must come after all calls"
    print("the lock was free after each interruption")
