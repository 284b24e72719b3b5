"""Tells the user of mistakes that a client cannot refuse, because the same calls are sometimes right."""

from __future__ import annotations

import contextlib
import inspect
import sys
import threading
from collections.abc import Callable
from types import FrameType

from plesio.core.refusals import as_note
from plesio.errors import PlesioError
from plesio.pool import traces
from plesio.pool.client import forks
from plesio.pool.core.client_submissions import Group
from plesio.pool.core.effects import SendWarning
from plesio.pool.core.options import DEFAULT_QUEUE, name_of
from plesio.pool.core.stimuli import Submit
from plesio.pool.protocol import LEAVING
from plesio.pool.worker import context

BLOCKED_S = 1.0  # the client warns if one call blocks an event loop for this long
MANY_CLIENTS = 50  # a process warns when it has this many open clients
STRANDED_S = 2.0  # how long a closing client waits for the number of unfinished tasks
IN_COROUTINE = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
GATHER = "write `await asyncio.gather(*futures)`, with futures from submit"
MENDS = {
    "result": "write `await future`", "exception": "write `await future`", "gather": GATHER, "_results": GATHER,
    "__enter__": "write `async with`", "__exit__": "write `async with`", "__iter__": "write `async for`",
}  # fmt: skip

_said: set[object] = set()  # the lines of code and the functions of which this process has warned


def say(text: str) -> None:
    """Print a message for the user. Replace control characters, because a task may have written a part of it."""
    with contextlib.suppress(OSError, ValueError):  # a closed stderr must not end the thread that renews the locks
        print(as_note(text), file=sys.stderr, flush=True)


def _say_once(subject: object, text: str) -> None:
    if subject not in _said:
        _said.add(subject)
        say(text)


def receive(message: object) -> bool:
    """If this message from the pool is a slot's warning, print it once. Return whether it is one."""
    if not isinstance(message, SendWarning):
        return False
    _say_once(message.text, message.text)
    return True


def note_starved(subject: str) -> None:
    """Warn once that the program keeps cancelling its waits for this queue, lock or event before the answer arrives."""
    _say_once(
        "starved",
        f"this program keeps cancelling its wait for {subject} before the pool's answer arrives, so it gets nothing; "
        "use the call's own `timeout=` instead of asyncio.wait_for or asyncio.timeout",
    )


def note_open_clients() -> None:
    """Warn once if this process has many open clients. A client that the program drops stays connected."""
    if (count := sum(thread.name == "plesio-client" for thread in threading.enumerate())) >= MANY_CLIENTS:
        advice = "call plesio.connect() once and share the client, or write `with plesio.connect() as client:`"
        _say_once("clients", f"this process has {count} open clients, each with a thread and a socket; {advice}")


def note_blocking(waited_s: float) -> None:
    """Warn if a coroutine's call has blocked its event loop for long, once for each line of code.

    A notebook runs its cells on an event loop, too. A cell without `await` is no coroutine, and gets no warning.
    """
    if waited_s < BLOCKED_S or not context.in_coroutine():
        return
    call = frame = sys._getframe()
    while not frame.f_code.co_flags & IN_COROUTINE:
        if frame.f_back is None or not frame.f_code.co_flags & inspect.CO_OPTIMIZED:  # a module's or a cell's own code
            return
        call, frame = frame if _is_ours(frame) else call, frame.f_back
    if _is_ours(frame) or call.f_back is None:
        return
    name, place = call.f_code.co_name, f"{call.f_back.f_code.co_filename}:{call.f_back.f_lineno}"
    kind = call.f_globals.get(call.f_code.co_qualname.partition(".")[0])
    mend = f"await {name}_async instead" if hasattr(kind, f"{name}_async") else "run it with `await asyncio.to_thread(...)`"
    what = "map" if name == "_results" else call.f_code.co_qualname
    _say_once(place, f"{what} at {place} blocks the event loop, so no other coroutine runs; {MENDS.get(name, mend)}")


def _is_ours(frame: FrameType) -> bool:
    return bool(frame.f_globals.get("__name__", "").startswith("plesio."))


def note_other_call(group: Group, original: int, older_code: int) -> None:
    """Warn, once for each function, that a task gets the result of a task with the same key, but other arguments or code."""
    assert isinstance(group, Submit)
    fn = group.recipe.fn
    if fn.startswith("plesio."):
        return
    if original and traces.KEYWORD.encode() not in group.args[0]:  # each call has another trace
        text = f"the key {group.key!r} belongs to task {name_of(original)}, which calls {fn} with other arguments"
        _say_once(fn, f"{text}; the new call does not run, and gets that task's result; use another key for other arguments")
    elif older_code:
        text = f"the key {group.key!r} belongs to task {name_of(older_code)}, from before the file of {fn} was edited"
        effect = "the new call does not run, and gets that task's result; to run the new code, use a new key"
        _say_once((fn, "code"), f"{text}; {effect}")


def note_stranded(ask: Callable[[str, str, float], int], block_has_failed: bool) -> None:
    """Warn if the last client of an embedded pool leaves unfinished tasks behind."""
    with contextlib.suppress(PlesioError, TimeoutError):
        count = ask("stranded", LEAVING, STRANDED_S)
        if count and (block_has_failed or forks.program_has_failed()):
            say(f"the pool stops, but keeps its unfinished tasks ({count}); the next program in this folder runs them")
        elif count:
            say(
                f"the pool stops with its last client, but has unfinished tasks ({count}); these tasks run only when a "
                "program starts this pool again; wait for the tasks with `with plesio.connect() as client:` or "
                "future.result(), or keep a pool running with `plesio up`"
            )


def note_inherited(ask: Callable[[str, str, float], int], folder: str) -> None:
    """Tell the only client of an embedded pool that the pool continues the tasks of an earlier program."""
    with contextlib.suppress(PlesioError, TimeoutError):
        if count := ask("stranded", "", STRANDED_S):
            say(
                f"the pool continues unfinished tasks of an earlier program ({count}), beside or before your new ones. To "
                f"drop them, call client.queue(NAME).remove(), where NAME is usually {DEFAULT_QUEUE!r}. Or end this "
                f"program, and delete {folder}, which also deletes the pool's messages and results"
            )


def note_full_queue(count: int) -> None:
    """Say that a closing client waits until the pool has room for this many tasks or messages."""
    say(f"waiting until a full queue takes {count} more tasks or messages; Ctrl-C drops them")
    if context.in_coroutine():
        say("this blocks the event loop; in a coroutine, write `async with plesio.connect()`")


def note_unacked(count: int) -> None:
    """Warn that a client closes with `count` unacked messages. Say nothing if the program has failed with an exception."""
    if not forks.program_has_failed():
        say(
            f"the client closes with unacked messages ({count}), so the pool delivers them again; call message.ack(), or "
            "write `with queue.get() as value:`"
        )


def note_dropped(id: int) -> None:
    """Warn once that the program can no longer ack a message."""
    text = f"the program has dropped message {name_of(id)} without an ack or nack, so no other consumer can get it for now"
    _say_once("dropped", f"{text}; write `with queue.get() as value:`, which also nacks after an exception")


def note_lost(commands: str, tasks: int, error: Exception | None) -> None:
    """Say what a closing client may lose. `commands`: a description of them, or '' if all are confirmed."""
    why = error or "the pool did not accept them in time; to wait for longer, call flush() before close()"
    if commands:
        say(f"{commands} may be lost: {why}")
    if tasks:
        say(f"{tasks} tasks or messages may be lost: {why}")
