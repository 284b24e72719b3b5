"""Collect the history of a run from its events. The summary and the report are made from this history.

The history of a long run stays small: totals are exact, but older parts of lists and curves are thinned.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from plesio.core.failure_detector import process_of
from plesio.training.reports.events import Event, count, unpack
from plesio.training.reports.round_series import Column, Round, RoundSeries, Spread
from plesio.training.reports.units import Push, UnitCount, push_of

FAULTY_ENDS = {
    "killed": "was killed",
    "exited": "exited with an error",
    "silent": "sent no heartbeats",
    "hung": "made no progress",
    "diverged": "diverged",
    "replaced": "was replaced by a new process",
}
SETBACKS = ("MomentumRemoved", "WentBack", "BestChosen")  # the events of a run that gets worse
INCIDENTS = ("PushRejected", "ClaimReduced", "SnapshotLost", "HighMomentum")
MAX_INCIDENTS = 20
MAX_FAULTS = 1000  # faults that a history lists; older ones are only counted
MAX_EVALUATIONS = 1000  # if there are more, half of them are removed


class ObservedFault(msgspec.Struct):
    """The failure of a process. `recovered_s`: how many seconds the run took to recover; None if it has not recovered."""

    unix_s: float
    process: str
    what: str
    learner: str = ""  # the run has recovered when this learner joins again; '': when the next version is merged
    recovered_s: float | None = None
    resumed: bool = False  # whether `plesio resume` came before a recovery; the fault then has no recovery time


class HeldOutLoss(msgspec.Struct, frozen=True):
    """The held-out loss of a version that was not rolled back. `tokens`: how many tokens the version was trained on."""

    unix_s: float
    number: int
    tokens: int
    loss: float


class RunHistory(msgspec.Struct, forbid_unknown_fields=True):
    """What happened in a run so far. Only `fold` changes this record. A thinned events.jsonl contains a copy of it."""

    spec: dict[str, Any] = {}
    dataset: dict[str, Any] = {}
    parameters: int = 0
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    open_rounds: list[Round] = []  # rounds that take no more pushes, but whose version is not committed yet
    committed_rounds: RoundSeries = msgspec.field(default_factory=RoundSeries)
    rolled_back: int = 0  # number of rounds that were rolled back
    open_pushes: dict[Push, Event] = {}  # accepted pushes that no committed version contains yet
    staleness: Spread = msgspec.field(default_factory=Spread)  # how many versions each merged push was behind
    tokens: dict[str, int] = {}  # learner -> tokens of its committed pushes
    steps: dict[str, int] = {}  # learner -> steps of its committed pushes
    joins: dict[str, int] = {}  # learner -> how often it joined
    newest_process: dict[str, tuple[int, str]] = {}  # learner -> (first generation, id) of its newest process
    first_generation: dict[tuple[str, int], int] = {}  # (learner, generation) -> first generation of the same process
    evaluations: list[HeldOutLoss] = []
    nan_learners: set[str] = set()  # the learners whose newest training loss is NaN or infinite
    nan_held_out: bool = False  # whether the newest held-out loss is NaN or infinite; `evaluations` has only finite ones
    faults: list[ObservedFault] = []
    fault_count: int = 0
    coordinator_starts: int = 0
    committed_version: list[int] | None = None
    finished: str | None = None  # why the run has finished; None if it has not
    identical: list[str] = []  # learners that compute identical updates, because they train on the same data
    other_samples: list[str] = []  # learners whose data set differs from that of the first learner
    first_died: bool = False  # whether the learner that saves for the run has ever died
    setbacks: list[Event] = []
    incidents: list[Event] = []  # the newest incidents
    jumped_s: float = 0.0  # by how many seconds the machine's clock was changed during the run
    paused_s: float = 0.0  # the time from each stop to the next `plesio resume`; negative if that machine's clock is behind
    live: set[str] = set()  # the learners that have joined, and have not ended
    resuming: bool = False  # whether the run was stopped in order and resumed, and its synchronizer is not back yet
    units: UnitCount = msgspec.field(default_factory=UnitCount)
    left_out: int = 0  # how many lines thinning has removed from events.jsonl
    skip: int = 0  # how many of the next events to skip, because this history already contains them

    @property
    def wall_s(self) -> float:
        """Seconds from the first event to the run's end, or to its newest event. The time before a resume does not count."""
        return max(0.0, self.ended_unix_s - self.started_unix_s - self.jumped_s - self.paused_s)

    @property
    def merged_tokens(self) -> int:
        """The number of tokens in all rounds that were not rolled back."""
        return self.committed_rounds.tokens + sum(r.tokens for r in self.open_rounds)

    @property
    def columns(self) -> list[Column]:
        """The columns of charts: all rounds that were not rolled back. In a long run, a column stands for several rounds."""
        out, tokens = list(self.committed_rounds.columns), self.committed_rounds.tokens
        for closed in self.open_rounds:
            out.append(Column.of(closed, tokens))
            tokens += closed.tokens
        return out

    def training_losses(self, learner: str | None = None, by_time: bool = False) -> list[tuple[float, float]]:
        """Return the training loss as points (tokens or seconds of the run, mean loss): of one learner, or of all."""
        out = []
        for column in self.columns:
            known = [losses for name, losses in column.losses.items() if learner in (None, name)]
            if known:
                x = column.unix_s - self.started_unix_s if by_time else float(column.tokens)
                out.append((x, sum(total for total, _ in known) / sum(n for _, n in known)))
        return [(x, loss) for x, loss in out if math.isfinite(loss)]


