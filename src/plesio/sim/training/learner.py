"""The simulated learner. It uses the real `Arrivals` and `PushLog`, but its training steps compute nothing.

In `tensors.py`, a learner of the same kind trains a real model.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from plesio.records import Contribution, Dataset, Fragment, Version
from plesio.sim.network import Network, SimConnection
from plesio.sim.training.content import Content, Step, cells_of
from plesio.sim.world import Process, World
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.arrivals import Advance, Arrivals, DropPushes, LoadVersion, RejoinRun
from plesio.training.core.push_log import PushLog
from plesio.training.core.units import UnitId, ids_in

UNITS_AT_ONCE = 4  # how many units the learner requests at a time
HEARTBEAT_S = 0.25


class SimLearner(Process):
    """A simulated process of a learner. After a crash, a new object takes its place."""

    def __init__(
        self, world: World, network: Network, name: str, incarnation: str, step_s: float, dataset: Dataset, steps: int
    ) -> None:
        super().__init__(world, name)
        self.network = network
        self.first_incarnation = self.incarnation = incarnation
        self.step_s = step_s
        self.dataset = dataset
        self.steps_per_unit = steps
        self.push_log = PushLog(run="", name=name)
        self.arrivals = Arrivals(self.push_log)
        self.control: SimConnection | None = None
        self.bulk: SimConnection | None = None
        self.wants_bulk = False
        self.content = Content(None, ())  # the model of the base version
        self.on_base: Callable[[Version, Content], None] = lambda version, content: None  # called with each new base
        self.unsent: list[Step] = []
        self.pushes: dict[int, tuple[Contribution, tuple[Step, ...]]] = {}
        self.upload: tuple[m.StateUpload, Content] | None = None  # the newest upload; sent again on each new connection
        self.units: deque[UnitId] = deque()
        self.done_steps: dict[UnitId, set[int]] = {}  # unfinished unit -> the numbers of its steps that are done
        self.request = self.granted = 0  # `granted`: how many units the newest grant had
        self.asked: s.AskUnits | None = None  # the unanswered request for units; None: there is none
        self.nothing_left = False  # did the last answer contain no units?
        self.stepping = 0  # number of the running step; 0: none
        self.step_count = 0
        self.rejoins = 0
        self.leave_request: s.Leave | None = None
        self.released: Callable[[], None] = lambda: None  # called when the coordinator lets this learner leave
        self.leave: Callable[[], None] = self.ask_to_leave

    @property
    def cells(self) -> int:
        assert self.arrivals.spec is not None
        return cells_of(self.arrivals.spec.schedule)

    def create(self, model: Content) -> None:
        """Begin with this model, as if the learner's script had created it."""
        self.content, self.arrivals.created = model, str(model.digest)

    # -- connections

    def start(self) -> None:
        """Connect to the coordinator and join."""
        self.network.connect(self, "coordinator", "control")
        self._send_heartbeat()

    def connected(self, connection: SimConnection) -> None:
        if connection.kind == "control":
            self.control = connection
            self._greet()
        else:
            self.bulk = connection
            self._subscribe()
            if self.upload is not None:
                self._send_bulk(*self.upload)
        for push, steps in self.pushes.values():
            self._send_bulk(m.Push(push), steps)

    def lost(self, connection: SimConnection) -> None:
        if connection is self.control:
            self.control = None
            self.network.connect(self, "coordinator", "control")
        elif connection is self.bulk:
            self.bulk = None
            self.network.connect(self, "synchronizer", "bulk")

    def _greet(self) -> None:
        if self.push_log.base is None:
            self._tell(s.Join(self.name, self.incarnation, "model", 10))
        else:
            self._tell(s.ReportBase(self.name, self.push_log.generation, self.push_log.base, merged=self.push_log.merged))
        if self.asked is not None:
            self._tell(self.asked)
        if self.leave_request is not None:
            self._tell(self.leave_request)

    def _tell(self, message: s.Stimulus) -> None:
        if self.control is not None:
            self.control.send(self, message)

    def _send_bulk(self, message: Any, payload: Any = None) -> None:
        if self.bulk is not None:
            self.bulk.send(self, message, payload)

    def _subscribe(self) -> None:
        log = self.push_log
        self._send_bulk(m.SubscribeVersions(self.name, log.generation, log.base, created=self.arrivals.created))

    def ask_to_leave(self) -> None:
        """Ask the coordinator to let this learner leave."""
        self.leave_request = s.Leave(self.name, self.push_log.generation)
        self._tell(self.leave_request)

    def _send_heartbeat(self) -> None:
        if self.push_log.generation:
            self._tell(s.Beat(self.name, self.push_log.generation))
        self.later(HEARTBEAT_S, self._send_heartbeat)

    def receive(self, connection: SimConnection, message: Any, payload: Any) -> None:
        if connection not in (self.control, self.bulk):
            return
        if isinstance(message, m.VersionMade):
            self._version(message, payload)
        elif isinstance(message, e.EndRun) or (isinstance(message, e.RefuseJoin) and "finished" in message.reason):
            self._take_all(self.arrivals.on_run_end())
        elif message.generation == self.push_log.generation or isinstance(message, e.WelcomeLearner):
            self._ANSWERS[type(message)](self, message)
        self._advance()

    # -- training

    def _advance(self) -> None:
        """Push finished steps, request units, and start the next step, if the strategy allows this now."""
        if self.arrivals.run_over or self.arrivals.holds_final or self.leave_request is not None:
            return
        if self.push_log.base is None or self.stepping:
            return
        strategy = self.arrivals.strategy()
        if strategy.sends == "gradient":
            if self.push_log.unsent.steps:
                self._push(False, self.push_log.base)
        elif not self.push_log.must_wait(strategy) and self.arrivals.is_due(self.step_s):
            if self.push_log.is_full():
                return
            self._push(False, self.push_log.base)
        if self.push_log.must_wait(strategy):
            return
        count, least = self._units_wanted()
        if len(self.units) <= least and self.asked is None:
            self.request += 1
            self.asked = s.AskUnits(self.name, self.push_log.generation, self.request, count, self.dataset)
            self._tell(self.asked)
        if self.units:
            self.step_count += 1
            self.stepping = self.step_count
            time_s = self.step_s * self.world.rng.uniform(0.8, 1.2)
            self.later(time_s, self._stepped, self.stepping, self.units[0], self.push_log.base)
        elif self.nothing_left and self.push_log.has_work:
            self._push(True, self.push_log.base)

    def _stepped(self, count: int, unit: UnitId, base: Version) -> None:
        if count != self.stepping or self.leave_request is not None:
            return  # the step is void: the learner lost the unit, or wants to leave
        self.stepping = 0
        done = self.done_steps.setdefault(unit, set())
        step = min(i for i in range(self.steps_per_unit) if i not in done)
        done.add(step)
        ends = len(done) == self.steps_per_unit
        self.push_log.add_step(1, (unit,), ends, self._train(unit, step))
        self.unsent += [(unit, step * self.cells + cell) for cell in range(self.cells)]
        if ends:
            self.units.popleft()
            del self.done_steps[unit]
        if self.arrivals.strategy().sends == "gradient":
            self._push(False, base)
        self._advance()

    def _push(self, last: bool, base: Version) -> None:
        fragment = self.push_log.next_fragment(self.arrivals.strategy().fragments, last)
        push = self.push_log.make_push(self.arrivals.codec(), self.step_s, last, fragment=fragment)
        push = msgspec.structs.replace(push, bases=(base,))
        steps = tuple(x for x in self.unsent if fragment.index in (None, x[1] % self.cells * fragment.of // self.cells))
        self.pushes[push.seq] = (push, self._pack(steps, push.codec, fragment))
        self.unsent = sorted(set(self.unsent).difference(steps))
        self._send_bulk(m.Push(push), self.pushes[push.seq][1])

    def _units_wanted(self) -> tuple[int, int]:
        """Return (number of units in each request, number of remaining units at which to send the next request)."""
        return UNITS_AT_ONCE, 1

    def _train(self, unit: UnitId, step: int) -> float | None:
        """Compute a training step, and return its loss. Here, there is nothing to compute."""
        return None

    def _pack(self, steps: tuple[Step, ...], codec: str, fragment: Fragment) -> tuple[Step, ...]:
        """Return the data of a push with these steps."""
        return steps

    def _state(self) -> Content:
        """Return the state of the base version."""
        return self.content

    def _upload(self, version: Version) -> None:
        self.upload = m.StateUpload(self.name, self.push_log.generation, version), self._state()
        self._send_bulk(*self.upload)

    # -- answers of the coordinator

    def _welcome(self, message: e.WelcomeLearner) -> None:
        if not self.arrivals.on_welcome(message):
            return
        if not self.wants_bulk:
            self.wants_bulk = True
            self.network.connect(self, "synchronizer", "bulk")
        else:
            self._subscribe()

    def _refuse(self, message: e.RefuseJoin) -> None:
        raise AssertionError(f"the coordinator refused {self.name}: {message.reason}")

    def _grant(self, message: e.GrantUnits) -> None:
        if self.asked is None or message.request != self.asked.request:
            return
        self.nothing_left = not message.spans
        if message.spans:
            self.asked, self.granted = None, sum(span.stop - span.start for span in message.spans)
            self.units.extend(ids_in(message.spans))

    def _donate(self, message: e.DonateState) -> None:
        wanted = self.arrivals.version_to_upload(message)
        if wanted is not None:
            self._upload(wanted)

    def _answer_push(self, message: e.AnswerPush) -> None:
        order = self.arrivals.on_push_refused(message)
        if isinstance(order, RejoinRun):
            self._rejoin()
        elif isinstance(order, DropPushes):
            self._settle(order.pushes)
            for unit in order.units & set(self.units):
                self.units.remove(unit)
                self.done_steps.pop(unit, None)
                self.stepping = 0

    def _rejoin(self, _: Any = None) -> None:
        """Drop all work, and join the run again with a new incarnation. A learner that wants to leave ends instead."""
        if self.leave_request is not None:
            self.released()
            return
        self.rejoins += 1
        self.arrivals.reset()
        self.unsent, self.pushes, self.done_steps, self.upload = [], {}, {}, None
        self.units.clear()
        self.asked, self.nothing_left, self.request, self.stepping = None, False, 0, 0
        self.incarnation = f"{self.first_incarnation}.{self.rejoins}"
        self._greet()

    def _rolled_back(self, message: e.RollBack) -> None:
        self._take_all(self.arrivals.on_roll_back(message))

    # -- versions

    def _take_all(self, put_aside: list[tuple[Any, Any]]) -> None:
        for made, payload in put_aside:
            self._version(made, payload)

    def _version(self, made: m.VersionMade, payload: Any) -> None:
        order = self.arrivals.on_version(made, payload)
        if isinstance(order, RejoinRun):
            self._rejoin()
        elif isinstance(order, Advance):
            self._advance_to(made, payload, order)
        elif isinstance(order, LoadVersion):
            self._load(made.version, payload, order)

    def _advance_to(self, made: m.VersionMade, payload: Any, order: Advance) -> None:
        self._settle(order.acked)
        self.content = payload if made.kind == "params" else Content(self.content, payload)
        self.on_base(made.version, self.content)
        if order.upload:
            self._upload(made.version)
        if order.rejoin:
            self._rejoin()

    def _load(self, version: Version, content: Content | None, order: LoadVersion) -> None:
        """Load a version. `content`: None if the learner's script has created the same model."""
        for seq in order.returned:
            self.unsent.extend(self.pushes.pop(seq)[1])
        self._settle(order.acked)
        if order.rolled_back and not order.keep_work:
            self.stepping = 0  # the running step uses a version that was rolled back: start it again
        self.content = content or self.content
        self.on_base(version, self.content)
        self._tell(s.ReportBase(self.name, self.push_log.generation, version))

    def _settle(self, pushes: list[int]) -> None:
        for seq in pushes:
            del self.pushes[seq]

    _ANSWERS: dict[type, Callable[[SimLearner, Any], None]] = {
        e.WelcomeLearner: _welcome,
        e.RefuseJoin: _refuse,
        e.GrantUnits: _grant,
        e.DonateState: _donate,
        e.AnswerPush: _answer_push,
        e.RollBack: _rolled_back,
        e.SetFirst: lambda *_: None,
        e.Goodbye: lambda learner, _: learner.released(),
        e.Rejoin: _rejoin,
    }
