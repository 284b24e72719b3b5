"""Simulated connections. They keep the order of messages. When one breaks, messages that have not arrived are lost."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from plesio.sim.world import Process, World

PAUSE_S = 0.05
LONGEST_PAUSE_S = 0.4


class SimConnection:
    """A simulated connection between two processes. Owned by the `Network`."""

    def __init__(self, network: Network, kind: str, client: Process, server: Process) -> None:
        self.network = network
        self.kind = kind
        self.client = client
        self.server = server
        self.up = True
        self._arrives_s = {id(client): 0.0, id(server): 0.0}  # receiver -> when the last message to it arrives

    @property
    def queued_bytes(self) -> int:
        """How many bytes wait to be sent to the client. Here, messages have no size."""
        return 0

    def drop_queued(self) -> None:
        """Do nothing, because a simulated connection has no queue of unsent messages."""

    def send(self, sender: Process, message: Any, payload: Any = None) -> None:
        """Send a message to the other end. It is lost when the connection breaks before it arrives."""
        if not self.up:
            return
        to = self.server if sender is self.client else self.client
        world = self.network.world
        delay_s, copies = self.network.draw_delivery()
        delay_s += self.network.delays_s.get(self.kind, 0.0)
        arrives_s = max(self._arrives_s[id(to)], world.now_s + delay_s, self.network.cut_until_s.get(self.client.name, 0.0))
        self._arrives_s[id(to)] = arrives_s
        for _ in range(copies):
            world.at(arrives_s - world.now_s, self._deliver, to, message, payload)

    def _deliver(self, to: Process, message: Any, payload: Any) -> None:
        if self.up:
            to.do(to.receive, self, message, payload)

    def abort(self) -> None:
        """Break the connection. Each of the two processes notices this after a random delay."""
        if not self.up:
            return
        self.up = False
        self.network.connections.discard(self)
        for end in (self.client, self.server):
            end.later(self.network.world.rng.uniform(0.0, 0.05), end.lost, self)


class Network:
    """The simulated network. It owns all connections, and knows which processes accept new connections."""

    connection_class: Any = SimConnection

    def __init__(self, world: World) -> None:
        self.world = world
        self.connections: set[SimConnection] = set()
        self.listening: dict[str, Process] = {}
        self.cut_until_s: dict[str, float] = {}  # process -> when its partition ends; its messages wait until then
        self.delays_s: dict[str, float] = {}  # kind of connection -> extra delay of each message
        # `draw_delivery` returns how many seconds the next message takes, and how many copies of it arrive.
        self.draw_delivery: Callable[[], tuple[float, int]] = lambda: (world.rng.uniform(0.001, 0.02), 1)

    def connect(self, client: Process, server: str, kind: str, pause_s: float = PAUSE_S) -> None:
        """Connect a process to a server. If the server does not accept, try again after `pause_s`, then less often."""
        other = self.listening.get(server)
        if other is None or not other.alive or other.paused or self.world.now_s < self.cut_until_s.get(client.name, 0.0):
            client.later(pause_s, self.connect, client, server, kind, min(LONGEST_PAUSE_S, 2 * pause_s))
            return
        connection = self.connection_class(self, kind, client, other)
        self.connections.add(connection)
        other.do(other.connected, connection)
        client.do(client.connected, connection)

    def kill(self, process: Process) -> None:
        """Kill a process and break its connections."""
        process.alive = False
        if self.listening.get(process.name) is process:
            del self.listening[process.name]
        broken = [c for c in self.connections if process in (c.client, c.server)]
        for connection in sorted(broken, key=lambda c: (c.kind, c.client.name)):
            connection.abort()