def fold(events: Iterable[Event], history: RunHistory | None = None) -> RunHistory:
    """Add events to a history (default: a new one) and return it. The events must be in the journal's order."""
    history = history or RunHistory()
    for event in events:
        if history.skip:
            history.skip -= 1
            continue
        unix_s = event["unix_s"]
        history.started_unix_s = history.started_unix_s or unix_s
        if history.finished is None:
            if event.get("by_user") and history.spec:
                history.paused_s, history.ended_unix_s = history.paused_s + unix_s - history.ended_unix_s, unix_s
            history.ended_unix_s = max(history.ended_unix_s, unix_s)
        handler = _HANDLERS.get(event["type"])
        if handler is not None:
            handler(history, event)
    return history


def _thinned(history: RunHistory, event: Event) -> None:
    """Replace the history by the copy in a Thinned line. Skip the next `event["lines"]` events: the copy has them."""
    copy = unpack(event["story"], RunHistory)
    for name in RunHistory.__struct_fields__:
        setattr(history, name, getattr(copy, name))
    history.left_out, history.skip = event["left_out"], event["lines"]


def _run_started(history: RunHistory, event: Event) -> None:
    history.spec = event["spec"]


def _coordinator_started(history: RunHistory, event: Event) -> None:
    history.coordinator_starts += 1
    for fault in history.faults if event.get("by_user") else ():
        fault.resumed = fault.recovered_s is None
    history.resuming = history.coordinator_starts > 1 and event.get("by_user", False) and not history.live
    if history.coordinator_starts > 1 and not history.resuming:
        _add_fault(history, ObservedFault(event["unix_s"], "coordinator", "was started again"))


def _model_declared(history: RunHistory, event: Event) -> None:
    history.parameters = event["parameters"]


