"""Decides what a learner does when a version arrives, a push is refused, or the run rolls back or ends. Pure; no tensors.

`Arrivals` handles each message, updates the push log, and returns an action. Its driver, the learner's process or the
simulator, holds the tensors and carries out the action. `Arrivals` stores some versions, but never reads their data.
"""

from __future__ import annotations

from typing import Any

import msgspec

from plesio.records import NO_PART, DataPosition, Version
from plesio.training.core import effects as e
from plesio.training.core import link_settings
from plesio.training.core.push_log import PushLog
from plesio.training.core.spec import RunSpec
from plesio.training.core.units import UnitId
from plesio.training.core.versions import Offer, VersionMade
from plesio.training.strategies.base import Strategy
from plesio.training.strategies.schedule import Timeline

REJOIN_AFTER = ("lease", "future", "run")  # after a push is refused for one of these reasons, the learner joins again

Stashed = list[Offer]  # versions that cannot be handled yet, in order of arrival


class LearnerAction(msgspec.Struct, frozen=True):
    """What a learner must do after a message. `Arrivals` chooses the action, and the learner's driver carries it out."""


class Ignore(LearnerAction, frozen=True):
    """Do nothing: the message is outdated, or `Arrivals` has stored it for later."""


class RejoinRun(LearnerAction, frozen=True):
    """Drop all unmerged work, call `Arrivals.reset`, and join the run again as a new generation of this learner."""

    reason: str


class Advance(LearnerAction, frozen=True):
    """Move the learner's base to a new version. The base is the version from which the learner trains.

    `acked`: this learner's pushes that the version contains; their data can be deleted. `upload`: whether to send a state
    file of the new base to the synchronizer. `rejoin`: whether to join the run again, to load the state file
    with which the next phase begins.
    """

    acked: list[int]
    upload: bool = False
    rejoin: bool = False


class LoadVersion(LearnerAction, frozen=True):
    """Replace the learner's base by a version that came as a whole, in a state file. Report this to the coordinator.

    `keep_work`: whether to apply the learner's unmerged work to the new base; otherwise drop it. `returned`: pushes whose
    work must be pushed again. `acked`: pushes that are merged or lost; their data can be deleted. `first`: whether the
    learner had no base before. `rolled_back`: whether the run was rolled back to this version. Then, without `keep_work`,
    drop the step under way, too.
    """

    keep_work: bool = False
    returned: list[int] = []
    acked: list[int] = []
    first: bool = False
    rolled_back: bool = False


class DropPushes(LearnerAction, frozen=True):
    """Drop these refused pushes, and stop the work on `units`, which these pushes contain in part."""

    pushes: list[int]
    units: frozenset[UnitId]


