"""Measures the held-out loss of a learner's base version, and reports it to the coordinator."""

from __future__ import annotations

import sys
import time
from typing import Protocol

from plesio.processes import logs
from plesio.records import Version
from plesio.training.core import stimuli as s
from plesio.training.core.push_log import PushLog
from plesio.training.learner.connection import LearnerConnection
from plesio.training.learner.meter import Meter
from plesio.training.learner.replica import Replica
from plesio.training.tracing import Kind, SpanRecorder

UNDONE = (
    "the function of `evaluate=` changes the model's buffer {!r}. plesio undoes this after each call, so that "
    "held-out data does not change the model. If you need this change, make it in your training loop"
)


class Measurer(Protocol):
    """What `measure` needs of a Participant."""

    replica: Replica
    meter: Meter
    spans: SpanRecorder
    push_log: PushLog
    connection: LearnerConnection
    leaving: bool


def measure(learner: Measurer, version: Version) -> None:
    """Measure and report the held-out loss of the base, which is `version`, if the script has a function for it."""
    if learner.replica.evaluate is None:
        return
    began_s, phase, name = time.monotonic(), learner.meter.phase, learner.push_log.name
    learner.meter.phase, has_warned = "evaluating", bool(learner.replica.undone_buffer)
    try:
        loss = learner.replica.measure_loss()
    except Exception as error:  # the user's function may need files that the script has closed at its end
        if not learner.leaving:
            raise
        text = f"could not measure the held-out loss after the end of the script: {error!r}"
        print(f"plesio: {name} {text}", file=sys.stderr, flush=True)
        return
    if learner.replica.undone_buffer and not has_warned:
        logs.warn(UNDONE.format(learner.replica.undone_buffer))
    learner.meter.phase = phase
    spent_s = time.monotonic() - began_s
    learner.spans.add(Kind.EVALUATE, began_s, spent_s, version.number)
    learner.connection.send(s.LossMeasured(name, learner.push_log.generation, version, loss, spent_s))
