"""The authenticated links between the ranks of one learner. If a link is lost, this process ends, and is started again."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import os
import re
import socket
import sys
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import torch

from plesio.errors import UserError, WireError
from plesio.processes import logs
from plesio.processes.launcher import SEED_VARIABLE, succeeded, terminated
from plesio.processes.script_signals import OWN_HANDLER_S, settle_restart
from plesio.training.core.names import OWN
from plesio.training.groups import messages as m
from plesio.training.groups.activations import decode_tensors
from plesio.training.groups.memory import return_freed_memory
from plesio.training.learner.background import EventLoopThread
from plesio.wire import calls
from plesio.wire import channel as wire
from plesio.wire import server as serving
from plesio.wire.calls import Buffer, CallLink
from plesio.wire.frames import Limits
from plesio.wire.tls import Tls, from_environment

RETRY_S, CONNECT_S = 0.1, 30.0
ENDED: m.Key = ("ended",)


class Ranks:
    """The group of this process. The script's thread calls the plain methods, and `thread` runs the coroutines.

    Each link has a thread that encodes and one that decodes, so messages arrive in the order of `send`.
    `handle`: answers SendPiece and PrepareVersion. `on_stop`: called when another rank has got SIGTERM.
    """

    def __init__(self, learner: str, rank: int, size: int, run: tuple[str, int], token: str, tls: Tls | None) -> None:
        self.learner, self.rank, self.size = learner, rank, size
        self.run_address, self.role, self.token, self.tls = run, m.RANK, token, tls
        self.fragment_token = token
        self.others = [other for other in range(size) if other != rank]
        self.links: dict[int, CallLink] = {}
        self.handle: Callable[[Any], Awaitable[Buffer]] | None = None
        self.on_stop: Callable[[], None] = lambda: None
        self.thread = EventLoopThread("plesio-ranks", self.fail)
        self._senders = {other: EventLoopThread("plesio-send", self.fail) for other in self.others}
        self._receivers = {other: EventLoopThread("plesio-receive", self.fail) for other in self.others}
        self._mail: dict[tuple[int, m.Key], Any] = {}  # (sender, key) -> value
        self._arrived = threading.Condition()  # protects _mail and _error
        self._error: Exception | None = None
        self._counts: Counter[str] = Counter()
        self._run_link: CallLink | None = None
        self._left = {other: asyncio.Event() for other in self.others}
        self._ended = self._failed = self._terminated = False

    def start(self, host: str, secret: str) -> m.Meeting:
        """Wait until the group is complete, and connect to all its ranks. `host`: where to listen.

        `secret`: for a guest, that of Meet; for the run's own learner, the result of `own_ranks_token`.
        """
        for thread in (self.thread, *self._senders.values(), *self._receivers.values()):
            thread.start()
        return self.thread.submit(self._meet(host, secret)).result()

    async def _meet(self, host: str, secret: str) -> m.Meeting:
        if self.learner.startswith(OWN):
            self.role, self.token, self.fragment_token, secret = m.OWN_RANK, secret, m.for_fragments(secret), ""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family)
        with socket.create_server((host, 0), family=family) as free:
            request = m.Meet(self.learner, self.rank, listener.getsockname()[1], free.getsockname()[1], secret)
            while (meeting := msgspec.msgpack.decode(await self.ask_run(request), type=m.Meeting)).missing:
                _report_wait(f"{self.learner} waits for {meeting.missing}")
        _report_wait("")
        try:
            await asyncio.wait_for(self._connect(listener, meeting), CONNECT_S)
        except (WireError, TimeoutError) as error:
            missing = ", ".join(str(other) for other in self.others if other not in self.links)
            self._restart(f"cannot connect to rank {missing} ({str(error) or 'no answer'}); firewalls must allow all ports")
        return meeting

    async def _connect(self, listener: socket.socket, meeting: m.Meeting) -> None:
        accepted: dict[wire.Channel, CallLink] = {}

        def accept(channel: wire.Channel) -> None:
            channel.accept_frames(Limits())
            other = int(channel.role)
            accepted[channel] = self._keep(other, CallLink(channel, m.CALLS, **self._handlers(other)))

        await serving.serve(
            listener, token=meeting.secret, on_channel=accept, on_close=lambda *_: None, tls=self.tls,
            on_message=lambda channel, *frame: accepted[channel].on_frame(channel, *frame),
        )  # fmt: skip
        for other, (host, port) in enumerate(meeting.addresses[: self.rank]):
            where = m.reachable(host, self.run_address[0]), port, meeting.secret, self.tls, m.CALLS
            self._keep(other, await calls.connect(*where, role=str(self.rank), **self._handlers(other)))
        while len(self.links) < len(self.others):
            await asyncio.sleep(0.01)

    def _handlers(self, other: int) -> dict[str, Any]:
        on_note = functools.partial(self._receivers[other].call, self._deliver, other)
        return {"handle": functools.partial(self._answer, other), "on_note": on_note}

    def _keep(self, other: int, link: CallLink) -> CallLink:
        async def watch() -> None:
            await link.closed.wait()
            if not (self._left[other].is_set() or self._failed):
                self._restart(f"has lost rank {other}")

        self.links[other] = link
        self.thread.spawn(watch())
        return link

    def _restart(self, reason: str) -> NoReturn:
        """End at once, because the script may wait in a collective that will never finish."""
        print(f"plesio: rank {self.rank} of {self.learner} {reason}; the group starts again", file=sys.stderr, flush=True)
        os._exit(m.RESTART)

    async def _answer(self, other: int, link: CallLink, request: Any, payload: Buffer) -> Buffer:
        if isinstance(request, m.Ping):
            if request.leaves:
                self._left[other].set()
            if request.stops:
                self.on_stop()
            return b""
        return await (calls.refuse(link, request, payload) if self.handle is None else self.handle(request))

    async def ask_run(self, request: Any) -> Buffer:
        """Send a request to the run's synchronizer. Try again while it cannot be reached."""
        while True:
            try:
                if self._run_link is None or self._run_link.closed.is_set():
                    self._run_link = await calls.connect(*self.run_address, self.token, self.tls, m.CALLS, role=self.role)
                return await self._run_link.call(request)
            except WireError:
                if self._run_link is not None and not self._run_link.closed.is_set():
                    raise
                await asyncio.sleep(RETRY_S)

    def agree(self, key: str, texts: Sequence[str]) -> list[str]:
        """Return the texts that the run's first group has given for this key. Without `texts`, only ask."""
        reply = self.thread.submit(self.ask_run(m.Agree(key, tuple(texts)))).result() if self.rank == 0 else b""
        return msgspec.msgpack.decode(self.decide("agree", bytes(reply)), type=list[str])

    def send(self, other: int, key: m.Key, encode: Callable[[], bytes], tensors: bool = False) -> None:
        """Send the result of `encode`, which the link's thread calls. Does not wait."""

        def send() -> None:
            try:
                self.thread.call(self.links[other].notify, m.Deliver(key, tensors), encode())
            except Exception as error:  # any error, because the script's thread would otherwise wait for ever
                self.fail(error)

        self._senders[other].call(send)

    def _deliver(self, other: int, note: m.Deliver, payload: Buffer) -> None:
        try:
            value = decode_tensors(payload) if note.tensors else payload
        except Exception as error:  # see `send`
            self.fail(error)
            return
        with self._arrived:
            self._mail[other, note.key] = value
            self._arrived.notify_all()

    def fail(self, error: Exception) -> None:
        """Let the script's thread raise this error when it next waits for another rank. Any thread may call this."""
        with self._arrived:
            self._error = self._error or error
            self._arrived.notify_all()

    def take(self, wanted: Sequence[tuple[int, m.Key]], wait: bool = True) -> tuple[int, Any]:
        """Wait for one of these messages, each given as (sender, key). Return (index in `wanted`, value) of the first one.

        Without `wait`, return (-1, None) if none has arrived.
        """
        with self._arrived:
            while self._error is None:
                for index, place in enumerate(wanted):
                    if place in self._mail:
                        return index, self._mail.pop(place)
                if not wait:
                    return -1, None
                for other in (other for other, _ in wanted if (other, ENDED) in self._mail):
                    if self._mail[other, ENDED]:
                        self._restart(f"has lost rank {other}, which has got SIGTERM")
                    raise UserError(f"the script of rank {other} has ended, but rank {self.rank} goes on; {SAME_CALLS}")
                self._arrived.wait()
            raise self._error

    def newest(self, key: m.Key) -> list[Buffer]:
        """Return the newest message with this key from each rank that has sent one. Any thread may call this."""
        with self._arrived:
            return [self._mail[other, key] for other in self.others if (other, key) in self._mail]

    def next_key(self, topic: str) -> m.Key:
        """Return a key that is the same on all ranks, if they make the same calls."""
        self._counts[topic] += 1
        return topic, self._counts[topic]

    def decide[T](self, question: str, value: T) -> T:
        """Return the value of rank 0, which does not wait. Raises UserError if that rank has had another question."""
        key = self.next_key("decision")
        if self.rank == 0:
            for other in self.others:
                self.send(other, key, functools.partial(msgspec.msgpack.encode, (question, value)))
            return value
        asked, answer = msgspec.msgpack.decode(self.take([(0, key)])[1])
        if asked != question:
            raise UserError(f"ranks 0 and {self.rank} are at different places in the script; {SAME_CALLS}")
        return answer  # type: ignore[no-any-return]

    def gather(self, topic: str, value: Any) -> list[Any]:
        """Return the plain values of all ranks, in order. Tuples become lists."""
        key, data = self.next_key(topic), msgspec.msgpack.encode(value)
        for other in self.others:
            self.send(other, key, lambda: data)
        found = (data if other == self.rank else self.take([(other, key)])[1] for other in range(self.size))
        return list(map(msgspec.msgpack.decode, found))

    def ask_to_stop(self) -> None:
        """Ask rank 0 to end the scripts of the group. A signal handler may call this."""
        self.thread.call(lambda: self.thread.spawn(self.links[0].call(m.Ping(stops=True))))

    def end_script(self, run_is_over: bool = False) -> bool:
        """Wait until the scripts of all ranks have ended. Return whether SIGTERM has ended them early."""
        if not self._ended:
            self._ended = True
            may_give_up = terminated.is_set() and not run_is_over  # after the run, no restart would repeat a final save
            self._terminated = settle_restart(functools.partial(self._exchange_ends, may_give_up))
        return self._terminated

    def _exchange_ends(self, may_give_up: bool, is_terminated: bool) -> bool:
        """Wait until the scripts of all ranks have ended, and return whether any rank has got SIGTERM.

        `may_give_up`: restart the group if the wait is long, because other ranks may be stuck in a collective.
        """
        all_ended = threading.Event()

        async def limit_wait() -> None:
            await asyncio.sleep(2 * OWN_HANDLER_S)
            if not all_ended.is_set():
                self._restart("has got SIGTERM, but the other ranks have not ended")

        if may_give_up:
            self.thread.call(lambda: self.thread.spawn(limit_wait()))
        for other in self.others:
            self.send(other, ENDED, lambda: b"SIGTERM" * is_terminated)
        of_others = [self.take([(other, ENDED)])[1] for other in self.others]
        all_ended.set()
        return is_terminated or any(of_others)

    def at_exit(self) -> None:
        """End together with the other ranks. If the script has failed because a rank has died, start again instead."""
        if succeeded.is_set():
            self.end_script()
        for sender in self._senders.values():
            sender.wait()
        self.thread.submit(self._leave(succeeded.is_set())).result()

    async def _leave(self, succeeded: bool) -> None:
        for other, link in self.links.items():
            try:
                await link.call(m.Ping(leaves=succeeded))
            except WireError:
                if not self._left[other].is_set():
                    self._restart(f"has lost rank {other}")
        self._failed = not succeeded
        for left in self._left.values() if succeeded else ():
            await left.wait()


