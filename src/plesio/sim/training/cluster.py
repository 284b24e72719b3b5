"""A simulated training run with all its processes, and random faults that kill, pause or disconnect these processes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from plesio.records import Dataset, Version
from plesio.sim.journal import SimJournal
from plesio.sim.network import Network, SimConnection
from plesio.sim.training.content import Content
from plesio.sim.training.coordinator import SimCoordinator
from plesio.sim.training.learner import SimLearner
from plesio.sim.training.reference import RunReference
from plesio.sim.training.synchronizer import SimSynchronizer
from plesio.sim.world import Killed, Process, World
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.core.state import RUN
from plesio.training.strategies.schedule import Schedule


class SimLauncher(Process):
    """Tells the coordinator when a learner's process has ended. Repeats the last reports on each new connection."""

    def __init__(self, world: World, network: Network) -> None:
        super().__init__(world, "launcher")
        self.network = network
        self.control: SimConnection | None = None
        self.ended: list[s.ProcessEnded] = []

    def connected(self, connection: SimConnection) -> None:
        self.control = connection
        for message in self.ended:
            connection.send(self, message)

    def lost(self, connection: SimConnection) -> None:
        self.control = None
        self.network.connect(self, "coordinator", "control")

    def report_end(self, name: str, incarnation: str) -> None:
        """Report that a learner's process ended."""
        self.ended = [*self.ended[-3:], s.ProcessEnded(name, incarnation, "killed")]
        if self.control is not None:
            self.control.send(self, self.ended[-1])


class Cluster:
    """A simulated training run. It owns the run's processes, its journal, and the disk with its snapshots."""

    def __init__(
        self,
        seed: int,
        schedule: Schedule,
        learners: int,
        units: int,
        steps: int = 1,
        epochs: int = 1,
        faults: int = 0,
        rate: float = 0.02,
        speeds: tuple[float, ...] = (),
    ) -> None:
        self.world = World(seed)
        self.network = Network(self.world)
        downlink = "int8" if seed // 4 % 2 else "none"  # "int8": learners receive changes; "none": whole models
        self.spec = RunSpec(run=f"sim-{seed}", learners=learners, schedule=schedule, epochs=epochs, downlink=downlink)
        self.dataset = Dataset(units, 1, epochs)
        self.steps = steps
        self.models = 1 + seed % 3  # how many different models the learners' scripts create; 1: all are equal
        self.speeds = speeds or tuple(self.world.rng.uniform(0.03, 0.2) for _ in range(learners))
        self.faults = Faults(self, faults, rate)
        self.world.before_event = self.faults.before_event
        self.network.draw_delivery = self.faults.draw_delivery
        self.disk: dict[str, tuple[Version, Content]] = {}
        self.damaged: set[str] = set()  # the snapshots on `disk` that cannot be loaded
        self.reference = RunReference(schedule, steps)
        self.journal = SimJournal(RUN, self.reference.committed)
        self.restarts = 0
        self.launcher = SimLauncher(self.world, self.network)
        self.learners: dict[str, SimLearner] = {}
        self.coordinator: SimCoordinator | None = None
        self.synchronizer: SimSynchronizer | None = None
        self.world.at(0.0, self._start_coordinator)
        self.world.at(0.0, self._start_synchronizer)
        for i in range(learners):
            self.world.at(0.0, self._start_learner, f"learner-{i}", self.speeds[i])
        self.network.connect(self.launcher, "coordinator", "control")

    def run(self, until_s: float = 2000.0) -> None:
        """Simulate the run to its end. Raises AssertionError if it does not finish in time, or breaks an invariant."""
        finished = self.world.run(until_s, lambda: bool(self.reference.finished))
        assert finished, f"not finished after {until_s} virtual seconds: {self.reference.summary()}"
        self.reference.check_end(self.dataset, self.disk)

    def kill(self, process: Process) -> None:
        """Kill a process as `kill -9` does, and start it again later."""
        self.network.kill(process)
        delay_s = self.world.rng.uniform(0.05, 1.0)
        if isinstance(process, SimLearner):
            self.world.at(self.world.rng.uniform(0.0, 0.1), self.launcher.report_end, process.name, process.incarnation)
            self.world.at(delay_s, self._start_learner, process.name, process.step_s)
        elif isinstance(process, SimSynchronizer):
            self.world.at(delay_s, self._start_synchronizer)
        else:
            self.world.at(delay_s, self._start_coordinator)

    def _start_coordinator(self) -> None:
        self.restarts += 1
        self.coordinator = SimCoordinator(self.world, self.network, self.journal, self.spec, self.faults.point)
        self.coordinator.after = lambda c: self.reference.compare(c.state.durable)
        self.coordinator.start()

    def _start_synchronizer(self) -> None:
        self.restarts += 1
        self.synchronizer = self._make_synchronizer(f"s{self.restarts}")
        self.synchronizer.loses_payload = self.faults.loses_payload
        self.synchronizer.damaged, self.synchronizer.on_fallback = self.damaged, self.reference.excuse
        self.synchronizer.start()

    def _start_learner(self, name: str, step_s: float) -> None:
        self.restarts += 1
        learner = self._make_learner(name, f"p{self.restarts}", step_s)
        learner.create(Content(None, (), seed=self.restarts % self.models))
        learner.on_base = self.reference.check_model
        learner.leave = lambda: self._leave(learner)
        self.learners[name] = learner
        learner.start()

    def _make_synchronizer(self, incarnation: str) -> SimSynchronizer:
        return SimSynchronizer(self.world, self.network, self.disk, incarnation, self.faults.point)

    def _make_learner(self, name: str, incarnation: str, step_s: float) -> SimLearner:
        return SimLearner(self.world, self.network, name, incarnation, step_s, self.dataset, self.steps)

    def _leave(self, learner: SimLearner) -> None:
        """Let a learner ask to leave. It ends when the coordinator agrees, or after a timeout, and starts again later."""
        learner.released = lambda: self.kill(learner) if learner.alive else None
        learner.ask_to_leave()
        self.world.at(self.world.rng.choice((0.05, 5.0)), learner.released)


