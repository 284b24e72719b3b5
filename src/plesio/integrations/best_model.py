"""Keeps a trainer that loads its best checkpoint after the training from changing the run's model."""

from __future__ import annotations

import atexit

from plesio.training.learner.loop import LearnerEngine
from plesio.training.tensors import buffers


def keep_last_version(engine: LearnerEngine) -> None:
    """Copy the model's weights now, and put them back when the script has ended.

    After synchronous rounds, a leaving learner uploads its model as the run's newest version.
    """
    replica, version = engine.replica, engine.push_log.base
    if replica.kind != "replicated":
        return
    replica.layout.gather(replica.parameters, replica.base)  # these rounds do not use `base`
    kept = buffers.copy(replica.buffers)

    def put_back() -> None:
        if engine.push_log.base == version:
            replica.layout.scatter(replica.base, replica.parameters)
            buffers.write(kept, replica.buffers)

    atexit.register(put_back)  # runs before `engine.leave`, which was registered earlier
