"""The long error messages of a client's connection, and the functions that make such errors."""

from __future__ import annotations

import contextlib
from asyncio import CancelledError
from collections.abc import Callable

from plesio.errors import PlesioError, ValueRefused

CLOSED = (
    "this client is closed; read the results of futures and maps before its `with` block ends, and before close() or "
    "shutdown(); for new work, create a new client with plesio.connect()"
)
REWOUND = (
    "the pool at {} has gone back to an earlier state, probably through a deleted folder, a restored backup or a power "
    "cut. This client has lost its locks, counters and events may have older values, and tasks and messages may be lost "
    "or repeated; check them. Subscriptions may be lost, too, so call `topic.subscribe` again"
)
WAITS_FOR_TASKS = (
    "waiting for unfinished tasks ({}); `plesio tasks ls` lists them. To end without them, the program can call "
    "client.close(), which keeps them, or client.shutdown(cancel_futures=True)"
)
NOT_A_KEY = (
    "the option key must be a text, not {!r}; write key=str(...), or give the function a key with kwargs={{'key': ...}}"
)
IN_CALLBACK = (
    "a callback cannot wait for the pool, because it interrupts the thread that receives the pool's answers; make this "
    "call in another thread, for example with ThreadPoolExecutor.submit"
)
IN_HANDLER = (
    "a signal handler or a `__del__` cannot make this call now, because it has interrupted another call of this client; "
    "only set a flag there, and make this call afterwards"
)
CLOSES_LATER = (
    "the client closes after the signal handler has ended; if the handler calls os._exit, the last tasks and messages can "
    "be lost, so use sys.exit"
)
FULL = "a queue is full; `plesio queue ls` shows which one"
SILENT = "check that the pool runs at {}, and see its output; the client sends them when the pool answers"
TOO_MANY = (
    "a queue is full, and {count} tasks or messages of this client already wait for room; in a coroutine, await each "
    "Future before you submit many more, or submit them in a thread with asyncio.to_thread"
)
BLOCKS_LOOP = (
    "the queue is full, so put_many would block the event loop; the client still sends these messages when there is "
    "room; in a coroutine, write `await asyncio.gather(*map(queue.put, values))`"
)
ACK_BLOCKS_LOOP = (
    "the ack waits for an earlier put or submit to a full queue, and this wait blocks the event loop; the client still "
    "sends both when there is room; write `await queue.put(value)` before the ack, or ack without `wait`"
)


def damaged_message(error: PlesioError, name: str) -> PlesioError:
    """If the error is about a damaged message, add advice on how to drop the message. Return other errors unchanged."""
    mend = f"To drop the damaged message, call its ack(), or run `plesio tasks cancel {name}`"
    return type(error)(f"message {name}: {error}. {mend}") if isinstance(error, ValueRefused) else error


def run_or_fail(run: Callable[[], None], fail: Callable[[PlesioError], None]) -> None:
    """Run a client's background thread. If it ends with an exception, fail all waits, which would otherwise never end."""
    try:
        run()
    except BaseException as error:  # a callback can raise anything, such as SystemExit
        failure = PlesioError(f"the client's own thread has ended with {error!r}; create a new client with plesio.connect()")
        while True:
            with contextlib.suppress(SystemExit, KeyboardInterrupt, CancelledError):  # from a callback, which runs only once
                fail(failure)
                break
        raise
