"""Drives the router on an event loop: keeps the replicas running, talks to them, and hands outputs to their clients."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from plesio.errors import UserError, WireError
from plesio.processes.restarts import RestartPolicy
from plesio.serving import messages as m
from plesio.serving.chains import StageChain
from plesio.serving.contents import RUN, Contents, difference, other_code
from plesio.serving.placement import ReplicaPlacement
from plesio.serving.router import SILENT_S, LoadLimit, RequestRouter
from plesio.wire import server
from plesio.wire.channel import QUEUE_BYTES, Channel
from plesio.wire.frames import Limits
from plesio.wire.handshake import allow_slow_reader, is_unreachable
from plesio.wire.tls import Tls

TICK_S = 0.5
SAY_S = 15.0  # after this long, the command says why a replica is not ready; each further wait is four times as long
EXIT_S = 1.0  # how long to wait for the exit code of a replica that has disconnected
LIMITS = Limits(2 * m.MAX_RESULT_BYTES, 0)
DIFFERS = (
    "it has loaded another model than the replicas that serve (different: {}); give all machines the same files, use no "
    "random weights, and restart `plesio serve`"
)
OTHER_CODE = "warning: {}'s {} differs from the file on this machine; copy it to that worker, and restart `plesio serve`"
OTHER_RUN = "it follows a new run in the folder, but the other replicas serve the earlier run; restart `plesio serve`"


@dataclass
class ReplicaProcess:
    """A replica, or one of its stages. `state`: starting (it has not connected yet), loading, ready or restarting.

    `differs`: what this replica has loaded differently from those that serve. Then it gets no requests.
    """

    name: str
    chain: StageChain
    state: str = "starting"
    restarts: int = 0
    loading_s: float = 0.0
    has_process: bool = False  # whether a starting replica is known to run, and not to wait for a slot
    trouble: str = ""
    contents: Contents = field(default_factory=dict)
    differs: str = ""
    channel: Channel | None = None
    lost: asyncio.Event = field(default_factory=asyncio.Event)


class ModelService:
    """Owns the router and the replicas. All methods run on one event loop. `say`: prints a message for the user."""

    def __init__(
        self, settings: m.ReplicaSettings, replicas: int, placement: ReplicaPlacement, say: Callable[[str], None]
    ) -> None:
        self.settings = settings
        self.placement = placement
        self.say = say
        self.router = RequestRouter()
        suffixes = ["", *(f".{stage}" for stage in range(1, settings.stages))]
        self._chains = [StageChain([f"replica-{number}{suffix}" for suffix in suffixes]) for number in range(replicas)]
        self.replicas = {name: ReplicaProcess(name, chain) for chain in self._chains for name in chain.names}
        self.was_ready = asyncio.Event()
        self._connected: dict[Channel, ReplicaProcess] = {}
        self._outputs: dict[int, asyncio.Queue[m.RequestOutput]] = {}
        self._ids = itertools.count(1)
        self._flush_is_due = False
        self._load_limit = LoadLimit()
        self._served: Contents | None = None  # what all replicas that get requests have loaded

    async def run(self, stop: asyncio.Event, tls: Tls | None) -> None:
        """Keep the replicas running until `stop` is set. Raises UserError if no replica has ever been able to start."""
        listener = await server.serve(
            (self.placement.host, 0), token=self.placement.token, tls=tls, on_message=self._on_message,
            on_channel=lambda channel: channel.accept_frames(LIMITS), on_close=lambda channel, _: self._drop(channel),
        )  # fmt: skip
        keepers = (self._keep(index, x, listener.address[1]) for index, x in enumerate(self.replicas.values()))
        tasks = list(map(asyncio.ensure_future, (stop.wait(), self._tick(), *keepers)))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await listener.close()
            await self.placement.close()

    @contextlib.contextmanager
    def request(self, kind: m.Kind, body: bytes, **options: Any) -> Iterator[asyncio.Queue[m.RequestOutput]]:
        """Submit a request, and yield the queue of its outputs. The end of the block cancels an unfinished request."""
        id = next(self._ids)
        self._outputs[id] = asyncio.Queue()
        self.router.submit(m.ServeRequest(id, kind, body, **options))
        self._flush_soon()
        try:
            yield self._outputs[id]
        finally:
            del self._outputs[id]
            if id in self.router.requests:
                self.router.cancel(id)
                self._flush_soon()

    def read(self, id: int, size_bytes: int) -> None:
        """See `RequestRouter.read`."""
        self.router.read(id, size_bytes)
        self._flush_soon()

    def end_requests(self) -> None:
        self.router.end_all("the server was stopped; send the request again later")
        self._flush()

    def health(self) -> list[dict[str, Any]]:
        """Describe each replica."""
        rows = []
        for chain in self._chains:
            replica, *_ = stages = [self.replicas[name] for name in chain.names]
            ready, restarts = self.router.replicas.get(replica.name), sum(stage.restarts for stage in stages)
            state = "ready" if ready else next((x.state for x in stages if x.state != "ready"), "loading")
            row = dict(name=replica.name, state=state, restarts=restarts, version=None, requests=0)
            row |= {"stages": [stage.state for stage in stages]} if stages[1:] else {}
            if ready is not None:
                row |= {"version": ready.versions[-1], "requests": len(ready.requests)}
                row |= {"state": "silent"} if ready.silent_s > SILENT_S else {}
                row |= {"follows": not replica.trouble} if self.settings.follow else {}
            elif replica.differs and chain.serves:
                row |= {"state": "differs", "version": chain.versions[replica.name][-1], "trouble": replica.differs}
            rows.append(row)
        return rows

    def _flush_soon(self) -> None:
        if not self._flush_is_due:  # requests that arrive together travel together
            self._flush_is_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        router, frames = self.router, defaultdict(list)
        self._flush_is_due = False
        router.dispatch([x.name for channel, x in self._connected.items() if channel.unsent_bytes > QUEUE_BYTES // 2])
        for name, message in router.sends:
            frames[name].append(m.encode(message))
        for output in router.answers:
            if output.id in self._outputs:
                self._outputs[output.id].put_nowait(output)
        router.sends, router.answers = [], []
        for name, bodies in frames.items():
            self._send(name, *bodies)

    def _send(self, name: str, *bodies: bytes) -> None:
        if (channel := self.replicas[name].channel) is not None:
            with contextlib.suppress(WireError):  # the channel is closed, and `_drop` follows
                channel.send_many(list(bodies))

    def _on_message(self, channel: Channel, body: bytes, _: object) -> None:
        message, replica = m.decode("up", body), self._connected.get(channel)
        if replica is None:
            self._welcome(channel, message)
        elif isinstance(message, m.ReplicaOutputs):
            self.router.on_outputs(replica.name, message.outputs)
            self._flush()
        elif isinstance(message, m.StageStep | m.StageTokens):
            if name := replica.chain.next_stage(replica.name, message):
                self._send(name, body)
        elif isinstance(message, m.ReplicaStatus) and message.versions:
            self._on_status(replica, message)
        elif isinstance(message, m.ReplicaContents):
            replica.contents = message.checksums
        elif isinstance(message, m.ReplicaNote):
            if message.fatal:
                replica.trouble = message.text
            elif replica.name == "replica-0" and not replica.restarts:
                self.say(message.text)
        else:
            raise WireError(f"a replica sent {type(message).__name__} at the wrong time")

    def _welcome(self, channel: Channel, hello: Any) -> None:
        replica = self.replicas.get(hello.name) if isinstance(hello, m.ReplicaHello) else None
        if replica is None or replica.state != "starting":
            raise WireError("the router does not wait for this replica")
        self._connected[channel], replica.channel, replica.state = replica, channel, "loading"
        channel.send(m.encode(replace(self.settings, stage=replica.chain.names.index(replica.name))))

    def _on_status(self, replica: ReplicaProcess, status: m.ReplicaStatus) -> None:
        if replica.state != "ready" and replica.channel is not None:
            allow_slow_reader(replica.channel.sock)  # a replica reads nothing during a batch
        if replica.state != "ready" and replica.restarts:
            self.say(f"{replica.name} is ready again")
        if status.trouble and status.trouble not in [other.trouble for other in self.replicas.values()]:
            self.say(f"still serving version {status.versions[-1]}: {status.trouble}")
        troubled = [other for other in self.replicas.values() if other.trouble and other.state == "ready"]
        if not status.trouble and len(troubled) == 1 and troubled[0] is replica:
            self.say("the run's versions arrive again")
        replica.state, replica.trouble = "ready", status.trouble
        if replica.chain.on_status(replica.name, status) and self._admit(self.replicas[replica.chain.names[0]], status):
            self.was_ready.set()
            self.router.on_status(replica.chain.names[0], status.versions, status.switching)
        for name in replica.chain.outdated(replica.name):
            self._replace(name, f"it has other files of the model than {replica.name}; all machines need the same ones")
        self._reset(replica.chain)

    def _admit(self, replica: ReplicaProcess, status: m.ReplicaStatus) -> bool:
        """Return whether a loaded replica may get requests. Another model may only when no replica has the old one."""
        if replica.name in self.router.replicas:
            return True
        names = "" if self._served is None else difference(self._served, replica.contents)
        if names and self.router.replicas:
            said, replica.differs = replica.differs, OTHER_RUN if names == RUN else DIFFERS.format(names)
            if said != replica.differs:
                self.say(f"{replica.name} gets no requests: {replica.differs}")
            return False
        if names:
            self.say(
                f"now serving version {status.versions[-1]}, because no replica has the earlier model any more; "
                f"the two models differ in: {names}"
            )
        if replica.contents != self._served and (files := other_code(replica.contents, self.settings.model)):
            self.say(OTHER_CODE.format(replica.name, files))
        self._served, replica.differs = replica.contents, ""
        return True

    def _reset(self, chain: StageChain) -> None:
        if (message := chain.reset()) is not None:
            self._send(chain.names[0], m.encode(message))
        self._flush()

    def _replace(self, name: str, why: str) -> None:
        self._drop(self.replicas[name].channel)
        self.replicas[name].trouble = why

    def _drop(self, channel: Channel | None) -> None:
        if channel is not None and (replica := self._connected.pop(channel, None)) is not None:
            channel.abort()
            if replica.state == "ready":
                replica.trouble = ""
            replica.channel, replica.state, replica.differs = None, "restarting", ""
            replica.lost.set()
            replica.chain.on_lost(replica.name)
            self.router.on_lost(replica.chain.names[0])
            self._reset(replica.chain)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            hanging = self.router.tick(TICK_S)  # not the real time: a stall of this process is no replica's fault
            for chain in self._chains:
                for name, silent_s in chain.tick(TICK_S, chain.names[0] in hanging).items():
                    self._replace(name, f"it was silent for {silent_s:.0f} s")
            for replica in [x for channel, x in self._connected.items() if is_unreachable(channel.sock)]:
                self._replace(replica.name, "its machine does not answer")
            self._check_loading()
            self._flush()

    def _check_loading(self) -> None:
        for replica in self.replicas.values():
            if replica.state == "ready":
                self._load_limit.on_ready(replica.loading_s)
            replica.has_process &= replica.state == "starting"
            replica.loading_s = replica.loading_s + TICK_S if replica.state == "loading" or replica.has_process else 0.0
            if replica.restarts and self.was_ready.is_set() and self._load_limit.expire(replica.loading_s):
                self._replace(replica.name, f"it has not loaded the model within {replica.loading_s:.0f} s")
                replica.state = "restarting"  # `_replace` ends only a connected replica
                replica.lost.set()

    async def _keep(self, index: int, replica: ReplicaProcess, port: int) -> None:
        restarts = RestartPolicy()
        while True:
            replica.state, replica.trouble, replica.lost, began_s = "starting", "", asyncio.Event(), time.monotonic()
            process = asyncio.ensure_future(self.placement.run(index, replica.name, port))
            lost = asyncio.ensure_future(replica.lost.wait())
            explains = asyncio.ensure_future(self._explain_start(replica))
            try:
                await asyncio.wait((process, lost), return_when=asyncio.FIRST_COMPLETED)
                await asyncio.wait((process, lost), timeout=EXIT_S)
                end = process.result() if process.done() else "its connection was lost"
            finally:
                for task in (process, lost, explains):
                    task.cancel()
                await asyncio.wait((process, lost, explains))
            self._drop(replica.channel)
            why = f"{replica.trouble or end} (see {self.placement.log_of(replica.name)})"
            pause_s = restarts.pause_s(time.monotonic() - began_s)
            if not self.was_ready.is_set() and (replica.trouble or replica.restarts >= 2):
                raise UserError(f"cannot serve {self.settings.model}: {why}")
            self.say(f"{replica.name} has ended, and starts again: {why}")
            replica.state, replica.restarts = "restarting", replica.restarts + 1
            await asyncio.sleep(pause_s)

    async def _explain_start(self, replica: ReplicaProcess) -> None:
        run = self.settings.follow
        loads = f"loads the model, or waits for a committed version of {run}" if run else "loads the model"
        if run and not self.placement.is_local and not run.rpartition(":")[2].isdigit():
            loads += "; the replica looks for that folder on its worker, so name the run's HOST:PORT if it is not there"
        for turn in itertools.count():
            await asyncio.sleep(SAY_S * 4**turn)
            if replica.state == "starting":
                reason, replica.has_process = await self.placement.waits_for(replica.name)
                self.say(f"{replica.name} still {reason}")
            elif replica.state == "loading":
                self.say(f"{replica.name} still {loads}; see {self.placement.log_of(replica.name)}")