class Arrivals(msgspec.Struct):
    """Handles the versions and orders that reach one learner. Owned by the learner's driver."""

    push_log: PushLog
    spec: RunSpec | None = None
    lineage: int = 0
    ends: tuple[int, ...] = ()  # number of the last version in each finished phase; see Timeline
    live: int = 0  # this field and the next one: see RoundClosed
    fastest_s: float = 0.0
    holds_final: bool = False  # the base is the run's last version, as far as the learner knows
    run_over: bool = False
    last_gradient: int = 0  # pushes up to this number contain gradients; later pushes can contain deltas
    roll_back: e.RollBack | None = None  # an announced roll-back whose state file has not arrived yet
    stashed: Stashed = []  # versions that follow a roll-back, but arrived before its announcement
    created: str = ""  # digest of the state that the script has created; '' once the learner has loaded a version
    uploads: int = 0  # how often the coordinator has asked this learner for a state file
    welcome: e.WelcomeLearner | None = None
    expected_part: int | None = None  # with --total-learners: the part that this process has got, even if it has lost it

    @property
    def steps(self) -> int:
        """How many optimizer steps of all learners the base contains."""
        return self.push_log.seen

    @property
    def position(self) -> DataPosition:
        """Where the learner continues in its data. Read this when the learner has loaded its first version."""
        if self.welcome is None:  # the run has ended before this learner could join
            return DataPosition()
        return self.welcome.position if self.lineage == self.welcome.lineage else self.welcome.committed_position

    @property
    def part(self) -> int | None:
        """The learner's part of a stream; see WelcomeLearner."""
        return None if self.welcome is None else self.welcome.part

    def pull(self) -> float:
        """Return which fraction of its distance from the run's model the learner pushes next; see `Strategy.pull`."""
        assert self.spec is not None
        return self.strategy().pull(self.live or self.spec.learners)

    def is_due(self, step_s: float, cost_steps: float = 0.0) -> bool:
        """Return whether a delta is due. `step_s`: how long this learner's steps take. See `PushLog.is_due`."""
        return self.push_log.is_due(self.strategy(), cost_steps, self.speed(step_s))

    def speed(self, step_s: float) -> float:
        """Return the speed of a learner with such steps, relative to the fastest one; 1 if that is unknown."""
        return min(1.0, self.fastest_s / step_s) if self.fastest_s and step_s else 1.0

    def codec(self) -> str:
        """Return the codec for the next push."""
        assert self.spec is not None
        strategy, log = self.strategy(), self.push_log
        if not self.spec.moves_codec or strategy.kind != "local":
            return self.spec.uplink_of(strategy.kind)
        if log.exchange is None:
            return self.spec.uplink
        return link_settings.next_codec(log.exchange[0], log.exchange[1] * strategy.fragments)

    def strategy(self) -> Strategy:
        """Return the strategy of the round that follows the learner's base version."""
        assert self.push_log.base is not None
        return self._timeline(self.ends).at(self.push_log.base.number + 1)

    def on_welcome(self, message: e.WelcomeLearner) -> bool:
        """Start the generation that the coordinator has assigned. Returns False if it has started already.

        A repeated Join can start a generation after this learner has begun to train in an earlier one. Ignore that: the
        coordinator answers the learner's next heartbeat with Rejoin, and only then does the learner drop its work.
        """
        if message.generation == self.push_log.generation or self.push_log.base is not None:
            return False
        self.spec, self.welcome, self.live = message.spec, message, message.live or self.live
        if message.spec.expected_guests and message.part != NO_PART:
            self.expected_part = message.part
        self.push_log.run = message.spec.run
        self.push_log.restart(message.generation)
        self.lineage, self.roll_back, self.last_gradient = message.lineage, None, 0
        return True

    def reset(self) -> None:
        """Drop all work, and ignore versions until the coordinator welcomes the learner again."""
        self.push_log.restart(0)
        self.stashed = []

    def version_to_upload(self, message: e.DonateState) -> Version | None:
        """Return the version that this learner must upload as a state file; None if the request names another generation."""
        if message.generation != self.push_log.generation:
            return None
        self.uploads += 1
        return Version(self.lineage, 0) if message.initial and self.push_log.base is None else self.push_log.base

    def on_push_refused(self, message: e.AnswerPush) -> Ignore | DropPushes | RejoinRun:
        if message.generation != self.push_log.generation:
            return Ignore()
        if message.reason in REJOIN_AFTER:
            return RejoinRun(f"push {message.seq} was refused ({message.reason})")
        work = self.push_log.in_flight.get(message.seq)
        dropped = self.push_log.push_refused(message.seq, message.reason)
        lost = frozenset(work.begun) if work is not None and dropped else frozenset()
        if lost & (self.push_log.unsent.ended | self.push_log.unsent.begun):
            return RejoinRun("a unit lost the part that was in a refused push")
        return DropPushes(dropped, lost)

    def on_roll_back(self, message: e.RollBack) -> Stashed:
        """Remember an announced roll-back. Returns the versions that waited for it; pass them to `on_version`."""
        if message.generation != self.push_log.generation or message.lineage <= self.lineage:
            return []
        self.roll_back = message
        return self._unstash()

    def on_run_end(self) -> Stashed:
        """Record that the run is over. Returns the versions that waited for a roll-back; pass them to `on_version`."""
        self.run_over = True
        return self._unstash()

    def on_version(self, made: VersionMade, payload: Any, frozen: str = "") -> Ignore | Advance | LoadVersion | RejoinRun:
        """Handle a version that has arrived. `payload`: the version's encoded data, which is not decoded here.

        `frozen`: if the version omits the frozen parameters, the digest of those that the learner has now.
        """
        if self.push_log.generation == 0:
            return Ignore()  # the learner is joining again, and this version was sent to its former generation
        if made.kind == "same" and (not self.created or made.digest != self.created):
            return Ignore()  # outdated: the learner has loaded a version since, so its model is another one
        if made.omitted != frozen and not self.run_over:
            return RejoinRun("its script has changed frozen parameters, so it needs those of the run")
        return self._on_state(made, payload) if made.kind in ("state", "same") else self._on_change(made, payload)

    def _on_change(self, made: VersionMade, payload: Any) -> Ignore | Advance | RejoinRun:
        """Handle a version that contains a change or all parameters; VersionMade lists the kinds."""
        base, version = self.push_log.base, made.version
        if self.stashed and version.lineage == self.stashed[0][0].version.lineage:
            self.stashed.append((made, payload))
            return Ignore()
        if base is None or version.lineage != base.lineage or version.number <= base.number:
            return Ignore()
        if made.kind == "gap" or (made.kind != "params" and version.number != base.number + 1):
            return RejoinRun("it missed versions")
        timeline = self._timeline(made.ends)
        kind = self.strategy().kind
        if kind != timeline.at(version.number).kind:
            return RejoinRun("it missed the end of a phase")
        if kind != "local":
            self.last_gradient = self.push_log.seq
        acked = self.push_log.advance(version, self._merged_seq(made))
        self.ends, self.push_log.seen, self.holds_final = made.ends, made.steps, self.holds_final or made.final
        self.live, self.fastest_s = made.live, made.fastest_s
        rejoin = timeline.reloads_at(version.number) and not self.holds_final
        return Advance(acked, made.donor == self.push_log.name and not rejoin, rejoin)

    def _on_state(self, made: VersionMade, payload: Any) -> Ignore | LoadVersion | RejoinRun:
        """Handle a version that came as a state file: after a join, after a roll-back, or after many missed versions."""
        base, version = self.push_log.base, made.version
        if base is None:
            return self._load(made, LoadVersion(first=True))
        if version <= base:
            return Ignore()
        before, after = self.strategy().kind, self._timeline(made.ends).at(version.number + 1).kind
        keep_work = before == after == "local"
        if version.lineage == base.lineage:
            if before != after:
                return RejoinRun("it missed the end of a phase")
            acked = self.push_log.advance(version, self._merged_seq(made))
            return self._load(made, LoadVersion(keep_work, acked=acked))
        if self.run_over:  # do not wait for the announcement of a roll-back, because none will come
            return self._load(made, LoadVersion(keep_work))
        if self.roll_back is None or self.roll_back.lineage != version.lineage:
            self.stashed = [(made, payload)]
            return Ignore()
        return self._return_unmerged(made, self.roll_back, keep_work)

    def _return_unmerged(self, made: VersionMade, roll_back: e.RollBack, keep_work: bool) -> LoadVersion | RejoinRun:
        """Decide what to do with the state file after a roll-back. Deltas that were sent but not merged count as unsent.

        Other work cannot be sent again: a part of a unit, fragments, or a gradient that the coordinator has not received.
        Then the learner must join again, because the units become free only when it gets a new generation.
        """
        unseen = [q for q in self.push_log.in_flight if q > roll_back.committed_seq and q not in roll_back.voided]
        late = [q for q in unseen if q <= self.last_gradient]
        lost = not keep_work and (unseen or self.push_log.unsent.steps)
        if self.push_log.has_split_unit(roll_back.voided) or self.push_log.has_fragments or late or lost:
            return RejoinRun("a fault has undone its newest work")
        returned, dropped = self.push_log.roll_back(made.version, roll_back.voided, keep_work, roll_back.committed_seq)
        self.roll_back = None
        return self._load(made, LoadVersion(keep_work, returned, dropped, rolled_back=True))

    def _load(self, made: VersionMade, action: LoadVersion) -> LoadVersion:
        self.push_log.base, self.lineage = made.version, made.version.lineage
        self.ends, self.push_log.seen = made.ends, made.steps
        self.holds_final = False
        self.created = ""
        return action

    def _unstash(self) -> Stashed:
        stashed, self.stashed = self.stashed, []
        return stashed

    def _merged_seq(self, made: VersionMade) -> int:
        """Return the number of this learner's newest push that the version contains; 0 if it contains none."""
        generation, seq = made.merged.get(self.push_log.name, (0, 0))
        return seq if generation == self.push_log.generation else 0

    def _timeline(self, ends: tuple[int, ...]) -> Timeline:
        assert self.spec is not None
        return Timeline(self.spec.schedule, ends)
