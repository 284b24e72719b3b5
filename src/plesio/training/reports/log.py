"""The log of a run (`plesio log`): one line of text for each event."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from plesio.training.reports.events import Event, count, read_events
from plesio.training.reports.history import FAULTY_ENDS, INCIDENTS, SETBACKS

UNSAVED = (
    "the first learner (`run.first`) or its successor died during the run; if it was saving a file, this file can be "
    "missing or incomplete, so check the script's files"
)


def lines(run_dir: Path) -> Iterator[str]:
    """Yield a line for each event: local time, seconds since the first event, and what happened."""
    start_s: float | None = None
    for event in read_events(run_dir):
        start_s = event["unix_s"] if start_s is None else start_s
        local = time.strftime("%H:%M:%S", time.localtime(event["unix_s"]))
        yield f"{local} {event['unix_s'] - start_s:9.1f} s  {' '.join(describe(event).splitlines())}"


def describe(event: Event) -> str:
    """Describe an event in plain words."""
    words = _DESCRIPTIONS.get(event["type"])
    return words(event) if words is not None else event["type"]


def plural(number: int, noun: str) -> str:
    """Return e.g. '1 unit' or '2 units'."""
    return f"{number} {noun}{'s' * (number != 1)}"


def identical_updates(learners: Sequence[str]) -> str:
    """Return the warning about learners that train on the same data."""
    names = f"{', '.join(learners[:-1])} and {learners[-1]}"
    return (
        f"{names} compute identical updates: they train on the same data, so they are no faster than one of them; "
        "give your DataLoader to `run.prepare`, or "
        "seed your own generator after that call, as in `torch.Generator().manual_seed(torch.initial_seed())`"
    )


def other_samples(learners: Sequence[str]) -> str:
    """Return the warning about learners whose data set differs from that of the first learner."""
    return (
        f"{', '.join(learners)} and the process that began the run have different samples under the same numbers, so some "
        "data may be trained twice, and some not at all. Held-out data may be trained, too. "
        "Split and shuffle the data with a fixed seed, as in `random_split(data, sizes, torch.Generator().manual_seed(0))`. "
        "Ignore this warning if only random parts of the samples differ, such as negative examples"
    )


def data_warnings(identical: Sequence[str], others: Sequence[str]) -> tuple[str, ...]:
    """Return up to two warnings: about learners with identical updates, and about learners with other samples."""
    return (*([identical_updates(identical)] if identical else []), *([other_samples(others)] if others else []))


def setback(event: Event) -> str:
    """Describe what a run did because it got worse. `event`: MomentumRemoved, WentBack or BestChosen."""
    loss = "NaN or Inf" if event["loss"] in (None, math.inf) else f"{event['loss']:.5g}"
    if event["type"] == "MomentumRemoved":
        return (
            f"the {event['which']} loss has risen from {event['lowest']:.5g} to {loss}, so after version "
            f"{event['version'][1]} the run averages the learners' models without outer momentum; if the loss keeps rising, "
            "lower the learning rate"
        )
    best = f"version {event['best']}" + ("" if event["best"] else " (the model before the training)")
    rise = f"the held-out loss has risen from {event['best_loss']:.5g} at {best} to {loss}"
    check = "" if event["best"] else "; check that `evaluate` returns a loss, for which lower is better"
    if event["type"] == "WentBack":
        return (
            f"{rise} at version {event['version'][1]}, so the run goes back to the better model; it does not repeat the "
            f"data in between; it goes back at most twice, so lower the learning rate if this happens again{check}"
        )
    return f"model.safetensors is the best version, and last-model.safetensors is the last one: {rise}{check}"


def incident(event: Event) -> str:
    """Describe a damage that the run has prevented or repaired, or a risk of one. `event`: one of INCIDENTS."""
    if event["type"] == "HighMomentum":
        cause = f"an optimizer of {event['name']} has a momentum of {event['momentum']:.4g}"
        if event["averaging"]:
            return (
                f"{cause}, so the run averages the learners' models without outer momentum; the two momentums together "
                "could make the training unstable; you need not change anything"
            )
        return (
            f"{cause}; together with this strategy's fixed outer momentum, it can make the training unstable; compare "
            "the result with that of `--strategy 'decoupled(lr=1, momentum=0)'`"
        )
    if event["type"] == "PushRejected":
        return (
            f"a push of {event['name']} was refused: {event['reason']}; if this happens again, lower the learning rate"
        )
    if event["type"] == "ClaimReduced":
        return (
            f"{event['name']} reports {event['tokens']} tokens in {plural(event['steps'], 'step')}, which is too many for "
            f"this run; each such step counts as {plural(event['counted'], 'token')}; give all learners similar batches"
        )
    lost = f"{event['snapshot']} is damaged or missing"
    if not event["used"]:
        return f"{lost}; it was the best version, so the run saves its last version instead"
    units = f" ({plural(event['units'], 'unit')})" if event.get("units") else ""
    return f"{lost}, so the run continues with the model of {event['used']}; it does not repeat the data in between{units}"


def _units(spans: Any) -> str:
    return plural(count(spans), "unit")


def _version(version: list[int]) -> str:
    lineage, number = version
    return f"version {number}" if lineage == 1 else f"version {number} (lineage {lineage})"


def _ended(event: Event) -> str:
    what = FAULTY_ENDS.get(event["reason"], event["reason"])
    partial = f", {_units(event['partial'])} partly merged" if event["partial"] else ""
    return f"{event['name']} {what} (generation {event['generation']}): {_units(event['returned'])} returned{partial}"


def _accepted(event: Event) -> str:
    push = event["contribution"]
    work = f"{plural(push['steps'], 'step')}, {plural(push['tokens'], 'token')}, {_units(push['ended'])}"
    return f"{push['contributor']} sent push {push['seq']}: {work}, {push['size_bytes']} bytes"


def _closed(event: Event) -> str:
    names = ", ".join(dict.fromkeys(push[0] for push in event["pushes"]))
    share = f"{event['contributors']} of {plural(event['live'], 'learner')} took part: {names}"
    tokens = plural(event["tokens"], "token")
    return f"round for {_version(event['version'])} closed ({event['strategy']}), {tokens}; {share}"


def _rolled_back(event: Event) -> str:
    units = f"{_units(event['returned'])} returned, {_units(event['reheld'])} still with their learners"
    if event.get("planned"):
        return f"the run continues in lineage {event['lineage']}; {_units(event['returned'])} returned"
    what = "the newest versions were lost: rolled back to" if event["voided"] else "no merged work was lost: continuing from"
    return f"{what} {_version(event['to'])}, new lineage {event['lineage']}; {units}"


def _evaluated(event: Event) -> str:
    loss = "not a number" if event["loss"] is None else f"{event['loss']:.4f}"
    return f"held-out loss of {_version(event['version'])}: {loss}"


_DESCRIPTIONS: dict[str, Callable[[Event], str]] = {
    "Thinned": lambda e: f"{e['left_out']} older lines were removed to keep this log small; all totals include them",
    "CoordinatorStarted": lambda e: f"the coordinator started (process {e['pid']})",
    "RunStarted": lambda e: f"run {e['spec']['run']} started, for {plural(e['spec']['learners'], 'learner')}",
    "LeaderElected": lambda e: f"the coordinator became the leader (election {e['epoch']})",
    "MemberJoined": lambda e: f"{e['name']} joined (generation {e['generation']})",
    "MemberEnded": _ended,
    "ModelDeclared": lambda e: f"the model has {e['parameters']} parameters (signature {e['signature'][:12]})",
    "DatasetDeclared": lambda e: (
        f"the data has {e['dataset']['n_samples']} samples, {e['dataset']['unit_size']} in a unit"
    ),
    "UnitsLeased": lambda e: f"{e['name']} leased {_units(e['spans'])}",
    "ContributionAccepted": _accepted,
    "ContributionVoided": lambda e: (
        f"push {e['push_seq']} of {e['name']} was refused ({e['reason']}): {_units(e['returned'])} returned"
    ),
    "RoundClosed": _closed,
    "VersionMerged": lambda e: f"{_version(e['version'])} was merged",
    "VersionCommitted": lambda e: f"{_version(e['version'])} was committed ({e['snapshot']})",
    "RolledBack": _rolled_back,
    "SynchronizerSeen": lambda e: f"the synchronizer {'dropped a round' if '+' in e['incarnation'] else 'started'}",
    "RegionsChanged": lambda e: (
        f"the synchronizers of {', '.join(e['regions'])} form a {e['topology']}" if e["regions"] else "no region is left"
    ),
    "SharedWritten": lambda e: f"{e['name']} wrote version {e['version']} of the shared tensor {e['key']!r}",
    "Evaluated": _evaluated,
    "PeerRefused": lambda e: (
        f"{e['who']} was refused: {e['reason']}" + (f" ({e['count']} more times)" if e.get("count", 1) > 1 else "")
    ),
    "IdenticalUpdates": lambda e: f"warning: {identical_updates(e['learners'])}",
    "OtherSamples": lambda e: f"warning: {other_samples(e['learners'])}",
    **dict.fromkeys(SETBACKS, lambda e: f"warning: {setback(e)}"),
    **dict.fromkeys(INCIDENTS, lambda e: f"warning: {incident(e)}"),
    "ClockJumped": lambda e: f"the coordinator's clock has changed by {e['by_s']:+.0f} s",
    "RunFinished": lambda e: f"the run finished at {_version(e['version'])}: {e['reason']}",
}