KINDS: dict[str, float] = {  # each kind of fault, with its relative frequency
    "kill learner": 4,
    "kill synchronizer": 2,
    "kill coordinator": 2,
    "break connection": 6,
    "pause learner": 2,
    "leave": 1,
}


class Faults:
    """Injects up to `budget` faults, with probability `rate` at each event, and counts them by kind."""

    def __init__(self, cluster: Cluster, budget: int, rate: float) -> None:
        self.cluster = cluster
        self.rng = cluster.world.rng
        self.budget = budget
        self.rate = rate
        self.counts: Counter[str] = Counter()
        self.kinds = KINDS
        self.others: dict[str, Callable[[], bool]] = {}  # further kinds; each returns whether it has injected its fault
        self.last_s = 0.0  # when the last fault was injected
        self.say: Callable[[str], None] = lambda text: None

    def _take(self, kind: str) -> None:
        self.say(f"fault: {kind}")
        self.last_s = self.cluster.world.now_s
        self.budget -= 1
        self.counts[kind] += 1

    def before_event(self) -> None:
        """Inject a random fault with probability `rate`. Called before each event of the simulation."""
        if self.budget > 0 and self.rng.random() < self.rate:
            self.inject(self.rng.choices(list(self.kinds), list(self.kinds.values()))[0])

    def point(self, process: Process, where: str) -> None:
        """Kill `process`, the caller, with probability `rate / 2`. `where`: the moment, e.g. 'before commit'."""
        if self.budget > 0 and self.rng.random() < self.rate * 0.5:
            self._take(f"crash {where}")
            self.cluster.kill(process)
            raise Killed

    def loses_payload(self) -> bool:
        """Return true with probability `rate`."""
        if lost := self.budget > 0 and self.rng.random() < self.rate:
            self._take("lost payload")
        return lost

    def draw_delivery(self) -> tuple[float, int]:
        """Return how many seconds the next message takes, and how many copies of it arrive."""
        chance = self.rng.random()
        if self.budget > 0 and chance < self.rate:
            self._take("delay")
            return self.rng.uniform(0.2, 3.0), 1
        repeat = self.budget > 0 and chance < 2 * self.rate
        if repeat:
            self._take("repeat")
        return self.rng.uniform(0.001, 0.02), 2 if repeat else 1

    def inject(self, kind: str) -> None:
        """Inject a fault of this kind, if a suitable process or connection exists."""
        cluster = self.cluster
        learners = [x for x in cluster.learners.values() if x.alive and not x.paused]
        if kind in self.others:
            if self.others[kind]():
                self._take(kind)
        elif kind == "break connection":
            up = sorted(cluster.network.connections, key=lambda c: (c.kind, c.client.name))
            if up:
                self._take(kind)
                self.rng.choice(up).abort()
        elif kind in ("kill learner", "pause learner", "leave"):
            if not learners:
                return
            victim = self.rng.choice(learners)
            self._take(kind)
            if kind == "kill learner":
                cluster.kill(victim)
            elif kind == "pause learner":
                victim.paused = True
                cluster.world.at(self.rng.choice((0.3, 3.0, 20.0)), victim.resume)
            else:
                victim.leave()
        else:
            process = cluster.synchronizer if kind == "kill synchronizer" else cluster.coordinator
            if process is not None and process.alive:
                self._take(kind)
                cluster.kill(process)
