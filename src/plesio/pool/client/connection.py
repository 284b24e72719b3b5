"""A client's connection to the pool, which is restored whenever it breaks.

A thread that waits for a message reads the socket itself. This is faster than to wait until another thread has read it.
While no thread waits, a background thread reads the socket. It also sends the tasks that `flush_soon` has delayed.
"""

from __future__ import annotations

import atexit
import contextlib
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from plesio.errors import PlesioError, TaskFailed, UserError, WireError
from plesio.pool import protocol as m
from plesio.pool.client import forks, notices
from plesio.pool.client.consumer import MessageConsumer
from plesio.pool.client.dial import WARN_S, Address, dial
from plesio.pool.client.error_texts import CLOSED, IN_CALLBACK, IN_HANDLER, REWOUND, run_or_fail
from plesio.pool.client.future import in_callback
from plesio.pool.client.last_waits import CLOSE_S, close_after_handler, wait_confirmed, wait_settled
from plesio.pool.client.lock_calls import LockRequests
from plesio.pool.client.map_results import cancel_abandoned
from plesio.pool.client.requests import ANSWER_S, OpenRequests
from plesio.pool.client.requirements import QUERY_NUMBER, RequirementWatch
from plesio.pool.client.submitter import TaskSubmitter
from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.transfers.client_values import ClientValues
from plesio.pool.worker import context
from plesio.signal_safe import Wakeup, guarded, is_held_here
from plesio.values import Shares
from plesio.wire.blocking import BlockingChannel

BATCH_S = 0.0003  # for this many seconds after a flush, the client collects new tasks; then it sends them together
PARK_S = 0.005  # after another thread has read the socket, the background thread does not read it for this time
READ_S = 0.25  # the longest time that one read of the socket waits for data
QUICK_S = 0.05  # if a task waits longer than this for the pool, a spare slot may work in the meantime
UNENCODABLE = UnicodeError, OverflowError, TypeError, msgspec.EncodeError  # to repeat such a message would fail again
FIRST_S = 10.0  # how long `open` tries to connect; if the connection breaks later, the client tries without a limit


