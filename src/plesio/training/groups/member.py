"""One rank's part in a run. Every rank runs the same learner on its own fragment of the model.

The ranks stay equal because rank 0 decides everything that depends on time: which event comes next, and when a push is due.
"""

from __future__ import annotations

import functools
import queue
from collections.abc import Callable
from typing import Any

import msgspec
import torch
from torch.optim import Optimizer

from plesio.errors import ModelMismatch
from plesio.processes import logs
from plesio.processes.launcher import succeeded
from plesio.records import Version
from plesio.training import protocol
from plesio.training.groups.division import OTHER_BATCHES, Division, all_equal, batch_checksum
from plesio.training.groups.memory import SpooledState
from plesio.training.groups.ranks import Ranks
from plesio.training.groups.transfers import GroupConnection, PreparedVersion, RankPieces
from plesio.training.learner.connection import LearnerIdentity, Settings
from plesio.training.learner.loop import LearnerEngine
from plesio.training.learner.participant import Participant
from plesio.training.learner.replica import Replica
from plesio.training.tensors.flat import state_parts

CHECKED_BATCHES = 8
OTHER_CUT = (
    "this learner divides the model among its ranks in another way than the run's first learner; use the same script and "
    "options everywhere, or stop the run and resume it with the new division"
)


class GroupEvents:
    """Replaces the participant's queue of events. All ranks see what rank 0 sees."""

    def __init__(self, pieces: RankPieces) -> None:
        self.pieces, self.ranks = pieces, pieces.ranks
        self._queue: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def put(self, event: tuple[Any, Any]) -> None:
        if isinstance(event[0], Exception):
            self.ranks.fail(event[0])
        if self.ranks.rank == 0:
            self._queue.put(event[0])
        elif isinstance(event[0], SystemExit):
            self.ranks.ask_to_stop()

    def empty(self) -> bool:
        return self.ranks.decide("any event", self._queue.empty())

    def get(self, timeout: float | None = None) -> tuple[Any, Any]:
        what = self.ranks.decide("next event", self._describe(timeout) if self.ranks.rank == 0 else None)
        if what is None:
            raise queue.Empty
        if isinstance(what, int):
            for ticket in [ticket for ticket in list(self.pieces.prepared) if ticket < what]:
                del self.pieces.prepared[ticket]  # another rank could not get this version
            return self.pieces.prepared.pop(what)
        return protocol.decode("from", what) if what else SystemExit(0), None

    def _describe(self, timeout_s: float | None) -> bytes | int | None:
        """Return the next event: an encoded message, the ticket of a version, b'' for the script's end, or None."""
        try:
            event = self._queue.get(timeout=timeout_s)
        except queue.Empty:
            return None
        if isinstance(event, Exception):
            raise event
        if isinstance(event, PreparedVersion):
            return event.ticket
        return b"" if isinstance(event, SystemExit) else protocol.encode(event)


class GroupReplica(Replica):
    """A rank's fragment. After plesio has written parameters, it makes the copies on several ranks equal again."""

    def __init__(self, ranks: Ranks, models: list[Any], optimizers: list[Optimizer], evaluate: Any) -> None:
        super().__init__(models, optimizers, evaluate, fragment=True)
        self.division = Division(ranks, self.layout, self.parameters, models, self.optimizers)
        self.overwritten = self.division.overwritten

    def written(self) -> None:
        self.division.after_writing()


class GroupParticipant(Participant):
    def __init__(self, settings: Settings, replica: GroupReplica) -> None:
        self.ranks, self.division = replica.division.ranks, replica.division
        settings = msgspec.structs.replace(settings, incarnation=self.ranks.decide("incarnation", settings.incarnation))
        pieces = RankPieces(self.ranks, replica.layout)
        self.ranks.handle = pieces.answer
        self._uploaded: tuple[int, Version, Any] | None = None  # (generation, version, state file)
        super().__init__(settings, replica, GroupEvents(pieces), functools.partial(GroupConnection, pieces))

    def _identity(self) -> LearnerIdentity:
        identity = super()._identity()
        identity.signature, identity.parameters = self.division.signature, self.division.numel
        return identity

    def decide(self, question: str, value: bool) -> bool:
        return self.ranks.decide(question, value)

    def join(self) -> None:
        layouts = [layout.to_json() for layout in self.division.layouts]
        if self.ranks.agree("layouts", layouts) != layouts:
            raise ModelMismatch(OTHER_CUT)
        self.ranks.gather("ready", None)  # all ranks can answer requests for pieces now
        self.connection.start()
        self.wait_for_base()

    def _upload(self, version: Version) -> None:
        """The coordinator repeats its request if an upload takes long. Then use the same file again."""
        if self._uploaded is None or self._uploaded[:2] != (self.push_log.generation, version):
            parts = state_parts(self.layout, self.replica.base, self.replica.state_tensors())
            self._uploaded = self.push_log.generation, version, SpooledState(parts, self.layout.dtype.itemsize)
        self.codec_thread.wait()  # the pushes before this version go first
        self.connection.upload(version, self._uploaded[2])  # type: ignore[arg-type]

    def push_residual(self) -> None:
        spec = self.arrivals.spec
        if spec is not None and spec.last_uplink and self.replica.residual is None and self.push_log.seq:
            self.replica.residual = torch.zeros_like(self.replica.base)  # all ranks must push, or none
        super().push_residual()


class GroupEngine(LearnerEngine):
    def __init__(
        self, ranks: Ranks, settings: Settings, models: list[Any], optimizers: list[Optimizer],
        evaluate: Callable[..., float] | None,
    ) -> None:  # fmt: skip
        replica = GroupReplica(ranks, models, optimizers, evaluate)
        self._use(GroupParticipant(settings, replica))
        self.ranks, ranks.on_stop, self.data_part = ranks, self.request_exit, replica.division.data_part

        self._unchecked = CHECKED_BATCHES if self.data_part[1] == 1 else 0

    def _speed(self) -> float:
        return 1.0  # each rank measures another time, but all must request units at the same step

    def check_batch(self, batch: Any) -> None:
        if self._unchecked:
            equal = all_equal(self.ranks.gather("batch", batch_checksum(batch)))
            self._unchecked = self._unchecked - 1 if equal else 0
            if not equal and self.ranks.rank == 0:
                logs.warn(OTHER_BATCHES)

    def leave(self) -> None:
        """Push the unsent work and leave the run, but only if the script has succeeded.

        A push needs all ranks. So after a failure, this does nothing, and the coordinator leases the unsent units again.
        """
        if succeeded.is_set():
            if self.ranks.end_script(self.arrivals.run_over):  # rank 0 speaks for the group, and may not have got the signal
                self.exit_requested, self.epochs_trained = True, 0
            super().leave()
