"""A learner's waits for its last push, and for the run's final version. On a slow link, each can take minutes."""

from __future__ import annotations

import sys
import time

from plesio.processes import logs
from plesio.records import Version
from plesio.training.learner.participant import Participant
from plesio.training.protocol import DATA_BYTES

FINAL_S = 30.0  # a learner stops waiting for the run's final version if no data arrive for this many seconds
NO_FINAL = (
    "the final version did not arrive, so this script's model is an earlier one; load model.safetensors from the run's "
    "folder instead"
)


def wait_for_pushes(participant: Participant, quiet_s: float) -> None:
    """Wait until the learner's pushes are merged, or until it has sent no data for `quiet_s` seconds."""

    def is_done() -> bool:
        return not participant.push_log.in_flight or participant.may_exit or participant.arrivals.run_over

    participant.codec_thread.wait()  # the encoding of a large model takes long, too
    while not is_done():
        before_bytes = participant.connection.bytes_moved()[0]
        participant.handle_until(is_done, time.monotonic() + quiet_s)
        if participant.decide("link is quiet", participant.connection.bytes_moved()[0] <= before_bytes + DATA_BYTES):
            return


def wait_for_final(participant: Participant, final: Version) -> None:
    """Wait until the learner has the version `final`. Warn if it does not arrive."""
    until_s, before_bytes = time.monotonic() + FINAL_S, 0
    while (base := participant.push_log.base) is not None and base < final:
        if (now_bytes := participant.connection.bytes_moved()[1]) > before_bytes + DATA_BYTES:
            until_s, before_bytes = time.monotonic() + FINAL_S, now_bytes
        if participant.decide("time is up", time.monotonic() > until_s):
            return logs.warn(NO_FINAL)
        participant.handle_next(timeout_s=0.5)
    if base is None:  # the run has ended before this learner could join
        print(f"plesio: {NO_FINAL}", file=sys.stderr)
