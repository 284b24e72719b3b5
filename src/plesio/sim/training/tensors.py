"""Simulated training runs with real models: learners and the synchronizer use their real tensors, codecs included.

Messages still contain the lists of steps by which `RunReference` checks the run. The tensors' bytes travel with them.
A step is computed when it ends. As in a real learner, a version that arrives during a step waits until then.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec
import torch
from torch import nn
from torch.optim import Optimizer

from plesio.records import Fragment, Version
from plesio.sim.network import SimConnection
from plesio.sim.training.cluster import Cluster
from plesio.sim.training.content import Content, Packed, Step
from plesio.sim.training.learner import SimLearner
from plesio.sim.training.synchronizer import SimSynchronizer
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.arrivals import Advance, LoadVersion
from plesio.training.core.units import UnitId
from plesio.training.learner.feedback import UpdateEncoder
from plesio.training.learner.replica import Replica
from plesio.training.learner.units import refill_level, units_ahead
from plesio.training.strategies.schedule import Schedule
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors.flat import unpack_state
from plesio.training.tensors.optimizers import merge_steps
from plesio.training.tensors.updates import Update

FROZEN = "frozen"  # the name under which the simulated disk keeps frozen parameters


@dataclass(frozen=True)
class Script:
    """What a user's script does, in functions.

    `make`: returns the models and their optimizers. `train`: takes one training step on the samples of a unit, and returns
    the training loss. `held_out`: measures the held-out loss. `evaluates`: whether learners call it during the run.
    """

    make: Callable[[], tuple[list[nn.Module], list[Optimizer]]]
    train: Callable[[list[nn.Module], list[Optimizer], UnitId], float]
    held_out: Callable[..., float]
    evaluates: bool = True


class TensorLearner(SimLearner):
    """A simulated learner that trains a real model with the real `Replica`."""

    def __init__(self, script: Script, *args: Any) -> None:
        super().__init__(*args)
        self.script = script
        self.replica = Replica(*script.make(), script.held_out)
        self.encoder: UpdateEncoder | None = None
        self._codec = ("", False)  # the codec's text, and whether it encodes deltas
        self._waiting: list[tuple[SimConnection, Any, Any]] = []  # versions that have arrived during the running step

    def receive(self, connection: SimConnection, message: Any, payload: Any) -> None:
        if isinstance(message, m.VersionMade) and (self.stepping or self._waiting):
            self._waiting.append((connection, message, payload))
        else:
            super().receive(connection, message, payload)

    def _advance(self) -> None:
        while self._waiting and not self.stepping:
            connection, made, payload = self._waiting.pop(0)
            if connection is self.bulk:
                self._version(made, payload)
        super()._advance()

    def _units_wanted(self) -> tuple[int, int]:
        ahead = units_ahead(self.arrivals.strategy(), self.steps_per_unit)
        return ahead, refill_level(ahead, self.granted, self.arrivals.speed(self.step_s))

    def _train(self, unit: UnitId, step: int) -> float | None:
        return self.script.train(self.replica.models, self.replica.optimizers.optimizers, unit)

    def _pack(self, steps: tuple[Step, ...], codec: str, fragment: Fragment) -> Packed:
        assert self.encoder is not None
        rule = b""
        if self.replica.kind == "local":
            value = self.replica.take_delta(fragment)
        else:
            assert len(self.replica.optimizers.optimizers) == 1, "a simulated learner pushes one gradient for each unit"
            value, rule = self.replica.take_gradient()
        update, residual = self.encoder.encode(value, None, codec)
        self.replica.add_residuals([] if residual is None else [residual])
        return Packed.of(steps, update.to_bytes(), self.replica.changed_buffers(), rule)

    def _state(self) -> Content:
        return self.content.with_data(self.replica.copy_state()())

    def _rejoin(self, _: Any = None) -> None:
        if self.encoder is not None:
            self.encoder.reset()
        self.replica.drop_gradients()
        super()._rejoin()

    def _advance_to(self, made: m.VersionMade, payload: Any, order: Advance) -> None:
        value = Update.from_bytes(payload.data).decode(self.replica.layout)
        self.replica.advance(made.kind, value, made.buffers, made.step, self._in_flight(), len(self.push_log.in_flight))
        if made.evaluator == self.name:
            self._evaluate(made.version)
        if not order.rejoin:
            self._enter_round()
        super()._advance_to(made, payload, order)

    def _load(self, version: Version, content: Content | None, order: LoadVersion) -> None:
        self.replica.return_deltas(self._packet(seq) for seq in order.returned)
        if content is None:
            self.replica.keep_state()
        else:
            _, flat, tensors = unpack_state(content.data)
            self.replica.load(flat, tensors, order.keep_work, self._in_flight())
        if not order.keep_work:
            self.replica.kind = None
        self._enter_round()
        super()._load(version, content, order)
        if order.first and version.number == 0 and self.name == "learner-0":
            self._evaluate(version)

    def _evaluate(self, version: Version) -> None:
        if self.script.evaluates:
            self._tell(s.LossMeasured(self.name, self.push_log.generation, version, self.replica.measure_loss(), 0.01))

    def _packet(self, seq: int) -> bytes:
        steps = self.pushes[seq][1]
        assert isinstance(steps, Packed)
        return steps.data

    def _in_flight(self) -> list[bytes]:
        """Return the learner's encoded deltas that are sent, but not merged yet."""
        if self.replica.kind != "local":
            return []
        return [self._packet(seq) for seq in self.pushes if seq in self.push_log.in_flight]

    def _enter_round(self) -> None:
        """Prepare the replica and the codec for the next round."""
        assert self.arrivals.spec is not None
        kind = (strategy := self.arrivals.strategy()).kind
        self.replica.mix, self.replica.pull = strategy.mix, self.arrivals.pull()
        if self.replica.set_kind(kind) and self.encoder is not None:
            self.encoder.reset()
        codec = self.arrivals.spec.uplink_of(kind), kind == "local"
        if codec != self._codec:
            self._codec, self.encoder = codec, UpdateEncoder(*codec, self.replica.layout)


