"""A background thread with an event loop. It runs functions one after the other, and coroutines concurrently."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import traceback
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from plesio.errors import PlesioError


class QuietLoop(asyncio.SelectorEventLoop):
    """An event loop without asyncio's destructor, which prints a traceback if a signal has interrupted the constructor."""

    def __del__(self) -> None:
        pass


class EventLoopThread:
    """A thread that runs coroutines and functions, even while Python exits. Ends at `stop` or when any coroutine ends.

    `on_error`: called on the thread if an error has ended a coroutine.
    """

    def __init__(
        self, name: str, on_error: Callable[[PlesioError], None], *coroutines: Callable[[], Coroutine[Any, Any, Any]]
    ) -> None:
        self._on_error = on_error
        self._coroutines = coroutines
        self._loop = QuietLoop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self) -> None:
        self._thread.start()

    def call(self, function: Callable[..., object], *args: Any) -> None:
        """Let the thread call a function, after the functions that it got earlier. Does nothing if the thread has ended."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function, *args)

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Let the thread run a coroutine. Other threads call this."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine in the background. Only the thread itself calls this."""
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    def discard(self) -> None:
        """Close the event loop of a thread that will never start. After this, `call` does nothing."""
        self._loop.close()

    def wait(self) -> None:
        """Wait until the thread has called all functions that it got so far."""
        done = threading.Event()
        self.call(done.set)
        while not done.wait(0.5) and self._thread.is_alive():  # an error may have ended the thread
            pass

    def stop(self, timeout_s: float | None = 2.0) -> None:
        """Let the thread call the functions that it got so far, and then cancel its coroutines and end.

        Waits at most `timeout_s` seconds for the end of the thread; None: no limit.
        """
        self.call(self._stop.set)
        self._thread.join(timeout_s)

    def _run(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
        except PlesioError as error:
            self._on_error(error)
        except Exception as error:  # the main thread must hear of any error, or it would wait for ever
            traceback.print_exc()
            self._on_error(PlesioError(f"the thread {self._thread.name} failed with {type(error).__name__}; see the log"))
        self._loop.close()

    async def _serve(self) -> None:
        tasks = [asyncio.create_task(run()) for run in (*self._coroutines, self._stop.wait)]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        for task in done:
            task.result()
