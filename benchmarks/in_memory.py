"""A training run in one thread: real learners, codecs, merges and outer steps; no sockets, no processes, no failures.

It shows what a codec costs in loss, and nothing else: all learners finish each round together, with equal steps. The same
seed gives the same run, bit for bit (with torch.set_num_threads(1)). Units, quorums and overlap are left out.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from plesio.records import Contribution, Version
from plesio.training.core.effects import CloseRound
from plesio.training.core.spec import RunSpec
from plesio.training.learner.feedback import UpdateEncoder
from plesio.training.learner.replica import Replica
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.merge import weights
from plesio.training.strategies.schedule import Timeline
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors.flat import unpack_state
from plesio.training.tensors.updates import Update


@dataclass(frozen=True)
class TrainingTask:
    """A model and how to train it. loss: called with the model, the learner's number and the step's number."""

    model: nn.Module  # as it is before the first step
    optimizer: Callable[[nn.Module], torch.optim.Optimizer]
    loss: Callable[[nn.Module, int, int], Tensor]
    held_out: Callable[[nn.Module], float]
    tokens_a_step: int
    rate: Callable[[int], float]  # learning rate by step


@dataclass
class LossCurve:
    """The results of a run. pushes, downs: bytes of each push and version; losses: (committed tokens, held-out loss)."""

    pushes: list[int] = field(default_factory=list)
    downs: list[int] = field(default_factory=list)
    losses: list[tuple[int, float]] = field(default_factory=list)


class InMemoryLearner:
    """One learner: its replica, and the encoder that a real learner's codec thread would own."""

    def __init__(self, task: TrainingTask, number: int, spec: RunSpec) -> None:
        self.task = task
        self.number = number
        self.spec = spec
        self.steps = 0
        model = copy.deepcopy(task.model)
        self.replica = Replica([model], [task.optimizer(model)], task.held_out)
        self._use(spec.schedule.phases[0].strategy)

    def enter(self, strategy: Strategy) -> None:
        """Use this strategy from the next round on."""
        if self.replica.set_kind(strategy.kind):
            self._use(strategy)

    def _use(self, strategy: Strategy) -> None:
        text = self.spec.uplink_of(strategy.kind)
        self.encoder = UpdateEncoder(text, strategy.kind == "local", self.replica.layout)

    def work(self, strategy: Strategy) -> tuple[bytes, bytes]:
        """Do the steps of one round. Returns the push, and the settings for the step on a gradient."""
        for _ in range(strategy.every):
            optimizer = self.replica.optimizers.optimizers[0]
            for group in optimizer.param_groups:
                group["lr"] = self.task.rate(self.steps)
            optimizer.zero_grad()
            self.task.loss(self.replica.models[0], self.number, self.steps).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            self.steps += 1
        local = strategy.kind == "local"
        value, step = (self.replica.take_delta(), b"") if local else self.replica.take_gradient()
        packet, lost = self.encoder.encode(value)
        self.replica.add_residuals([] if lost is None else [lost])
        return packet.to_bytes(), step


def train(task: TrainingTask, spec: RunSpec, looks: int = 6) -> LossCurve:
    """Train until `until_tokens` are merged. looks: how often to measure the held-out loss, the last time at the end.

    Raises CodecError when a change holds NaN or Inf.
    """
    assert spec.until_tokens is not None
    tokens = spec.until_tokens
    learners = [InMemoryLearner(task, number, spec) for number in range(spec.learners)]
    outer, timeline, curve = OuterState(spec.downlink), Timeline(spec.schedule), LossCurve()
    outer.load(learners[0].replica.copy_state()())
    _, flat, tensors = unpack_state(outer.dense())
    for learner in learners:
        learner.replica.load(flat, tensors)
    number = done = 0
    while done < tokens:
        strategy = timeline.at(number + 1)
        if timeline.changes_at(number):
            outer.load(learners[0].replica.copy_state()())
        for learner in learners:
            learner.enter(strategy)
        number += 1
        done += _round(outer, learners, strategy, number, curve)
        timeline = timeline.after_round(number, done)
        if done >= tokens or done * looks // tokens > len(curve.losses):
            curve.losses.append((done, learners[0].replica.measure_loss()))
    return curve


def _round(
    outer: OuterState, learners: Sequence[InMemoryLearner], strategy: Strategy, number: int, curve: LossCurve
) -> int:
    """Make a version, give it to all learners, and return the number of tokens in it."""
    pushes = [learner.work(strategy) for learner in learners]
    tokens = strategy.every * learners[0].task.tokens_a_step
    pushed = [
        Contribution("", str(learner.number), 1, number, (Version(1, number - 1),), tokens, strategy.every)
        for learner in learners
    ]
    order = CloseRound(Version(1, number), (), weights(strategy.merge, pushed), len(learners), False, "", "")
    packets = [outer.check(push, b"", step, strategy.kind) for push, step in pushes]
    what, data = outer.merge(order, packets, (), strategy)
    for learner in learners:
        learner.replica.advance(what, Update.from_bytes(data).decode(learner.replica.layout), b"", pushes[0][1])
    curve.pushes += [len(push) for push, _ in pushes]
    curve.downs.append(len(data))
    return tokens * len(learners)


def warmup_then_cosine(peak: float, warmup: int, steps: int, low: float = 0.1) -> Callable[[int], float]:
    """Return a learning rate by step: linear warm-up, then half a cosine down to low * peak, where it stays."""

    def rate(step: int) -> float:
        share = min(1.0, max(0.0, (step - warmup) / max(1, steps - warmup)))
        return peak * min(1.0, (step + 1) / warmup) * (low + (1 - low) * (1 + math.cos(math.pi * share)) / 2)

    return rate