def _dataset_declared(history: RunHistory, event: Event) -> None:
    history.dataset = event["dataset"]
    history.units.stride = max(1, -(-history.dataset["n_samples"] // history.dataset["unit_size"]))


def _member_joined(history: RunHistory, event: Event) -> None:
    name, generation, process = event["name"], event["generation"], process_of(event["incarnation"])
    history.live.add(name)
    history.joins[name] = history.joins.get(name, 0) + 1
    if name in history.newest_process and history.newest_process[name][1] == process:
        history.first_generation[name, generation] = history.newest_process[name][0]
    else:
        history.newest_process[name] = (generation, process)
    _recover(history, name, event["unix_s"])


def _member_ended(history: RunHistory, event: Event) -> None:
    history.units.end_member(event)
    history.live.discard(event["name"])
    if history.finished is None and event["reason"] in FAULTY_ENDS:
        name = event["name"]
        _add_fault(history, ObservedFault(event["unix_s"], name, FAULTY_ENDS[event["reason"]], learner=name))
        history.first_died |= bool(event.get("was_first")) and event["reason"] not in ("hung", "diverged")


def _contribution_accepted(history: RunHistory, event: Event) -> None:
    push = event["contribution"]
    history.open_pushes[push_of(push)] = push
    history.units.accept(push)
    if push.get("loss_not_finite"):
        history.nan_learners.add(push["contributor"])
    elif push.get("loss") is not None:
        history.nan_learners.discard(push["contributor"])


def _round_closed(history: RunHistory, event: Event) -> None:
    lineage, number = event["version"]
    keys: list[Push] = [(name, generation, seq) for name, generation, seq in event["pushes"]]
    known = [history.open_pushes[key] for key in keys if key in history.open_pushes]
    staleness = [(push["contributor"], number - 1 - min(map(tuple, push["bases"]))[1]) for push in known]
    for _, behind in staleness:
        history.staleness.add(behind)
    losses = [(push["contributor"], push["loss"]) for push in known if push.get("loss") is not None]
    tokens, effective = event["tokens"], event["contributors"]
    history.open_rounds.append(Round(number, lineage, event["unix_s"], tokens, keys, staleness, effective, losses))


def _version_committed(history: RunHistory, event: Event) -> None:
    history.committed_version = event["version"]
    lineage, number = event["version"]
    rounds, history.open_rounds = history.open_rounds, []
    for closed in rounds:
        if closed.number > number or closed.lineage > lineage:
            history.open_rounds.append(closed)
            continue
        history.committed_rounds.add(closed)
        for key in closed.pushes:
            push = history.open_pushes.pop(key, None)
            if push is not None:
                name = push["contributor"]
                history.units.commit(push)
                history.tokens[name] = history.tokens.get(name, 0) + push["tokens"]
                history.steps[name] = history.steps.get(name, 0) + push["steps"]
    history.units.close_partial(history.open_pushes)


def _rolled_back(history: RunHistory, event: Event) -> None:
    _, number = event["to"]
    history.units.roll_back(event)
    before = len(history.open_rounds)
    history.open_rounds = [r for r in history.open_rounds if r.number <= number]
    rounds = before - len(history.open_rounds)
    history.rolled_back += rounds
    history.open_pushes = {}
    history.evaluations = [e for e in history.evaluations if e.number <= number]
    resumed, history.resuming = history.resuming and not rounds, False
    if event.get("planned") or resumed:
        return
    undone = f"; rounds rolled back: {rounds}, units returned: {count(event['returned'])}"
    if not event.get("with_learners"):
        _add_fault(history, ObservedFault(event["unix_s"], "synchronizer", f"was lost{undone}"))
    elif history.faults and history.faults[-1].learner and history.faults[-1].recovered_s is None:
        history.faults[-1].what += undone


def _evaluated(history: RunHistory, event: Event) -> None:
    lineage, number = event["version"]
    tokens = _tokens_of(history, lineage, number)
    if tokens is None:
        return
    history.nan_held_out = event["loss"] is None
    if history.nan_held_out:
        return
    history.evaluations.append(HeldOutLoss(event["unix_s"], number, tokens, event["loss"]))
    if len(history.evaluations) > MAX_EVALUATIONS:
        del history.evaluations[1:-1:2]  # remove one of every two, but never the first or the newest


def _setback(history: RunHistory, event: Event) -> None:
    history.setbacks.append(event)
    if event["type"] == "WentBack":  # the newest version is now the model of the best one
        _evaluated(history, {**event, "loss": event["best_loss"]})


def _incident(history: RunHistory, event: Event) -> None:
    history.incidents = [*history.incidents, event][-MAX_INCIDENTS:]
    history.units.damaged += event.get("units", 0)


def _clock_jumped(history: RunHistory, event: Event) -> None:
    if history.finished is None:
        history.jumped_s, history.ended_unix_s = history.jumped_s + event["by_s"], event["unix_s"]


def _tokens_of(history: RunHistory, lineage: int, number: int) -> int | None:
    """Return how many tokens a version was trained on; None if the version was rolled back.

    After a roll-back, the committed version gets a new lineage, but its round keeps the old one. So `lineage` can be
    newer than the lineage of the round.
    """
    if number == 0:
        return 0
    tokens = history.committed_rounds.tokens
    for closed in history.open_rounds:
        tokens += closed.tokens
        if closed.number == number and closed.lineage <= lineage:
            return tokens
    recent = reversed(history.committed_rounds.recent)
    return next((total for at, made_in, total in recent if at == number and made_in <= lineage), None)


def _run_finished(history: RunHistory, event: Event) -> None:
    history.finished, history.committed_version = event["reason"], event["version"]


def _add_fault(history: RunHistory, fault: ObservedFault) -> None:
    history.fault_count += 1
    history.faults.append(fault)
    if len(history.faults) > MAX_FAULTS:
        del history.faults[0]


def _recover(history: RunHistory, learner: str, unix_s: float) -> None:
    for fault in history.faults:
        if fault.recovered_s is None and not fault.resumed and fault.learner == learner:
            fault.recovered_s = unix_s - fault.unix_s


_HANDLERS: dict[str, Callable[[RunHistory, Event], None]] = {
    "Thinned": _thinned,
    "RunStarted": _run_started,
    "CoordinatorStarted": _coordinator_started,
    "ModelDeclared": _model_declared,
    "DatasetDeclared": _dataset_declared,
    "MemberJoined": _member_joined,
    "MemberEnded": _member_ended,
    "UnitsLeased": lambda history, event: history.units.lease(event),
    "ContributionAccepted": _contribution_accepted,
    "ContributionVoided": lambda history, event: history.units.void(event),
    "RoundClosed": _round_closed,
    "VersionMerged": lambda history, event: _recover(history, "", event["unix_s"]),
    "VersionCommitted": _version_committed,
    "RolledBack": _rolled_back,
    "Evaluated": _evaluated,
    "IdenticalUpdates": lambda history, event: setattr(history, "identical", event["learners"]),
    "OtherSamples": lambda history, event: setattr(history, "other_samples", event["learners"]),
    **dict.fromkeys(SETBACKS, _setback),
    **dict.fromkeys(INCIDENTS, _incident),
    "ClockJumped": _clock_jumped,
    "RunFinished": _run_finished,
}
