"""A learner's waits for its last push, and for the run's final version. On a slow link, each can take minutes."""

from __future__ import annotations

import sys
import time

from plesio.core.byte_counters import ByteCounters
from plesio.processes import logs
from plesio.records import Version
from plesio.training.learner.participant import Participant

FINAL_S = 30.0  # a learner stops waiting for the run's final version if no data arrive for this many seconds
NO_FINAL = (
    "the final version did not arrive, so this script's model is an earlier one; load model.safetensors from the run's "
    "folder instead"
)


def wait_for_pushes(participant: Participant, quiet_s: float) -> None:
    """Wait until the learner's pushes are merged, or until it has sent no data for `quiet_s` seconds.

    In synchronous rounds, received data count, too: the run needs the learner's model after the last step.
    """
    participant.codec_thread.wait()  # the encoding of a large model takes long, too
    moved = ByteCounters(quiet_s, time.monotonic())
    while participant.push_log.in_flight and not (participant.may_exit or participant.arrivals.run_over):
        sent, received = participant.connection.bytes_moved()
        counters = {"sent": sent, "received": received if participant.replica.kind == "replicated" else 0}
        if not participant.decide("sends", moved.are_moving(counters, time.monotonic())):
            return
        participant.handle_next(timeout_s=0.5)


def wait_for_final(participant: Participant, final: Version) -> None:
    """Wait until the learner has the version `final`. Warn if it does not arrive."""
    received = ByteCounters(FINAL_S, time.monotonic())
    while (base := participant.push_log.base) is not None and base < final:
        is_arriving = received.are_moving({"received": participant.connection.bytes_moved()[1]}, time.monotonic())
        if not participant.decide("receives", is_arriving):
            return logs.warn(NO_FINAL)
        participant.handle_next(timeout_s=0.5)
    if base is None:  # the run has ended before this learner could join
        print(f"plesio: {NO_FINAL}", file=sys.stderr)
