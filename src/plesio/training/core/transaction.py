"""The coordinator's state of a training run, and the transaction in which it handles one message or event. Pure."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from plesio.core.failure_detector import Heartbeats
from plesio.core.refusals import Refusals, Repeats
from plesio.core.shared_facts import Fact
from plesio.records import SharedEntry, Version
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.evaluations import Evaluation
from plesio.training.core.same_data import FirstPushes
from plesio.training.core.state import DurableRun, Member, apply
from plesio.training.strategies.base import Strategy


class VolatileRun(msgspec.Struct):
    """The part of a run's state that is never journaled: estimates, and what the coordinator is waiting for."""

    heartbeats: dict[str, Heartbeats] = {}
    unit_requests: dict[str, s.AskUnits] = {}  # by learner: its request for units, while it waits for them
    early_requests: dict[str, s.AskUnits] = {}  # by learner: its request, until the run's own learners declare the data set
    denied_requests: dict[str, tuple[int, int]] = {}  # by learner: (generation, number) of a request that got no units
    capped: bool = False  # see GrantUnits
    admitting: set[str] = set()  # new learners that the next synchronous round waits for
    leaving: dict[str, int] = {}  # learners that asked to leave, each with its generation
    leaves: dict[str, s.Leave] = {}  # the request of each learner in `leaving`
    longest: float = 0.0  # see `start.chance_cosine`
    final_steps: dict[int, int] = {}  # for each part of a stream: the position at which its script has ended
    merged_in: dict[str, Version] = {}  # learner -> the newest version with one of its pushes
    first: str = ""  # the learner that was last told that it is the first one
    draining: bool = False  # whether the coordinator's command is ending, and so stops its learners
    script_epochs: int = 0  # see SetFirst.epochs
    all_ended: bool = False  # whether every learner's script has ended by itself
    donor: str = ""  # the learner that was asked to upload a state file
    opened_s: float | None = None  # since when the round under way has had a push and could have closed
    quorum_s: float | None = None  # when the round under way reached its quorum; None: not yet
    merge_s: float = 0.0  # average seconds from the closing of a round until its version is merged
    closed_s: float = 0.0  # when the last round was closed
    start_wait_s: float = 0.0  # how long network transfers delayed the first rounds; see core/start.py
    snapshot_s: float = 0.0  # when the last snapshot or upload of a state file was ordered
    snapshot_cost_s: float = 0.1  # average seconds that the synchronizer needs to write a snapshot
    evaluated_s: float = float("-inf")  # when a measurement of the held-out loss was last ordered or finished
    # When a measurement was last ordered for a version with which the run may end.
    end_evaluated_s: float = float("-inf")
    evaluation_cost_s: float = 0.5  # how many seconds the last measurement of the held-out loss took
    started_s: float | None = None  # when the first learner joined
    gathering: bool = False  # whether the run was resumed and still waits for its learners
    left_early: set[str] = set()  # the learners that have left during that wait, because their part was finished
    standbys: bool = False  # see AllowStandbys
    recheck_s: float | None = None  # when to check the round and the snapshots again, even if no message arrives
    evaluations: dict[str, Evaluation] = {}  # name of a call of `Run.evaluate_on` -> its parts and results
    eventual: dict[str, dict[str, SharedEntry]] = {}  # name of a shared tensor -> its entries; see core/shared.py
    first_pushes: dict[str, FirstPushes] = {}  # learner -> its first pushes, for `same_data.find`
    pauses: dict[str, s.Beat] = {}  # live learner -> its newest heartbeat, which describes the pauses of its script
    hung: dict[str, str] = {}  # learner -> its state, if the run does not wait for it; see core/hangs.py
    largest_pushes: dict[str, tuple[int, int]] = {}  # live learner -> (most tokens in a step, most steps in a push)
    # By learner: since when its pushes wait until their tokens can be compared, and these pushes; see core/plausibility.py.
    postponed: dict[str, tuple[float, list[s.PushArrived]]] = {}
    has_postponed: bool = False  # whether such a wait has ended; the run waits only once
    rejections: dict[str, list[int]] = {}  # learner -> the committed version's number at each recent PushRejected
    ordered_model: e.WriteModel | None = None  # the newest order to write the run's result
    model_written: bool = False  # whether the synchronizer has carried out `ordered_model`
    refusals: Refusals = msgspec.field(default_factory=Refusals)
    repeats: Repeats = msgspec.field(default_factory=Repeats)  # see core/repeats.py