class PoolConnection:
    """The connection of one client to its pool, for all threads. It owns the client's tasks, messages and locks.

    `shares`: shared memory for large values, if the pool runs on this machine. `resubmit`: see TaskSubmitter.
    """

    def __init__(self, address: Address, shares: Shares | None = None, resubmit: bool = True) -> None:
        self.address = address
        self._shares, self._resubmit = shares, resubmit
        self.locks, self.requirements = LockRequests(self), RequirementWatch()
        self._closed = self.is_inherited = self._must_open = False  # for the last two, see `_leave_to_parent`
        self._begin_session()

    def _begin_session(self) -> None:
        self._session = secrets.token_hex(16)
        self.large = ClientValues(self.address, self.address.tls, self._shares, self._on_fetched, notices.note_blocking)
        self.consumer = MessageConsumer(self, self._session)
        self.submitter = TaskSubmitter(self, self._session, self.large, self.consumer, self._resubmit)
        self.locks.begin_session(self._session)
        self._channel: BlockingChannel | None = None
        self._broken: BlockingChannel | None = None  # a broken channel; a thread without a timeout replaces it
        self.requests = OpenRequests(self, lambda: self.submitter.submissions.next_number)
        self.error: PlesioError | None = None  # why this client cannot be used any more
        self.block_has_failed = False  # whether an exception has ended the client's `async with` block
        self._deferred: deque[msgspec.Struct] = deque()  # what `send` has left for the next flush
        self.closer: threading.Thread | None = None  # closes this client for a signal handler
        self._sending = guarded(threading.RLock())  # held by the thread that sends, so that submissions stay in order
        self._reading = threading.RLock()  # held by the thread that reads the socket
        self._waiting: set[Wakeup] = set()  # one for each thread that waits while another one reads the socket
        self._read_s = 0.0  # when a thread other than the background thread last read the socket
        self._term = self._seen = 0  # see ClientUp
        self._heard_s = 0.0  # when the pool last sent a message, or had no task to confirm
        self._opening, self._wake, self._flushed_s = guarded(threading.Lock()), Wakeup(), 0.0
        self._thread = threading.Thread(target=run_or_fail, args=(self._run, self._fail), name="plesio-client", daemon=True)

    def open(self) -> None:
        """Connect. Raises AccessRefused if the pool refuses this client, and WireError if no pool answers."""
        self._connect(None)
        self._heard_s = time.monotonic()
        self._thread.start()
        self.submitter.confirms_each = forks.ends_by_signal()
        forks.call_at_exit(self.submitter.failures.report)  # runs after `close`
        forks.call_at_exit(self.close)  # sends the tasks that a script submitted just before its end
        forks.reset_in_child(self, PoolConnection._leave_to_parent)

    def _leave_to_parent(self) -> None:
        """In a forked process, begin a new session, which `ensure_open` connects."""
        if self._channel is not None:
            self._channel.sock.close()  # the channel's own `close` would also disconnect the parent
        self.submitter.leave_to_parent()
        self.consumer.is_inherited = self.is_inherited = self._must_open = True
        self._begin_session()

    def ensure_open(self) -> None:
        """Connect if this is the first use in a forked process. Errors: see `open`; the next use then tries again."""
        if self._must_open:
            forks.refuse_greenlets()
            with self._opening:
                if self._must_open and not self._closed:
                    self.error = None
                    self.open()
                self._must_open = False

    @property
    def is_usable(self) -> bool:
        """Whether `check` raises no error."""
        return self.error is None and not self._closed

    def check(self) -> None:
        """Raise an error if this client is closed, or cannot be used any more."""
        if self.error is not None:
            raise self.error
        if self._closed or (self.closer is not None and self.closer is not threading.current_thread()):
            raise WireError(CLOSED)

    def _is_interrupted(self) -> bool:
        """Return whether the caller, such as a signal handler or a `__del__`, has interrupted a call of this client."""
        locks = self._sending, self.submitter.lock, self.consumer.lock, self.locks.lock
        return any(map(is_held_here, locks)) or (is_held_here(self._reading) and not in_callback())

    def flush(self) -> None:
        """Send all submitted tasks and released acks that were not sent yet."""
        if self._is_interrupted():
            return self.wake()
        with self._sending:
            try:
                messages, self._flushed_s = (*self.submitter.unsent(), *self.consumer.take_unsent()), time.perf_counter()
                if messages or self._deferred:
                    self._send((*messages, *[self._deferred.popleft() for _ in range(len(self._deferred))]))
            except BaseException as error:  # as from Ctrl-C; messages may be lost, and a new connection repeats them
                self._broken = self._broken if isinstance(error, UNENCODABLE) else self._channel
                raise

    def flush_soon(self) -> None:
        """Flush now, or a moment later if the last flush was less than BATCH_S ago, so that more tasks are sent together."""
        if time.perf_counter() - self._flushed_s > BATCH_S:
            self.flush()
        elif not self._wake.is_set():
            self._wake.set()

    def wake(self) -> None:
        """Wake the background thread, so that it flushes."""
        self._wake.set()

    def send(self, message: msgspec.Struct) -> None:
        """Flush, then send a message. If the connection breaks, this method does not send the message again."""
        self.ensure_open()
        if self._is_interrupted():
            self._deferred.append(message)
            return self.wake()
        self.flush()
        with self._sending:
            self._send((message,))

    def _send(self, messages: Iterable[msgspec.Struct]) -> None:
        if (channel := self._channel) is not None:
            with contextlib.suppress(WireError):  # ignored here: the thread that reads the socket reconnects
                for message in messages:
                    channel.send(m.encode(message))

    def ask(self, what: str, argument: str = "", timeout: float = ANSWER_S) -> Any:
        """Return the pool's answer to a query. See Client.ask."""
        return self.requests.ask(what, argument, timeout)

    def command(self, command: msgspec.Struct) -> None:
        """Send a command, and repeat it after each reconnection until the pool has stored it."""
        self.requests.command(command)

    def is_receiving(self) -> bool:
        """Return whether a delivery from a queue is arriving now."""
        return self._channel is not None and self._channel.is_receiving(e.DeliverMessages.__name__)

    def wait_until(self, condition: Callable[[], bool], timeout: float | None) -> bool:
        """Handle the pool's messages until `condition()` is true. Return False if that takes more than `timeout` seconds."""
        began_s = time.monotonic()
        until_s = None if timeout is None else began_s + timeout
        while not condition():
            if self._join_closer() and condition():
                break
            self.check()
            if self.address.in_task and time.monotonic() - began_s > QUICK_S:
                self.note_waiting()
            notices.note_blocking(time.monotonic() - began_s)
            left_s = READ_S if until_s is None else min(READ_S, until_s - time.monotonic())
            if left_s <= 0:
                return False
            self.refuse_in_callback()
            self._read_or_wait(condition, left_s, may_connect=timeout is None)
        return True

    def refuse_in_callback(self) -> None:
        """Raise UserError if the calling thread is in the middle of another call, so that no answer can arrive."""
        if is_held_here(self._reading) or self._is_interrupted():
            raise UserError(IN_CALLBACK if in_callback() else IN_HANDLER)

    def note_waiting(self) -> None:
        """If a task uses this client, let a spare slot work while the task waits."""
        if self.address.in_task:
            context.note_waiting()

    def _read_or_wait(self, condition: Callable[[], bool], timeout_s: float, may_connect: bool) -> None:
        """Read the socket once, or wait while another thread reads it. Return at once if `condition()` is already true."""
        self._read_s = time.perf_counter() if self._broken is None else 0.0  # 0: let the background thread reconnect
        try:  # Ctrl-C can come right after `acquire`
            if (may_connect or self._broken is None) and self._reading.acquire(blocking=False):
                if not condition():
                    self._read(timeout_s, may_connect)
                self._read_s = time.perf_counter()
                return self._reading.release()
        except BaseException:
            if is_held_here(self._reading):
                self._broken = self._channel  # see `flush`
                self._reading.release()
            raise
        received = Wakeup()
        try:
            self._waiting.add(received)
            if not condition():
                received.wait(min(timeout_s, 0.02))
        finally:
            self._waiting.discard(received)

    def _run(self) -> None:
        """The background thread: renew locks, send buffered messages, and read the socket if no other thread does."""
        while not self._closed:
            self.locks.renew(time.monotonic())
            self._say_if_stalled()
            cancel_abandoned(self.submitter)
            self.submitter.failures.report_dropped(time.monotonic())
            if self.submitter.refusals.due_s <= time.monotonic():
                self.submitter.refusals.print_due(time.monotonic())
            self._send(self.requirements.due(time.monotonic(), self.submitter.submissions.number, self.consumer.waits))
            if self.address.in_task and (self.submitter.is_awaited or self.consumer.is_awaited or self.locks.is_awaited):
                self.note_waiting()
            if self._wake.is_set() or self.submitter.must_release:
                self._wake.clear()
                time.sleep(BATCH_S)
                self.flush()
            if self.submitter.submissions.has_postponed:
                with self._sending:  # after a reconnection, no group may overtake the older ones
                    self._send((*self.submitter.due(), *self.consumer.due(time.monotonic())))
            if time.perf_counter() - self._read_s < PARK_S or not self._reading.acquire(blocking=False):
                long_wait = self.address.in_task and time.perf_counter() - self._read_s > 2 * PARK_S
                self._wake.wait(QUICK_S if long_wait else PARK_S)  # many waiting tasks must not keep a core busy
                continue
            try:
                if self.error is None:
                    self._read(PARK_S if self._waiting else 0.02, may_connect=True)
                else:
                    time.sleep(0.02)
            finally:
                self._reading.release()

    def _say_if_stalled(self) -> None:
        if not self.submitter.submissions.unconfirmed or self.error is not None:
            self._heard_s = time.monotonic()
        elif time.monotonic() - self._heard_s > WARN_S:
            self._heard_s = float("inf")
            notices.say(f"the pool at {self.address} has not stored new tasks for {WARN_S:g} s; its output has the reason")

    def _read(self, timeout_s: float, may_connect: bool) -> None:
        """Read and handle the pool's messages. The caller must hold `_reading`. `may_connect`: reconnect if need be."""
        if (channel := self._channel) is None or self._closed:
            time.sleep(min(timeout_s, 0.01))
            return
        try:
            messages = [m.decode("from", body) for body in channel.wait(timeout_s)] if self._broken is None else []
        except WireError:  # a greenlet may go on with this read after a fork, with the parent's channel
            messages, self._broken = [], channel if not self._closed and channel is self._channel else self._broken
        if self._broken is not None and may_connect:
            self._connect(self._broken)
            self._broken = None
        for message in messages:
            self._handle(message)
        for received in self._waiting.copy():
            received.set()

    def _on_fetched(self, results: Any) -> None:
        self.submitter.receive(results)
        self._send((m.Query(0, "waiting"),))  # the answer wakes the thread that waits at the socket

    def _handle(self, message: Any) -> None:
        self._heard_s = time.monotonic()
        if isinstance(message, e.CONFIRMATIONS):
            self._seen = max(self._seen, message.facts)
            if self.address.in_task:
                context.note_seen(self._term, self._seen)
        if self.submitter.receive(message := self.large.receive(message)) or self.consumer.receive(message):
            return
        if self.locks.receive(message) or notices.receive(message):
            return
        if isinstance(message, m.QueryReply) and message.number > 0:
            self.requests.receive(message)
        elif isinstance(message, m.QueryReply) and message.number == QUERY_NUMBER and not message.error:
            self.requirements.receive(message.body)

    def _connect(self, broken: BlockingChannel | None) -> None:
        """Connect, and repeat all messages that the pool has not confirmed. `broken`: the connection to replace, if any."""
        try:
            answer = dial(self.address, self._hello, self._gives_up, FIRST_S if broken is None else None)
        except PlesioError as error:  # no retry here: `dial` has retried if that can help
            self._fail(error)
            if broken is None:
                raise
            return
        if answer is None:
            return
        channel, welcome, messages = answer
        if self._closed:
            return channel.close()
        self._term, self._seen = welcome.term, 0
        if welcome.rewound:
            notices.say(f"warning: {REWOUND.format(self.address)}")
            self.requests.forget_tasks()
            self.locks.interrupt(REWOUND.format(self.address))
        has_new_journal = welcome.rewound and self.submitter.first_term not in (0, welcome.first_term)
        self.submitter.first_term = welcome.first_term
        if has_new_journal or self.submitter.submissions.number not in (0, welcome.client):
            reason = f"the pool at {self.address} no longer knows this client and its tasks; submit them again"
            self.submitter.drop_unconfirmed(lost := TaskFailed("lost", reason))
            self._end_all(lost)
        self.submitter.begin(welcome)
        with self._sending:
            if broken is not None:
                broken.close()
            self._channel, self._deferred = channel, deque()
            self._send(self.requests.resend((*self.submitter.resend(), *self.consumer.resend(), *self.locks.resend())))
        for message in messages:
            self._handle(message)

    def _gives_up(self) -> bool:
        """Return whether the client is closed, which stops `dial`. If a task waits for a reconnection, tell its node."""
        if self._channel is not None and (self._waiting or threading.current_thread() is not self._thread):
            self.note_waiting()
        return self._closed

    def _hello(self) -> s.ClientUp:
        holds = self.consumer.messages.unsettled()
        return s.ClientUp(self._session, holds, self.address.in_task, self._resubmit, self._term, self._seen)

    def close(self, keep_results: bool = False) -> None:
        """Release all locks, wait for the pool's confirmations, requeue unsettled messages, and disconnect."""
        if self._closed:
            return
        if self._is_interrupted():
            return close_after_handler(self, keep_results)
        if self.closer not in (None, threading.current_thread()):
            self._join_closer()
            return
        atexit.unregister(self.close)
        self.flush()
        self.locks.close()
        wait_confirmed(self)
        if self.is_usable and (unacked := self.consumer.requeue_all()):
            if not self.block_has_failed:
                notices.note_unacked(unacked)
            wait_settled(self)
        if self.address.embedded and self.is_usable and not self._must_open:
            notices.note_stranded(self.ask, self.block_has_failed)
        self.submitter.print_refusals()
        for id in () if keep_results else tuple(self.large.received):
            self.submitter.releaser(id, True)()
        self.submitter.releases_now |= not (keep_results or self._must_open)  # for the last dropped futures
        self.flush()
        self.large.close(lambda: self.requests.ask("waiting", "", CLOSE_S, outlasts_delivery=False))
        self._closed = True
        self._wake.set()
        if self._channel is not None:
            self._channel.close()
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(2.0)
        self._end_all(WireError(CLOSED))
        self.submitter.failures.close(quiet=keep_results or self.block_has_failed)

    def _join_closer(self) -> bool:
        """Wait until `closer` has ended. Return False at once if there is none, or if it needs a lock of the caller."""
        if self.closer is None or is_held_here(self._reading) or self._is_interrupted():
            return False
        with contextlib.suppress(RuntimeError):  # that thread is the caller, or is just starting
            self.closer.join()
        return True

    def _fail(self, error: PlesioError) -> None:
        self.error = error
        self._end_all(error)

    def _end_all(self, error: PlesioError) -> None:
        """Fail all open futures and lock requests. Requests for messages end only if the client is no longer usable."""
        self.submitter.end_all(error)
        if not self.is_usable:  # otherwise the client sends its requests for messages again
            self.consumer.end_all()
        self.locks.end_all(str(error))