SAME_CALLS = "all ranks must get the same batches and take the same steps, so do not train under `if run.first`"
TESTS_LOCAL_RANK = re.compile(rb"(?i)local_rank[^=\n]{0,12}(?:[=!<]= *0|in [\[({](?:-1, *)?0)")
LOCAL_RANK_IS_0 = (
    "the script compares its local rank with 0, but LOCAL_RANK is 0 in all ranks, because each sees only its own GPU. "
    "For work that only one rank may do, test `run.rank` or RANK"
)
current: Ranks | None = None  # the group of this process, after `enter`


def _report_wait(text: str) -> None:
    """Write to a file what this rank waits for. The parent command prints it; see ProcessGroup.report_waits."""
    with contextlib.suppress(OSError):
        Path(os.environ[logs.LOG_VARIABLE] + ".waits").write_text(text)


def enter() -> None:
    """Meet the other ranks, and set the variables that torchrun would set. A rank's process calls this before its script."""
    global current
    return_freed_memory()
    host, _, port = os.environ["PLESIO_COORDINATOR"].rpartition(":")
    rank, size = int(os.environ[m.RANK_VARIABLE]), int(os.environ[m.RANKS_VARIABLE])
    name, token = os.environ["PLESIO_NAME"], os.environ["PLESIO_TOKEN"]
    current = Ranks(name, rank, size, (host, int(port) + 1), token, from_environment(serves=True))
    meeting = current.start(os.environ[m.HOST_VARIABLE], os.environ.pop(m.MEETING_VARIABLE))
    atexit.register(current.at_exit)
    torch.manual_seed(int(os.environ[SEED_VARIABLE]))
    os.environ.update(
        RANK=str(rank), WORLD_SIZE=str(size), GROUP_RANK=str(rank),
        LOCAL_RANK="0", LOCAL_WORLD_SIZE="1",  # a rank sees only its own GPU
        MASTER_ADDR=m.reachable(meeting.addresses[0][0], host), MASTER_PORT=str(meeting.torch_port),
    )  # fmt: skip
    with contextlib.suppress(OSError):  # the script may be a module
        if rank == 0 and TESTS_LOCAL_RANK.search(Path(sys.argv[0]).read_bytes()):
            logs.warn(LOCAL_RANK_IS_0)
    if os.environ[m.HOST_VARIABLE] == "127.0.0.1" and sys.platform == "linux":
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