class TensorSynchronizer(SimSynchronizer):
    """A simulated synchronizer that merges tensors with the real `OuterState`."""

    outer: OuterState | None = None

    def _loaded(self, version: Version, digest: str) -> None:
        assert self.content is not None and self.versions.spec is not None
        if self.versions.newest is None or self.outer is None:
            frozen = self.disk[FROZEN][1].data if FROZEN in self.disk else b""
            self.outer = OuterState(self.versions.spec.downlink, frozen)
        self.outer.load(self.content.data)
        self.disk.setdefault(FROZEN, (version, Content(None, (), self.outer.frozen_file())))
        super()._loaded(version, digest)

    def _merge_data(self, order: e.CloseRound, pushes: list[Any]) -> tuple[str, Any, bytes, bytes]:
        assert self.outer is not None
        strategy = self.versions.strategy_of(order.version.number)
        updates = [self.outer.check(x.data, x.buffers, x.rule, strategy.kind, self.versions.cuts) for x in pushes]
        rules = [push.rule for push in pushes]
        kind, data = self.outer.merge(order, updates, rules, strategy)
        buffers = self.outer.merge_buffers(order.factors, [push.buffers for push in pushes])
        steps = Packed.of((step for push in pushes for step in push), data)
        if strategy.kind == "replicated":
            return kind, steps, buffers, merge_steps(rules, order.factors)
        self.content = Content(self.content, steps, data)
        return kind, self.content if kind == "params" else steps, buffers, b""

    def _state(self) -> Content:
        assert self.outer is not None
        return super()._state().with_data(self.outer.dense())

    def _snapshot(self) -> Content:
        assert self.outer is not None
        return super()._snapshot().with_data(self.outer.dump())


class TensorCluster(Cluster):
    """A simulated run that trains the model of a script.

    `codec`: the codec for pushes and versions. `delay_s`: how long a push or a version is under way between a learner and
    the synchronizer. `steps`: how many steps all learners take together. For the other arguments, see `Cluster`.
    """

    def __init__(
        self,
        script: Script,
        seed: int,
        schedule: Schedule,
        speeds: tuple[float, ...],
        steps: int,
        codec: str = "int8",
        delay_s: float = 0.0,
        faults: int = 0,
    ) -> None:
        super().__init__(seed, schedule, len(speeds), units=steps, faults=faults, speeds=speeds)
        self.script = script
        self.models = 1  # all learners create the same model; see `_make_learner`
        self.spec = msgspec.structs.replace(self.spec, uplink=codec, downlink=codec)
        self.network.delays_s["bulk"] = delay_s

    def _make_learner(self, name: str, incarnation: str, step_s: float) -> SimLearner:
        torch.manual_seed(self.world.seed)
        return TensorLearner(self.script, self.world, self.network, name, incarnation, step_s, self.dataset, self.steps)

    def _make_synchronizer(self, incarnation: str) -> SimSynchronizer:
        return TensorSynchronizer(self.world, self.network, self.disk, incarnation, self.faults.point)

    def held_out(self, snapshot: str = "") -> float:
        """Return the held-out loss of `snapshot`, else of the newest committed snapshot, else of the initial model."""
        torch.manual_seed(self.world.seed)
        replica = Replica(*self.script.make(), self.script.held_out)
        if name := snapshot or self.reference.snapshot:
            _, flat, tensors = unpack_state(self.disk[name][1].data)
            replica.load(flat, tensors)
        return replica.measure_loss()
