"""Compute the figures for the live table and for metrics.jsonl. The coordinator bases no decision on them."""

from __future__ import annotations

import json
import math
import re
import time
from collections import deque

from msgspec.structs import replace

from plesio.core.failure_detector import SUSPICION_FLOOR_S
from plesio.core.refusals import printable_lines
from plesio.core.shared_facts import Fact, LeaderElected
from plesio.training import protocol as m
from plesio.training.core import facts as f
from plesio.training.core import stream_parts
from plesio.training.core.commits import why_over
from plesio.training.core.transaction import RunState, RunTransaction
from plesio.training.reports.events import event_of
from plesio.training.reports.history import FAULTY_ENDS, RunHistory
from plesio.training.reports.log import data_warnings, incident, setback


class StatusBoard:
    """The newest figures of each process, and the totals of the run."""

    def __init__(self) -> None:
        self.latest: dict[str, m.Metrics] = {}
        self.pushed_unix_s: dict[str, float] = {}
        self.removed: dict[str, int] = {}  # learner -> its newest generation that a fault has ended
        self.effective = 0
        self.losses: deque[tuple[int, float]] = deque(maxlen=500)
        self.faults = 0
        self.elections = 0
        self._left = False  # whether a learner has left in order, and none has joined or pushed since
        self._resuming = False  # whether the run was resumed after such a stop, and its synchronizer is not back yet
        self.closed_control_bytes = 0
        self.stopping = False  # whether the user is stopping the run
        self.failed = False  # whether an error is the reason for `stopping`
        self.trouble = ""  # why files in the run's folder are incomplete; '' if they are complete
        self._synchronizer_s = 0.0  # when the synchronizer's newest counters arrived

    def add_metrics(self, metrics: m.Metrics, now_s: float = 0.0) -> None:
        """Keep the newest counters of a process."""
        if metrics.stack:  # indented, so that no line of it looks like a message of plesio
            metrics = replace(metrics, stack=re.sub(r"\n(?!  )", "\n  ", printable_lines(metrics.stack))[: m.STACK_LENGTH])
        self.latest[metrics.name] = metrics
        if metrics.name == "synchronizer":
            self._synchronizer_s = now_s

    def synchronizer(self, now_s: float, connected: bool) -> m.SynchronizerStatus:
        """Return what the synchronizer does. Its event loop sends counters once a second, unless that loop hangs."""
        if (shown := self.latest.get("synchronizer")) is None or not connected:
            return m.SynchronizerStatus("starting")
        if now_s - self._synchronizer_s > SUSPICION_FLOOR_S:
            return m.SynchronizerStatus("silent", 0, shown.pid)
        return m.SynchronizerStatus(shown.phase, shown.steps, shown.pid)

    def add_facts(self, facts: list[Fact], unix_s: float) -> None:
        """Update the held-out losses, the number of faults, the last round's size, and each learner's last push."""
        for fact in facts:
            if isinstance(fact, f.RoundClosed):
                self.effective = fact.contributors
            elif isinstance(fact, f.ContributionAccepted):
                self.pushed_unix_s[fact.contribution.contributor] = unix_s
                self._left = False
            elif isinstance(fact, f.MemberJoined):
                self._left = False
            elif isinstance(fact, f.Evaluated):
                self.losses.append((fact.version.number, fact.loss))
            elif isinstance(fact, f.RolledBack):
                self.faults += not (fact.planned or fact.with_learners or self._resuming)
                self._resuming = False
            elif isinstance(fact, f.MemberEnded):
                if fact.reason in FAULTY_ENDS:
                    self.faults += 1
                    self.removed[fact.name] = fact.generation
                self._left = fact.reason == "left"
            elif isinstance(fact, LeaderElected):
                self.elections += 1
                self._resuming = self._left
                self.faults += self.elections > 1 and not self._resuming

    def restore(self, history: RunHistory) -> None:
        """Take the number of faults and the held-out losses from the run's history."""
        self.faults, self.elections, self._resuming = history.fault_count, history.coordinator_starts, history.resuming
        self.losses.clear()
        self.losses.extend((x.number, x.loss) for x in history.evaluations)

    def begin(self, history: RunHistory | None) -> None:
        """Restore the totals in a new coordinator, whose journal lacks old facts. `history` already contains this start."""
        if history is not None:
            self.restore(history)
            self.elections, self._left = 0, history.resuming  # so the coming election does not count again

    @property
    def step_s(self) -> float:
        """How long a step of the fastest learner takes, in seconds; 0 while it is unknown."""
        return min((x.step_s for x in self.latest.values() if x.step_s), default=0.0)

    def status(self, state: RunState, now_s: float) -> m.Status:
        """Return the status of the run, for the live table."""
        durable = state.durable
        assert durable.spec is not None
        newest = durable.merged
        chosen = durable.timeline.at((newest.number if newest else 0) + 1)
        total = durable.dataset.units * durable.dataset.epochs if durable.dataset else 0
        setbacks = [setback(event_of(fact)) for fact in durable.setbacks]
        setbacks += [incident(event_of(fact)) for fact in durable.incidents]
        return m.Status(
            version=newest,
            committed=durable.committed,
            strategy=chosen.name,
            tokens=durable.tokens,
            merged_tokens=durable.tokens_merged,
            target=durable.spec.until_tokens,
            units=(durable.unit_table.done, total),
            effective=self.effective,
            live=sum(x.live for x in durable.members.values()),
            losses=tuple(self.losses)[-60:],
            learners=tuple(self._learner(state, name, now_s) for name in sorted(durable.members)),
            finished=durable.finished,
            faults=self.faults,
            started_unix_s=durable.spec.started_unix_s,
            warnings=(*data_warnings(durable.identical, durable.other_samples), *setbacks),
            stopping=self.stopping,
            failed=self.failed,
            first=durable.first,
            trouble=self.trouble,
            saving=not durable.finished and bool(why_over(RunTransaction(state, now_s))),
            undone=durable.undone,
            parts=stream_parts.unfinished(durable),
            lost_steps=stream_parts.lost_steps(state),
            part_steps={number: part.steps for number, part in durable.parts.items() if part.steps},
            unequal_steps=stream_parts.unequal_steps(state),
            regions=durable.regions.regions,
        )

    def _learner(self, state: RunState, name: str, now_s: float) -> m.LearnerStatus:
        member = state.durable.members[name]
        heartbeats = state.volatile.heartbeats.get(name)
        shown = self.latest.get(name, m.Metrics(name, 0))
        if name in state.volatile.hung:
            status = state.volatile.hung[name]
        elif not member.live:
            status = "gone"
        elif heartbeats is None or heartbeats.suspected(now_s):
            status = "silent"
        elif heartbeats.base is None and shown.base is None:
            status = "joining"
        else:
            status = shown.phase or "training"
        newest = state.durable.merged
        behind = newest.number - shown.base.number if newest and shown.base else 0
        unix_s = time.time()
        last_push_s = max(0.0, unix_s - self.pushed_unix_s.get(name, unix_s))  # an earlier host's clock may be ahead
        tokens_per_s = shown.tokens_per_s if status != "gone" else 0.0
        return m.LearnerStatus(
            name, status, member.generation, tokens_per_s, shown.tokens, shown.loss, max(0, behind), last_push_s,
            shown.up_bytes, shown.down_bytes, shown.steps, shown.step_s, shown.backwards, shown.epoch,
            shown.values, shown.pause_s, "" if status == "gone" or shown.generation < member.generation else shown.stack,
            self.removed.get(name) == member.generation,
            status == "idle" and bool(state.durable.unit_table.leased_to(name, member.generation)),
        )  # fmt: skip

    def metrics_line(self, state: RunState, control_bytes: int) -> str:
        """Return a line for metrics.jsonl; '' if no process has reported yet."""
        known = {"synchronizer", *state.durable.members}
        self.latest = {name: x for name, x in self.latest.items() if name in known}
        self.pushed_unix_s = {name: at for name, at in self.pushed_unix_s.items() if name in known}
        self.removed = {name: generation for name, generation in self.removed.items() if name in known}
        if not self.latest:
            return ""
        server = self.latest.get("synchronizer", m.Metrics("synchronizer", 0))
        learners = {
            name: {
                "tokens": x.tokens,
                "steps": x.steps,
                "busy_s": _rounded(x.busy_s, 3) or 0.0,
                "wait_s": _rounded(x.wait_s, 3) or 0.0,
                "tokens_per_s": _rounded(x.tokens_per_s, 1) or 0.0,
                "loss": _rounded(x.loss, 5),
                "state": x.phase,
                "generation": x.generation,
                "base": [x.base.lineage, x.base.number] if x.base else None,
                "up_bytes": x.up_bytes,
                "down_bytes": x.down_bytes,
                "link_bytes_per_s": _rounded(x.link_bytes_per_s, 0) or 0.0,
                **({"values": {key: _rounded(v, 5) for key, v in x.values.items()}} if x.values else {}),
                **_silence(state, name),
            }
            for name, x in self.latest.items()
            if name != "synchronizer"
        }
        wire = {"up": server.down_bytes, "down": server.up_bytes, "control": control_bytes}
        line = {
            "unix_s": time.time(),
            "learners": learners,
            "wire_bytes": wire,
            "committed_tokens": state.durable.tokens,
        }
        return json.dumps(line, allow_nan=False)


def _silence(state: RunState, name: str) -> dict[str, float]:
    """Return a learner's longest silence, the silence that counts as a failure, and how many heartbeats came too late."""
    heartbeats = state.volatile.heartbeats.get(name)
    if heartbeats is None:
        return {}
    return {
        "longest_silence_s": round(heartbeats.longest_s, 3),
        "deadline_s": round(heartbeats.deadline_s(), 3),
        "missed_deadlines": heartbeats.missed,
    }


def _rounded(value: float, digits: int) -> float | None:
    """Round a number. Return None for NaN and infinity, e.g. for a diverged loss, because JSON cannot express them."""
    return round(value, digits) if math.isfinite(value) else None