class RunState(msgspec.Struct):
    """The coordinator's whole state of a run: the journaled part, and the part that a restart loses."""

    durable: DurableRun = msgspec.field(default_factory=DurableRun)
    volatile: VolatileRun = msgspec.field(default_factory=VolatileRun)

    def heartbeats(self) -> Iterable[Heartbeats]:
        return self.volatile.heartbeats.values()


class RunTransaction:
    """Handles one message or event. Applies each new fact to the state at once, and collects facts and effects."""

    def __init__(self, state: RunState, now_s: float) -> None:
        self.durable = state.durable
        self.volatile = state.volatile
        self.now_s = now_s
        self.facts: list[Fact] = []
        self.effects: list[e.Effect] = []

    def emit(self, fact: Fact) -> None:
        """Apply a fact to the state, and collect it for the journal."""
        apply(self.durable, fact)
        self.facts.append(fact)

    def order(self, effect: e.Effect) -> None:
        """Collect an effect, which the driver carries out after it has journaled the facts."""
        self.effects.append(effect)

    def refuse(self, who: str, reason: str) -> None:
        """Journal that a message of process `who` was refused. Repetitions are counted, and journaled later."""
        fact = self.volatile.refusals.add(self.now_s, who, reason)
        if fact is not None:
            self.emit(fact)

    def record_repeated_refusals(self, at_once: bool = False) -> None:
        """Journal once a minute how often refusals were repeated. `at_once`: do it now, without waiting."""
        for fact in self.volatile.refusals.take_due(self.now_s, at_once):
            self.emit(fact)

    def refuse_join(self, name: str, incarnation: str, reason: str) -> None:
        """Refuse to let a learner take part, and tell it the reason."""
        self.refuse(name, reason)
        self.order(e.RefuseJoin(name, incarnation, reason))

    def live_member(self, name: str, generation: int) -> Member | None:
        """Return a learner's record if this generation is live, and count the learner's message as a heartbeat.

        Otherwise return None and tell the learner to join again.
        """
        member = self.durable.members.get(name)
        if member is not None and member.live and member.generation == generation:
            self.heartbeats(name).beat(self.now_s)
            return member
        if not self.durable.finished:
            self.order(e.Rejoin(name, generation))
        return None

    def heartbeats(self, name: str) -> Heartbeats:
        """Return the record of a learner's heartbeats. Creates it if there is none."""
        known = self.volatile.heartbeats
        return known[name] if name in known else known.setdefault(name, Heartbeats(self.now_s))

    def is_ready(self, name: str) -> bool:
        """Return whether a learner can contribute: it has joined, its heartbeats are on time, and it has a version."""
        member = self.durable.members.get(name)
        beats = self.volatile.heartbeats.get(name)
        if member is None or not member.live or beats is None:
            return False
        return beats.base is not None and not beats.suspected(self.now_s)

    def ready_learners(self) -> list[str]:
        """Return the names of all learners that can contribute."""
        return [name for name in self.durable.members if self.is_ready(name)]

    def learners_without_state(self) -> set[str]:
        """Return the learners that are alive but have not loaded a version yet."""
        beats = {member.name: self.heartbeats(member.name) for member in self.durable.live_members}
        return {name for name, b in beats.items() if b.base is None and not b.suspected(self.now_s)}

    def strategy(self) -> Strategy:
        """Return the strategy of the round under way."""
        assert self.durable.merged is not None
        return self.durable.timeline.at(self.durable.merged.number + 1)
