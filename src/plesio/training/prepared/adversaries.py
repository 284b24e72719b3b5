"""Warns if a script trains like a GAN while the run uses outer momentum. benchmarks/bench_adversarial.py shows the harm."""

from __future__ import annotations

import torch
from torch.optim import Optimizer

from plesio.processes import logs
from plesio.training.core.spec import RunSpec
from plesio.training.prepared.schedules import parameters_of

SWINGS = (
    "the script trains separate parameters with separate optimizers and backward passes, as a GAN does. If its models "
    "compete, this strategy's outer momentum can keep them from converging. Then use `--strategy sync`, or on a slow "
    "network `--strategy 'decoupled(lr=1, momentum=0)'`"
)


class Adversaries:
    """Notices when two optimizers with separate parameters have their own backward passes. Owned by the main thread."""

    def __init__(self) -> None:
        self._activity = 0
        self._warned = False

    def on_step(self, optimizer: Optimizer, earlier: list[Optimizer], activity: int, spec: RunSpec | None) -> None:
        """Check a step. `earlier`: the optimizers that have stepped on this batch. `activity`: see PreparedScript."""
        own_backward, self._activity = activity > self._activity + 1, activity
        if self._warned or not (own_backward and earlier and spec):
            return
        if torch._C._current_graph_task_id() != -1:  # optimizers that step inside `backward` share that one pass
            return
        separate = not any(parameters_of(optimizer) & parameters_of(other) for other in earlier)
        if separate and any(phase.strategy.outer.momentum for phase in spec.schedule.phases):
            self._warned = True
            logs.warn(SWINGS)
