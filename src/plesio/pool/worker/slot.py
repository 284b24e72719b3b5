"""A slot: a process that runs a pool's tasks, one at a time. It has no event loop: it waits for messages, or runs a task.

Between two tasks, the slot sends results and reads messages, but at most once a millisecond. While a long task runs, a
thread sends the results of earlier tasks. Coroutines and functions with `run="thread"` are different: a slot runs
many of them at the same time, see concurrent.py.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from types import FrameType
from typing import Any

import msgspec

from plesio.errors import CannotSend, Stopped, TransferFailed
from plesio.pool import exceptions, traces
from plesio.pool import protocol as m
from plesio.pool.core import effects as e
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import RESERVED
from plesio.pool.worker import command_line, context, large_values, leftovers, modules, open_files, submitted
from plesio.pool.worker.functions import Functions, NotImportable, describe_error
from plesio.pool.worker.interrupts import interrupt, is_in_asyncio
from plesio.pool.worker.settings import ConcurrentCalls, QueuedTask, SlotSettings
from plesio.pool.worker.status import STUCK_S, SlotStatus
from plesio.processes.broken_gpu import is_gpu_broken
from plesio.processes.child import handle_sigterm
from plesio.values import SegmentStore, decode, decode_call, encode
from plesio.wire.blocking import BlockingChannel, connect
from plesio.wire.reconnect import connect_and_serve
from plesio.wire.tls import Tls

IDLE_S = 0.25  # how long an idle slot waits for messages before it checks again whether it must end
BUSY_S = 0.001  # while tasks wait in its queue, the slot reads and sends messages at most once in this time
FLUSH_S = 0.02  # while a task runs, a thread sends the results of earlier tasks after this many seconds
RECENT = 512  # how many sent messages a slot repeats after a reconnection; must exceed WINDOW in core/schedule.py
MESSAGE_LENGTH = 8000
EARLY_S = 0.01  # the timer of a task's timeout may fire this many seconds before the deadline
LAST_ATTEMPTS = 2  # how often a slot that must end connects again to send its last results


class OutOfTime(Stopped):
    """Raised in a task that runs for longer than its timeout."""


class WorkerSlot:
    """A slot. It owns its connection, its queue of tasks, and the messages that it may have to send again."""

    def __init__(
        self, settings: SlotSettings, status: SlotStatus, tls: Tls | None,
        make_concurrent: Callable[[WorkerSlot], ConcurrentCalls],
    ) -> None:  # fmt: skip
        self.settings = settings
        self.status = status
        self.tls = tls
        self.functions = Functions(reserved=any(tag.startswith(RESERVED) for tag, _ in settings.tags))
        self.queue: deque[QueuedTask] = deque()
        self.sending = threading.RLock()  # protects the next five attributes, which two threads use
        self.result_ids: list[int] = []  # ids of the tasks whose results are not sent yet
        self.results: list[bytes] = []
        self.busy_s = 0.0
        self.recent: deque[msgspec.Struct] = deque(maxlen=RECENT)
        self.channel: BlockingChannel | None = None
        self.flush_soon = threading.Event()  # set when a task starts while results of earlier tasks are unsent
        self._progress: dict[int, bytes] = {}  # task id -> the newest progress, if it is not sent yet
        self.leaving = False
        self.current = 0  # id of the running task; 0: none
        self.shares: SegmentStore = large_values.shares_of(self)
        self.concurrent: ConcurrentCalls | None = None
        self._make_concurrent = make_concurrent
        self._is_concurrent: dict[str, bool] = {}  # by function name: can many calls of it run in parallel?
        self._declared: set[str] = set()  # the functions that the slot has reported as concurrent
        modules.on_unload.append(self._is_concurrent.clear)
        self._yields = False  # whether to interrupt the running task when the slot must end
        self._stopped = 0  # id of the running task if it was interrupted; the slot does not interrupt it a second time
        self._last_attempts = 0
        self._awaits_reply = False  # whether the pool may still revoke queued tasks; see `_ask_for_revocations`

    def serve(self) -> None:
        """Run tasks until the process must end, as after SIGTERM. Raises AccessRefused if the pool refuses the slot."""
        if self.functions.reserved:  # tasks may be able to write to the current folder
            modules.record_imports()
        else:
            modules.use_current_folder()
        command_line.watch()
        context.on_progress = self._add_progress
        self.functions.warn = lambda id, text: self.send(s.WarnOfTask(self.settings.slot, id, text))
        leftovers.watch_folder(lambda: self.current != 0)
        handle_sigterm(self._on_term)
        signal.signal(signal.SIGUSR1, self._on_stop)
        signal.signal(signal.SIGALRM, self._on_alarm)
        threading.Thread(target=self._flush_while_running, name="early-results", daemon=True).start()
        try:
            connect_and_serve(self.connect, lambda _: self._work(), self._on_lost)
        finally:
            traces.flush()
            if self.concurrent is not None:
                self.concurrent.warn_of_unfinished()

    def _on_lost(self, error: Exception) -> None:
        if self.channel is not None:
            self.channel.close()  # this also interrupts a thread that is sending results
        with self.sending:
            self.channel = None
        self._last_attempts += self.leaving
        if self._last_attempts > LAST_ATTEMPTS:
            raise SystemExit(0)

    def connect(self) -> None:
        """Connect to the pool, report which tasks this slot has, and repeat the messages that may have been lost.

        Raises OSError or WireError if the connection fails, and AccessRefused if the pool refuses the slot.
        """
        known = self.settings
        channel = connect(known.host, known.port, known.token, "slot", self.tls)
        with self.sending:
            self.channel = channel
            holds = [item.id for item in self.queue]
            if self.concurrent is not None:
                holds += self.concurrent.active
            for message in self.recent:
                holds += message.ids if isinstance(message, s.Finished) else [getattr(message, "id", 0)]
            holds += self.result_ids
            self.send(s.SlotUp(known.slot, known.node, known.incarnation, known.tags, tuple(holds), context.seen()))
            for message in self.recent:
                self.send(message)
            for fn in tuple(self._declared):  # a restarted coordinator does not know which functions are concurrent
                self.send(s.DeclareConcurrent(known.slot, known.incarnation, fn))

    def send(self, message: msgspec.Struct) -> None:
        with self.sending:
            assert self.channel is not None
            self.channel.send(m.encode(message))

    def _send_reliably(self, message: msgspec.Struct) -> None:
        """Send a message now, and repeat it after each reconnection until RECENT newer messages were sent."""
        with self.sending:
            self.recent.append(message)
            self.send(message)

    def _work(self) -> None:
        received_s, self._awaits_reply = 0.0, False
        while not self.leaving:
            self.status.note_taken(0, 0.0)
            busy_s = time.monotonic() - received_s
            was_stuck = busy_s > STUCK_S or (busy_s > BUSY_S and self.status.waited_s() > received_s)
            if was_stuck and received_s and not self._awaits_reply:
                self._ask_for_revocations()
            if self._awaits_reply or not self.queue:
                self.flush()
                self.receive(IDLE_S if self.concurrent is None else BUSY_S)
                if self.concurrent is not None and not self.queue:
                    self.concurrent.run_idle(IDLE_S)
                received_s = time.monotonic()
                continue
            if busy_s > BUSY_S:
                self.flush()
                self.receive(0.0)
                received_s = time.monotonic()
                if not self.queue or self.leaving:
                    continue
            item = self.queue.popleft()
            self.status.note_taken(item.id, time.monotonic())
            if self.result_ids and item.fn not in self._is_concurrent:  # an import must not look like a stuck earlier task
                self.flush_soon.set()
            if not self.load(item):
                continue
            if self.is_concurrent(item):
                self.status.note_taken(0, 0.0)
                if self.concurrent is None:
                    self.concurrent = self._make_concurrent(self)
                self.concurrent.run(item)
            else:
                self.run_item(item)
        self._leave()

    def _ask_for_revocations(self) -> None:
        """Send the results, and then a query. The pool may revoke queued tasks until it has read the results."""
        self.flush()
        self._awaits_reply = True
        self.send(m.Query(0, "embedded"))

    def receive(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for messages, and handle them."""
        assert self.channel is not None
        for body in self.channel.wait(timeout_s):
            message = m.decode("from", body)
            if isinstance(message, e.RunTasks):
                context.note_seen(*message.seen)
                self._enqueue(message)
            elif isinstance(message, e.Revoke):
                self.leaving |= message.rewound
                self._return_tasks(message.ids, message.requeued)
            elif isinstance(message, m.QueryReply):
                self._awaits_reply = False

    def _enqueue(self, message: e.RunTasks) -> None:
        known = {item.id for item in self.queue} if self.queue else set()
        if self.concurrent is not None:
            known.update(self.concurrent.active)
        for order in message.batches:
            if not order.ids:  # the pool only asks whether the function is concurrent; see core/hangs.py
                with contextlib.suppress(NotImportable):  # the task reports this when it gets a slot
                    self.functions.select_code(example := QueuedTask(0, order.fn, 0.0, b"", (), 0, origin=order.origin))
                    self.is_concurrent(example)
            options = order.attempt, order.yields, order.origin, order.depth
            inputs = order.inputs or ((),) * len(order.ids)
            for id, args, needs in zip(order.ids, order.args, inputs, strict=True):
                if id not in known and id != self.current:
                    self.queue.append(QueuedTask(id, order.fn, order.timeout_s, args, needs, *options))

    def _return_tasks(self, ids: tuple[int, ...], requeued: bool = False) -> None:
        """Drop these tasks: cancel running coroutines, and return queued tasks to the pool unless `requeued` is true."""
        unwanted = set(ids)
        if self.concurrent is not None:
            self.concurrent.cancel(unwanted)
        returned = [item.id for item in self.queue if item.id in unwanted]
        self.queue = deque(item for item in self.queue if item.id not in unwanted)
        if returned and not requeued:  # a late return could end a newer lease, and the task would run twice
            self.send(s.ReturnTasks(self.settings.slot, self.settings.incarnation, tuple(returned)))

    def load(self, item: QueuedTask) -> bool:
        """Import the task's function. If the task cannot start, tell the pool why, and return False."""
        try:
            self.functions.select_code(item)
        except NotImportable as error:
            self.fail(item, failures.NOT_FOUND, str(error))
            return False
        if (defaults := self.functions.missing_defaults(item)) is not None:
            known = self.settings
            self._send_reliably(s.Failed(known.slot, known.incarnation, item.id, "", "", item.attempt, defaults=defaults))
        return defaults is None

    def is_concurrent(self, item: QueuedTask) -> bool:
        """Can many calls of the loaded function run in parallel? Tell the pool if it assumes the opposite."""
        if item.fn not in self._is_concurrent:
            concurrent = self._is_concurrent[item.fn] = self.functions.is_concurrent(item.fn)
            if concurrent != (item.fn in self._declared):
                self._declared ^= {item.fn}
                self.send(s.DeclareConcurrent(self.settings.slot, self.settings.incarnation, item.fn, concurrent))
        return self._is_concurrent[item.fn]

    def inputs_of(self, item: QueuedTask) -> dict[int, Any] | None:
        """Return the results of the earlier tasks that this task needs, by task id. Return None if it needs none."""
        return {need: decode(data, self.shares) for need, data in item.inputs} if item.inputs else None

    def run_item(self, item: QueuedTask) -> None:
        """Run a task in this thread until it ends. Keep its result for the next `flush`, or report its failure."""
        began_s = time.perf_counter()
        id, self._yields = item.id, item.yields
        if self._stopped:  # the same task may run again, and the request to stop was for its last execution
            self._stopped = 0
            self.status.ask_to_stop(0)
        context.plain_task, context.plain_execution = (id, item.depth), context.TaskExecution()
        if submitted.of_plain_task.unstored:
            submitted.of_plain_task = submitted.TaskSubmissions()
        if self.result_ids and not self.flush_soon.is_set():
            self.flush_soon.set()
        self.current = id
        try:
            function = self.functions.get(item.fn)
            args, kwargs = decode_call(item.args, self.shares, self.inputs_of(item))
            if traces.KEYWORD in kwargs:
                function = traces.traced(function, kwargs.pop(traces.KEYWORD), item, self.settings.slot)
            if item.timeout_s > 0:
                self.status.begin(id, time.monotonic() + item.timeout_s)
                signal.signal(signal.SIGALRM, self._on_alarm)  # an earlier task may have set its own handler
                signal.setitimer(signal.ITIMER_REAL, item.timeout_s)
            else:
                self.status.begin(id)
            failed, modules.plain_helpers = True, item.origin.helpers
            try:
                value = function(*args, **kwargs)
                if submitted.of_plain_task.unstored and not context.plain_execution.interruption:
                    submitted.of_plain_task.wait()
                failed = context.plain_execution.interruption is not None
            finally:
                self.current = 0  # from now on, the signal handlers raise no exception: the task has ended
                self.status.begin(0)
                if item.timeout_s > 0:
                    signal.setitimer(signal.ITIMER_REAL, 0.0)
                context.plain_execution.has_failed, modules.plain_helpers = failed, b""
                open_files.mend_output()
                if leftovers.of_plain_task:
                    leftovers.undo(leftovers.of_plain_task, failed)
                if context.plain_execution.interruption:  # if the task has caught it, its result may be incomplete
                    raise context.plain_execution.interruption
            self.add_result(id, encode(value, self.shares, "result"))
        except OutOfTime:
            self.fail(item, failures.TIMED_OUT, f"the task ran for longer than its timeout of {item.timeout_s:g} s")
        except Stopped:
            self.fail(item, failures.CANCELLED, "the task was stopped")
        except NotImportable as error:
            self.fail(item, failures.NOT_FOUND, str(error))
        except TransferFailed as error:
            self.fail(item, failures.LOST, str(error))
        except CannotSend as error:
            self.fail(item, failures.UNSENDABLE, str(error))
        except MemoryError:
            self.fail(item, failures.MEMORY, "the task ran out of memory")
        except BaseException as error:  # a task's code can raise anything
            self.fail(item, failures.RAISED, describe_error(error), error)
        self.current = 0
        with self.sending:
            self.busy_s += time.perf_counter() - began_s

    def fail(self, item: QueuedTask, kind: str, message: str, error: BaseException | None = None) -> None:
        """Report that a task failed. `kind`: a constant from core/failures.py. `error`: what the task raised."""
        self.current = 0  # from now on, the signal handlers raise no exception: the task has ended
        if kind == failures.RAISED and is_gpu_broken():  # only the first failure counts as a crash
            kind, self.leaving = failures.LOST if self.leaving else failures.CRASHED, True
        known, message = self.settings, message[-MESSAGE_LENGTH:].encode(errors="backslashreplace").decode()
        classes, data = ((), b"") if error is None else (exceptions.raised_classes(error), exceptions.pack(error))
        try:
            self.flush()
        finally:  # without a connection, the failure must still be kept for the next one
            self._send_reliably(s.Failed(known.slot, known.incarnation, item.id, kind, message, item.attempt, classes, data))

    def _add_progress(self, id: int, value: bytes) -> None:
        """Store a task's progress for `_flush_while_running`. If the task sent it, a signal could interrupt the sending."""
        self._progress[id] = value
        if not self.flush_soon.is_set():
            self.flush_soon.set()

    def add_result(self, id: int, result: bytes) -> None:
        """Keep the result of task `id` until the next `flush` sends it."""
        with self.sending:
            self.results.append(result)
            self.result_ids.append(id)

    def flush(self) -> None:
        """Send all results that are not sent yet."""
        if not self.result_ids:
            return
        known = self.settings
        with self.sending:
            ids, results, busy_s = tuple(self.result_ids), tuple(self.results), self.busy_s
            self.result_ids, self.results, self.busy_s = [], [], 0.0
            if ids:
                self._send_reliably(s.Finished(known.slot, known.incarnation, ids, results, busy_s))

    def _flush_while_running(self) -> None:
        """Send progress, and the results of earlier tasks, while a long task runs. This method runs in its own thread."""
        signals = {signal.SIGTERM, signal.SIGUSR1, signal.SIGALRM}
        signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # so that the system delivers them to the main thread
        while self.flush_soon.wait():
            self.flush_soon.clear()
            time.sleep(FLUSH_S)
            with self.sending:
                if self.channel is None:
                    continue
                try:
                    self.flush()
                    while self._progress:
                        self.send(s.ReportProgress(self.settings.slot, *self._progress.popitem()))
                except Exception:  # the main thread notices the closed channel, reconnects, and sends everything again
                    self.channel.close()

    def decline_tasks(self) -> None:
        """Tell the pool to send no more tasks, and return the queued ones. Raises WireError if the connection is lost."""
        with self.sending:
            # SlotLeaves comes first: otherwise the pool would lease new tasks to this slot in answer to the results
            self.send(s.SlotLeaves(self.settings.slot, self.settings.incarnation))
            self.flush()
            self._return_tasks(tuple(item.id for item in self.queue))

    def _leave(self) -> None:
        with self.sending:
            self.decline_tasks()
            assert self.channel is not None
            self.channel.close()

    def _on_term(self, *_: Any) -> None:
        self.leaving = True
        if self.current and self._yields:
            self._stop()

    def _on_stop(self, signum: int, frame: FrameType | None) -> None:
        if self.current and self.status.to_stop() == self.current:
            self._stop()

    def _stop(self) -> None:
        if self._stopped != self.current:
            self._stopped = self.current
            interrupt(context.plain_execution.end_with(Stopped), lambda: self.current != 0)

    def _on_alarm(self, signum: int, frame: FrameType | None) -> None:
        id, deadline_s = self.status.running()
        # Without this check, a late signal from an earlier task's timer would stop the present task.
        if self.current == id != 0 and 0.0 < deadline_s <= time.monotonic() + EARLY_S:
            interrupt(context.plain_execution.end_with(OutOfTime), lambda: self.current != 0)
        elif self.concurrent is not None and not is_in_asyncio(frame):  # this alarm repeats
            self.concurrent.on_alarm()
