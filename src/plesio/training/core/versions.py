"""The synchronizer's decisions: which pushes it keeps, which versions it makes, and what each learner receives. Pure.

`Versions` decides. Its driver, the synchronizer's process or the simulator, holds the connections and the tensors.
`Versions` keeps each push until its round closes. It also keeps versions for learners that reconnect. It never reads
the tensors of either.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

from plesio.errors import WireError
from plesio.records import Contribution, PushId, Version
from plesio.training.core import effects as e
from plesio.training.core import ledger
from plesio.training.core import stimuli as s
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.schedule import Timeline
from plesio.wire.typed import WireMessage

HISTORY, HISTORY_BYTES = 8, 128 << 20  # limits of the versions that are kept for learners that reconnect; the newest stays
MISSED_FACTOR = 2  # send a state file if the missed changes are more than this many times as large as the parameters
MAX_HELD_PER_LEARNER = 4  # how many pushes of one learner may wait for their round


class VersionMade(WireMessage, frozen=True):
    """The header of a version that a learner receives. `kind` says what the payload is.

    'gradient': the mean gradient. 'delta': the change since the version before.
    'params': all parameters. 'values': some parameters. These four kinds are encoded Updates; see tensors/updates.py.
    'state': a compressed state file, with the parameters, buffers and optimizer states.
    'same': nothing, because the learner's script has created a state with the same `digest`.
    'gap': nothing; the learner must join again, because it missed deleted versions.
    """

    version: Version
    kind: str
    merged: dict[str, tuple[int, int]]  # each learner's newest merged push: (generation, seq)
    final: bool = False  # this field, `donor`, `evaluator` and `ends`: see RoundClosed
    donor: str = ""
    evaluator: str = ""
    buffers: bytes = b""  # the new buffers; b'' if they are unchanged
    ends: tuple[int, ...] = ()
    step: bytes = b""  # an encoded MeanStep, which says how optimizers step on a gradient
    steps: int = 0  # how many optimizer steps of all learners this version contains
    digest: str = ""
    live: int = 0  # this field and the next one: see RoundClosed
    fastest_s: float = 0.0
    omitted: str = ""  # the digest of the frozen parameters, if the state file leaves them out because the learner has them

    def replacing(self, older: VersionMade) -> VersionMade:
        """Return a copy for a learner that skips `older`. If `buffers` or `evaluator` is empty, take it from `older`."""
        return msgspec.structs.replace(
            self, buffers=self.buffers or older.buffers, evaluator=self.evaluator or older.evaluator
        )


Offer = tuple[VersionMade, Any]  # a version and its payload


class HeldPush(NamedTuple):
    """A push that waits until its round closes. data: what the driver needs to merge the push."""

    push: Contribution
    data: Any


class Versions:
    """The pushes and versions that the synchronizer holds. Only the synchronizer, real or simulated, calls the methods.

    `generation`: a function that returns the newest generation of a learner, by name; 0 for an unknown learner.
    """

    def __init__(self, incarnation: str, generation: Callable[[str], int]) -> None:
        self.incarnation = incarnation
        self.generation = generation
        self.spec: RunSpec | None = None
        self.lineage = 0
        self.ends: tuple[int, ...] = ()  # number of the last version in each finished phase
        self.steps = 0  # how many optimizer steps of all learners the newest version contains
        self.newest: Version | None = None
        self._began = 0  # the number of the version with which this lineage began; the earlier ones belong to other lineages
        self.needs_first = False  # whether the run has no version yet; `newest` is None after `give_up`, too
        self.state_of: Version | None = None  # the version whose parameters the driver holds
        self.held: dict[PushId, HeldPush] = {}
        self._held_by: dict[str, list[PushId]] = {}  # by learner: its pushes in `held`, and some that have left it
        self.merged: dict[str, tuple[int, int]] = {}  # by learner: (generation, number) of its newest merged push
        self.history: deque[Offer] = deque(maxlen=HISTORY)
        self.digest = ""  # digest of the newest version's state; '' if no learner's script can have created the same
        self.waiting: set[str] = set()  # learners that wait for a state file
        self.created: dict[str, str] = {}  # new learner -> digest of the state that its script created
        self.donors: dict[str, int] = {}  # learners that may upload a state file, each with its generation
        self.uploading: set[str] = set()  # learners whose uploaded state file is not handled yet
        self.unasked: set[str] = set()  # learners whose upload was refused, because it may have overtaken its order
        self.too_early: set[str] = set()  # learners whose pushes arrived before this process had a model
        self.snapshot: s.SnapshotWritten | None = None
        self.unusable: list[s.SnapshotUnusable] = []  # reports about snapshots that could not be loaded

    def report(self) -> list[s.Stimulus]:
        """Return the messages that tell a newly connected coordinator which versions and pushes the synchronizer has."""
        return [
            s.SynchronizerUp(self.incarnation, self.newest),
            *self.unusable,
            *([s.Merged(self.incarnation, self.newest)] if self.newest is not None and self.newest.number > 0 else []),
            *([self.snapshot] if self.snapshot is not None else []),
            *(s.PushArrived(self.incarnation, held.push) for held in self.held.values()),
        ]

    def start_lineage(self, order: e.LoadState, subscribers: Iterable[str]) -> bool:
        """Start a new lineage (see Version); forget the old one. The driver must then load the snapshot and call `loaded`.

        Returns False if this lineage has started already. `subscribers`: the learners that are connected.
        """
        if order.lineage <= self.lineage:
            return False
        self.spec, self.lineage, self.ends, self.steps = order.spec, order.lineage, order.ends, order.steps
        self.held.clear()
        self.history.clear()
        self.newest = self.state_of = None
        self.needs_first, self._began = order.version is None, 0 if order.version is None else order.version.number
        self.digest = ""
        self.created.clear()  # the learners' models have changed since their scripts created them
        self.waiting = set(subscribers)
        return True

    def give_up(self) -> s.SynchronizerUp:
        """Forget all versions and pushes, as a restart would. The returned message makes the coordinator roll the run back.

        Call it if the payload of a push is lost after its round has closed.
        """
        self.incarnation = f"{self.incarnation.partition('+')[0]}+{self.lineage}"
        self.newest = self.state_of = self.snapshot = None
        self.needs_first = False
        for table in (self.held, self.merged, self.history, self.donors):
            table.clear()
        return s.SynchronizerUp(self.incarnation, None)

    def loaded(self, version: Version, digest: str = "") -> set[str]:
        """Make this version the newest. Call it after its parameters are loaded.

        `digest`: identifies the version's state; '' if no learner's script can have created the same state.
        Returns the learners whose pushes arrived while no model was loaded. Disconnect them, so that they push again.
        """
        self.newest = self.state_of = version
        self.digest, self.needs_first = digest, False
        too_early, self.too_early = self.too_early, set()
        return too_early

    def forget(self, learner: str) -> None:
        """Drop everything about a learner that ended long ago."""
        self.merged.pop(learner, None)
        self._held_by.pop(learner, None)
        self.donors.pop(learner, None)
        self.created.pop(learner, None)
        self.too_early.discard(learner)
        self.unasked.discard(learner)

    def start_round(self, order: e.CloseRound) -> list[HeldPush] | s.Merged | None:
        """Return the pushes to merge.

        If they are merged already, return the message to repeat. If the round belongs to a former lineage, or if no model is
        loaded yet, return None.
        """
        if self.newest is None or order.version.lineage != self.lineage:
            return None
        if order.version.number <= self.newest.number:
            return s.Merged(self.incarnation, self.newest)
        assert order.version.number == self.newest.number + 1, "I2: the round does not follow the newest version"
        self.ends = order.ends
        replicated = self.strategy_of(order.version.number).kind == "replicated"
        assert replicated or self.state_of == self.newest, "I2: cannot merge, because the newest version is not loaded"
        return [self.held[push] for push in order.pushes]

    def finish_round(
        self,
        order: e.CloseRound,
        kind: str,
        payload: Any,
        buffers: bytes = b"",
        seconds: float = 0.0,
        step: bytes = b"",
    ) -> tuple[VersionMade, s.Merged]:
        """Record a version that the driver has merged. Returns (its header, the report to the coordinator)."""
        for push in order.pushes:
            del self.held[push]
            self.merged[push[0]] = max(self.merged.get(push[0], (0, 0)), push[1:])
        self.newest, self.steps, self.digest = order.version, order.steps, ""
        if kind != "gradient":
            self.state_of = order.version
        if order.donor:
            self.donors[order.donor] = self.generation(order.donor)
        made = VersionMade(
            order.version, kind, dict(self.merged), order.final, order.donor, order.evaluator, buffers, self.ends, step,
            self.steps, live=order.live, fastest_s=order.fastest_s,
        )  # fmt: skip
        self.history.append((made, payload))
        while len(self.history) > 1 and sum(len(payload) for _, payload in self.history) > HISTORY_BYTES:
            self.history.popleft()
        return made, s.Merged(self.incarnation, order.version, seconds)

    def snapshot_due(self) -> Version | s.SnapshotWritten | None:
        """Return the newest version if it needs a snapshot, or its SnapshotWritten if it has one.

        Returns None if this process does not hold the newest version.
        """
        if self.newest is None or self.state_of != self.newest:
            return None
        if self.snapshot is not None and self.snapshot.version == self.newest:
            return self.snapshot
        return self.newest

    def written(self, version: Version, name: str, digest: str, seconds: float) -> s.SnapshotWritten:
        """Remember the newest snapshot on disk, and return the message that reports it to the coordinator."""
        self.snapshot = s.SnapshotWritten(self.incarnation, version, name, digest, seconds)
        return self.snapshot

    def examine(self, push: Contribution) -> tuple[bool, list[s.Stimulus]]:
        """Return (whether to keep a push, messages to send to the coordinator). Raises WireError for an invalid push."""
        wrong = ledger.malformed(push)
        if wrong:
            raise WireError(f"push {push.seq}: {wrong}")
        name, generation, seq = push.id
        if push.id in self.held or self.merged.get(name, (0, 0)) >= (generation, seq):
            return False, [s.refused(name, f"push {seq} of generation {generation} arrived again")]
        if self.newest is None:
            self.too_early.add(name)  # this process was restarted, and has no model to check the push with
            return False, []
        if push.base > self.newest:
            raise WireError(f"push {seq}: it was trained from a version that this run has not made")
        if push.base.lineage != self.lineage:
            return False, []  # the push was made before a roll-back; RollBack tells the learner what to do
        self._held_by[name] = [id for id in self._held_by.get(name, ()) if id in self.held]
        if len(self._held_by[name]) >= MAX_HELD_PER_LEARNER:
            raise WireError(f"push {seq}: the synchronizer already holds {MAX_HELD_PER_LEARNER} pushes of this learner")
        if generation < self.generation(name):
            reason = f"push {seq} belongs to generation {generation}, which is over"
            return False, [s.refused(name, reason), s.PushArrived(self.incarnation, push)]
        return True, []

    def hold(self, push: Contribution, data: Any) -> s.PushArrived:
        """Keep a push until its round closes. `examine` must have accepted it. Returns the report to the coordinator."""
        self.held[push.id] = HeldPush(push, data)
        self._held_by.setdefault(push.contributor, []).append(push.id)
        return s.PushArrived(self.incarnation, push)

    def ask_donor(self, order: e.DonateState) -> set[str]:
        """Allow a learner to upload. Returns the learner's name if its upload has overtaken this order.

        The caller must then disconnect that learner, so that the learner uploads again.
        """
        self.donors[order.to] = order.generation
        early = self.unasked & {order.to}
        self.unasked -= early
        return early

    def expects_upload(self, learner: str, generation: int, version: Version) -> tuple[bool, list[s.Stimulus]]:
        """Return (whether a learner may upload this version's state file, messages to send to the coordinator)."""
        if version < Version(self.lineage, 0):
            return False, []  # after a reconnection, the learner repeated an upload from before a roll-back
        if self.snapshot is not None and self.newest is not None and version <= self.snapshot.version:
            return False, [self.snapshot]  # saved already; the message about it may have been lost
        if learner in self.uploading:
            return False, []  # the coordinator asks again while it waits for the earlier upload
        if self.donors.get(learner) != generation:
            self.unasked.add(learner)
            return False, [s.refused(learner, "sent a state that it was not asked for")]
        self.uploading.add(learner)
        return True, []

    def accept_upload(self, learner: str, generation: int, version: Version) -> tuple[Version | None, list[s.Stimulus]]:
        """Handle an uploaded state file. Returns (version to save; None if not needed, messages for the coordinator).

        Learners upload the first version, and versions of synchronous rounds. If the version is the first or the
        newest one, the driver also loads it, and calls `loaded`.
        """
        self.uploading.discard(learner)
        if not self.lineage or self.generation(learner) != generation:
            return None, []
        if self.newest is None:
            return (Version(self.lineage, 0) if self.needs_first else None), []
        if self.snapshot is not None and version <= self.snapshot.version:
            return None, [self.snapshot]  # saved while the upload was queued
        made = version.lineage == self.lineage and self._began < version.number <= self.newest.number
        return (version if made and self.strategy_of(version.number).kind == "replicated" else None), []

    @property
    def cuts(self) -> set[int]:
        """The numbers of fragments that pushes may have."""
        assert self.spec is not None
        return {1, *(phase.strategy.fragments for phase in self.spec.schedule.phases)}

    def strategy_of(self, number: int) -> Strategy:
        """Return the strategy of the round that makes version `number`."""
        assert self.spec is not None
        return Timeline(self.spec.schedule, self.ends).at(number)

    def catch_up(
        self, learner: str, base: Version | None, parameter_bytes: int, created: str = ""
    ) -> list[Offer] | None:
        """Return the versions that a learner missed after `base`; None: it must wait for a state file. See `since`.

        `created`: if the learner has no version yet, the digest of the state that its script created.
        """
        self.created[learner] = created
        missed: list[Offer] | None = None
        if base is not None and self.newest is not None and base.lineage == self.lineage:
            missed = self.since(base, parameter_bytes)
            # In synchronous rounds, a state file is made only for a learner that joins. So the learner must join again.
            if missed is None and "replicated" in (self.strategy_of(x.number + 1).kind for x in (base, self.newest)):
                missed = [(VersionMade(self.newest, "gap", dict(self.merged)), b"")]
        (self.waiting.add if missed is None else self.waiting.discard)(learner)
        return missed

    def since(self, base: Version, parameter_bytes: int) -> list[Offer] | None:
        """Return the versions after `base`; None if some are deleted.

        Except in synchronous rounds, also return None if the versions are more than twice as large as the model's
        parameters.
        """
        assert self.newest is not None
        missed = [offer for offer in self.history if offer[0].version.number > base.number]
        if missed and missed[-1][0].kind == "params":
            return missed[-1:]  # a version with all parameters replaces all earlier ones
        if len(missed) != self.newest.number - base.number:
            return None
        large = sum(len(payload) for _, payload in missed) > MISSED_FACTOR * parameter_bytes
        return None if large and self.strategy_of(base.number + 1).kind != "replicated" else missed

    def receives(self, learner: str, made: VersionMade, queued_bytes: int, parameter_bytes: int) -> bool:
        """Return whether to send this version to a learner. If too many bytes are queued, it gets a state file later.

        Changes that are made while a new learner downloads a state file are queued, so that it need not download it again.
        `parameter_bytes`: the size of the model's parameters.
        """
        if made.kind in ("delta", "values") and queued_bytes > MISSED_FACTOR * parameter_bytes:
            self.waiting.add(learner)
        return learner not in self.waiting

    def has_created(self, learner: str) -> bool:
        """Return whether a learner's script has created the newest version itself, so that it need not be sent."""
        return bool(self.digest) and self.created.get(learner) == self.digest

    def whole_state(self) -> VersionMade | None:
        """Return the header for a state file. None if no learner waits for one, or only learners have the model."""
        if not self.waiting or self.newest is None or self.state_of != self.newest:
            return None
        return VersionMade(
            self.newest, "state", dict(self.merged), ends=self.ends, steps=self.steps, digest=self.digest
        )
