"""The simulated synchronizer. It uses the real `Versions`, but no tensors. Its snapshots survive when it is killed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from plesio.errors import WireError
from plesio.records import Version
from plesio.sim.network import Network, SimConnection
from plesio.sim.training.content import STATE_STEPS, Content
from plesio.sim.world import Process, World
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.versions import Versions

MERGE_S = 0.01  # how long a merge takes, as the synchronizer reports it


def _snapshot_name(version: Version) -> str:
    return f"snapshot-{version.lineage}-{version.number}"


class SimSynchronizer(Process):
    """A simulated process of the synchronizer. After a crash, a new object takes its place."""

    def __init__(
        self,
        world: World,
        network: Network,
        disk: dict[str, tuple[Version, Content]],
        incarnation: str,
        point: Callable[[Process, str], None],
    ) -> None:
        super().__init__(world, "synchronizer")
        self.network = network
        self.disk = disk
        self.point = point
        self.generations: dict[str, int] = {}
        self.versions = Versions(incarnation, lambda name: self.generations.get(name, 0))
        self.content: Content | None = None
        self.model_size, self.snapshot_s = STATE_STEPS, 0.02
        self.subscribers: dict[str, SimConnection] = {}
        self.control: SimConnection | None = None
        self.damaged: set[str] = set()  # see Cluster
        self.on_fallback: Callable[[Content, Content], None] = lambda lost, used: None
        self.loses_payload: Callable[[], bool] = lambda: False  # as if a regional synchronizer died with a round's push

    def start(self) -> None:
        """Accept connections from learners, and connect to the coordinator."""
        self.network.listening["synchronizer"] = self
        self.network.connect(self, "coordinator", "control")

    def connected(self, connection: SimConnection) -> None:
        if connection.kind == "control":
            self.control = connection
            self._tell(*self.versions.report())

    def lost(self, connection: SimConnection) -> None:
        if connection.kind == "control":
            self.control = None
            self.network.connect(self, "coordinator", "control")
        for name in [name for name, other in self.subscribers.items() if other is connection]:
            del self.subscribers[name]
            self.versions.waiting.discard(name)

    def receive(self, connection: SimConnection, message: Any, payload: Any) -> None:
        try:
            self._HANDLERS[type(message)](self, connection, message, payload)
        except WireError as error:
            self._tell(s.refused(connection.client.name, str(error)))
            connection.abort()

    def _tell(self, *news: s.Stimulus) -> None:
        for stimulus in news:
            self.point(self, "synchronizer tells")
            if self.control is not None:
                self.control.send(self, stimulus)

    # -- messages of learners

    def _push(self, connection: SimConnection, message: m.Push, steps: Any) -> None:
        wanted, news = self.versions.examine(message.contribution)
        self._tell(*news)
        if wanted:
            self._tell(self.versions.hold(message.contribution, steps))

    def _subscribe(self, connection: SimConnection, message: m.SubscribeVersions, _: Any) -> None:
        if message.generation == 0 or self.versions.spec is None:
            connection.abort()
            return
        self.subscribers[message.name] = connection
        for made, payload in self.versions.catch_up(message.name, message.base, self.model_size, message.created) or ():
            connection.send(self, made, payload)
        self._send_state()

    def _upload(self, connection: SimConnection, message: m.StateUpload, content: Content) -> None:
        expected, news = self.versions.expects_upload(message.name, message.generation, message.version)
        self._tell(*news)
        if not expected:
            return
        version, news = self.versions.accept_upload(message.name, message.generation, message.version)
        self._tell(*news)
        if version is None:
            return
        if self.versions.newest in (None, version):
            self.content = content
            self._loaded(version, str(content.digest))
        self._write(version, content)
        self._send_state()

    # -- orders of the coordinator

    def _admit(self, connection: SimConnection, order: e.Admit, _: Any) -> None:
        self.generations[order.name] = max(order.generation, self.generations.get(order.name, 0))

    def _forget(self, connection: SimConnection, order: e.Forget, _: Any) -> None:
        self.generations.pop(order.name, None)
        self.versions.forget(order.name)

    def _ask_donor(self, connection: SimConnection, order: e.DonateState, _: Any) -> None:
        for name in self.versions.ask_donor(order) & self.subscribers.keys():
            self.subscribers[name].abort()

    def _drop_push(self, connection: SimConnection, order: e.AnswerPush, _: Any) -> None:
        self.versions.held.pop((order.to, order.generation, order.seq), None)

    def _load(self, connection: SimConnection, order: e.LoadState, _: Any) -> None:
        self.generations.update(dict(order.learners))
        name = order.snapshot or _snapshot_name(Version(order.lineage, 0))
        if not self.versions.start_lineage(order, self.subscribers) or name not in self.disk:
            return
        if name in self.damaged:
            lost, name = name, next(x for x in reversed(order.digests) if x not in self.damaged)
            self.on_fallback(self.disk[lost][1], self.disk[name][1])
            self.versions.unusable = [s.SnapshotUnusable(lost, name)]
            self._tell(*self.versions.unusable)
        self.content = self.disk[name][1]
        number = order.version.number if order.version is not None else 0
        version, digest = Version(order.lineage, number), str(self.content.digest)
        self._loaded(version, digest)
        if not order.snapshot:  # a former synchronizer has written and sent version 0, but could not report it
            self._tell(self.versions.written(version, name, digest, 0.02))
        self._send_state()

    def _loaded(self, version: Version, digest: str) -> None:
        for name in sorted(self.versions.loaded(version, digest) & self.subscribers.keys()):
            self.subscribers[name].abort()

    def _close_round(self, connection: SimConnection, order: e.CloseRound, _: Any) -> None:
        self.later(self.world.rng.uniform(0.0, 0.01), self._merge, order)

    def _merge(self, order: e.CloseRound) -> None:
        held = self.versions.start_round(order)
        if isinstance(held, s.Merged):
            self._tell(held)
        if not isinstance(held, list):
            return
        if self.loses_payload():
            self._take_snapshot()
            self._tell(self.versions.give_up())
            return
        kind, payload, buffers, step = self._merge_data(order, [push.data for push in held])
        made, merged = self.versions.finish_round(order, kind, payload, buffers, MERGE_S, step)
        for name, connection in self.subscribers.items():
            if self.versions.receives(name, made, connection.queued_bytes, self.model_size):
                connection.send(self, made, payload)
            else:
                connection.drop_queued()
        self._tell(merged)
        self._send_state()

    def _merge_data(self, order: e.CloseRound, pushes: list[Any]) -> tuple[str, Any, bytes, bytes]:
        """Merge the data of these pushes. Returns (kind, payload, buffers, step), as VersionMade describes them."""
        assert self.versions.spec is not None
        steps = tuple(step for push in pushes for step in push)
        if self.versions.strategy_of(order.version.number).kind == "replicated":
            return "gradient", steps, b"", b""
        self.content = Content(self.content, steps)
        if self.versions.spec.downlink == "none":  # learners get whole models, not changes
            return "params", self.content, b"", b""
        return "delta", steps, b"", b""

    def _state(self) -> Content:
        """Return the whole state of the newest version, for learners that join."""
        assert self.content is not None
        return self.content

    def _snapshot(self) -> Content:
        """Return the content of a snapshot of the newest version."""
        assert self.content is not None
        return self.content

    def _take_snapshot(self, *_: Any) -> None:
        due = self.versions.snapshot_due()
        if isinstance(due, Version):
            self._write(due, self._snapshot())
        elif due is not None:
            self._tell(due)

    def _write_model(self, connection: SimConnection, order: e.WriteModel, _: Any) -> None:
        if self.versions.state_of == order.version:
            self._tell(s.ModelWritten(order.version, order.best))

    def _send_state(self) -> None:
        """Send the whole model to the learners that wait for it, if the synchronizer has it."""
        made = self.versions.whole_state()
        if made is None:
            return
        for name in sorted(self.versions.waiting):
            if self.versions.has_created(name):
                self.subscribers[name].send(self, msgspec.structs.replace(made, kind="same"))
            else:
                self.subscribers[name].send(self, made, self._state())
            self.versions.waiting.discard(name)

    def _write(self, version: Version, content: Content) -> None:
        self.point(self, "before snapshot")
        name = _snapshot_name(version)
        self.disk[name] = (version, content)
        self._tell(self.versions.written(version, name, str(content.digest), self.snapshot_s))

    _HANDLERS: dict[type, Callable[[SimSynchronizer, SimConnection, Any, Any], None]] = {
        m.Push: _push,
        m.SubscribeVersions: _subscribe,
        m.StateUpload: _upload,
        e.Admit: _admit,
        e.Forget: _forget,
        e.DonateState: _ask_donor,
        e.AnswerPush: _drop_push,
        e.LoadState: _load,
        e.CloseRound: lambda self, *order: self._close_round(*order),
        e.TakeSnapshot: _take_snapshot,
        e.WriteModel: _write_model,
        e.EndRun: lambda *_: None,  # nothing to do: the run's result is already on disk
    }
