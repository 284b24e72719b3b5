"""Makes each epoch of an engine of the library Ignite one pass over a prepared loader.

By itself, an engine takes `len(loader)` batches in each epoch, and begins the loader again if it ends before. But a pass has
fewer batches in a replay, and more in a fast learner or in an evaluator.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing
from types import FrameType
from typing import Any

from plesio.processes import logs
from plesio.training.prepared.script import PreparedScript

OWN_LENGTH = (
    "Ignite's `epoch_length` is not the length of the prepared loader, so this restarted learner cannot skip the finished "
    "epochs, and trains for longer than planned. Leave `epoch_length` out, or call `trainer.terminate()` when `run.step` "
    "has reached the planned number of iterations"
)


def engine_in(frame: FrameType) -> Any:
    """Return the engine of Ignite whose method runs in this frame; None if other code runs there."""
    return frame.f_locals.get("self") if frame.f_globals.get("__name__") == "ignite.engine.engine" else None


def as_epoch(engine: Any, batches: Generator[Any, None, Any], share: int, script: PreparedScript) -> Iterator[Any]:
    """Yield the batches of a pass, and end the engine's epoch with the last one. `share`: one learner's part of a pass.

    An engine with an `epoch_length` of its own keeps its epochs.
    """
    from ignite.engine import Events

    state, activity, late, count, batch = engine.state, script.activity, script.late, 0, None
    if state.epoch_length != share:
        with closing(batches):
            for batch in batches:
                yield batch
                if late and script.activity != activity and not script.resumed:
                    late = False
                    logs.warn(OWN_LENGTH)
        return

    def go_on() -> None:  # runs after the script's handlers, so they see the usual length
        if not (engine.should_terminate or engine.should_terminate_single_epoch):
            state.epoch_length = share + count

    with closing(batches), engine.add_event_handler(Events.ITERATION_COMPLETED, go_on):
        for batch in batches:
            count += 1
            try:
                yield batch
            finally:
                state.epoch_length = share
    if script.activity != activity:
        state.iteration = state.epoch * share  # as in the other learners; the engine ends its run by this number, too
    elif count:
        state.epoch_length = count
    state.batch = batch  # the script's handlers for the end of an epoch can use the last batch
    engine.terminate_epoch()
