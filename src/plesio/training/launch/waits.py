"""Decides what `plesio run` prints about learners that keep the run waiting. Pure; callers pass the time.

It knows which processes have started, and the statuses that the coordinator sends. Learners report their counters from a
thread of their own, so a status is also right while a script is busy.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

import msgspec

from plesio.training import protocol as m
from plesio.training.core import hangs

AGAIN = 4.0  # print a line again when the wait is this many times as long as when it was last printed
FORGET_S = 300.0  # a fault that was last seen this long ago is printed again as early as the first time
FAULTS = ("silent", "coordinator", "journal", "merge", "left out", "removed", "synchronizer")  # prefixes of `Reason.kind`
SLOW = 5.0  # report a step when it takes this many times as long as usual
STALE_S = 2.0  # the coordinator sends two statuses a second, so an older status says nothing about the present
HUNG = (hangs.HANGS, hangs.STALLS, hangs.PAUSES)
STATES = {  # state in which a learner takes no steps -> (what to print, after how many seconds)
    "joining": ("{names} {have} joined, and {are} waiting for the run's model", 5.0),
    "silent": ("nothing was heard from {names} for {for_s:.0f} s", 5.0),
    "evaluating": ("{names} {are} measuring the held-out loss", 10.0),
    "between epochs": ("{names} {have} ended an epoch, and not begun the next one for {for_s:.0f} s", 10.0),
}
LEFT = "{names} {have} left the run; waiting for the end of the script"
REMOVED = "the run has removed {names} after a fault; waiting for the script to join again or to end; if it hangs, kill it"
JOURNAL = "the run's coordinator has been waiting for its journal for over {for_s:.0f} s; check its database or its disk"
COMPILES = "this can take long on a busy machine, or in the first run after an installation, which compiles its codec"
LEFT_OUT = (
    "{names} {have} delivered nothing for over {for_s:.0f} s; "
    "check the link to the synchronizer with `plesio doctor` on the learner's machine"
)
HOLDS_UP = (
    "{names} {have} waited for a version for {for_s:.0f} s, while other learners have no batches left. If that is unusual, "
    "check the link with `plesio doctor` on that machine, or stop the learner, so that the others get its batches"
)
ALL_IDLE = (
    "no learner has had a batch for {for_s:.0f} s, because the run still exchanges the epoch's last updates. If that is "
    "unusual, check each machine's link with `plesio doctor`"
)
STILL_SENDS = (
    "all learners have waited for {for_s:.0f} s for the epoch's last update from {names}. If that is unusual, check the "
    "link with `plesio doctor` on that machine, or stop the learner, so that the others get its batches"
)
IDLE = "left out of the epoch"  # a `Reason.kind`, which is reported only if no other reason has explained the wait
NO_BATCHES = (
    "{names} {have} had no batches for {for_s:.0f} s, because the epoch's last ones are not merged yet. If that is "
    "unusual, check the other learners' links with `plesio doctor`"
)
STORAGE_ADVICE = {  # a restart of the synchronizer would not help
    m.STORAGE_FULL: "; the disk of that folder is full, so free some space there",
    m.STORAGE_FAILS: "; check that its storage works and is mounted",
}


class Reason(msgspec.Struct, frozen=True):
    """Why a learner makes no progress.

    `learner`, `kind`: identify the reason. `progress`: if it changes, the wait begins anew. `text`: is printed when the wait
    has lasted `after_s`, with {names}, {are}, {have} and {for_s} filled in.
    """

    learner: str
    kind: str
    text: str
    after_s: float = 5.0
    progress: int = 0


class WaitReporter:
    """Remembers how long each reason for a delay has lasted, and when it was printed. Owned by the ProcessGroup."""

    def __init__(self, region: str = "") -> None:
        self.region = region  # of this machine's learners
        self._since: dict[tuple[str, str, int], float] = {}  # (learner, kind, progress) -> since when
        self._next_s: dict[tuple[str, str], float] = {}  # (learner, kind) -> print at this many seconds of waiting
        self._seen_s: dict[tuple[str, str], float] = {}  # (learner, kind) -> when this reason last lasted its `after_s`
        self._waits_since: dict[tuple[str, int], int] = {}  # (learner, steps) -> the run's version when its wait began
        self._stuck: dict[str, bool] = {}  # learners whose stack is printed; True: the run goes on without the learner

    def lines(
        self, now_s: float, starting: Collection[str], running: Collection[str], status: m.Status | None,
        prepared: Collection[str] = (), age_s: float = 0.0,
    ) -> list[str]:  # fmt: skip
        """Return the lines to print now.

        `starting`: this machine's learners that have no process. `running`: its learners that have a process.
        `prepared`: its learners whose present process has taken part in the run. `age_s`: the age of the status.
        """
        reasons = [*_find(starting, running, status, prepared), *self._left_out(status)]
        if (running and not starting) if status is None else (not status.finished and age_s > STALE_S):
            reasons = [Reason("", "coordinator", "nothing was heard from the run's coordinator for {for_s:.0f} s", 10.0)]
        elif status is not None and status.journal_wait_s > STALE_S:  # the learners only seem to be silent
            reasons = [Reason("", "journal", JOURNAL)]
        if self.region and status is not None and status.version and self.region not in status.regions:
            known = f"the run has {', '.join(sorted(set(status.regions))) or 'none'}"
            text = f"region {self.region} has no synchronizer ({known}), so its learners send to the run directly"
            reasons += [] if status.finished else [Reason("", "region", text, 15.0)]
        self._since = {key: self._since.get(key, now_s) for key in ((r.learner, r.kind, r.progress) for r in reasons)}
        due: dict[str, list[tuple[str, float]]] = defaultdict(list)
        for reason in reasons:
            key = reason.learner, reason.kind
            if reason.kind.startswith(FAULTS) and now_s - self._seen_s.get(key, now_s) > FORGET_S:
                self._next_s.pop(key, None)
            lasted_s = now_s - self._since[reason.learner, reason.kind, reason.progress]
            if reason.kind == IDLE and any(now_s - s <= lasted_s for (_, kind), s in self._seen_s.items() if kind != IDLE):
                continue
            if lasted_s >= reason.after_s:  # a healthy run has shorter waits all the time
                self._seen_s[key] = now_s
            if lasted_s >= self._next_s.get(key, reason.after_s):
                self._next_s[key] = AGAIN * lasted_s
                due[reason.text].append((reason.learner, lasted_s))
        waits = [_fill(text, [name for name, _ in found], min(s for _, s in found)) for text, found in due.items()]
        return [*waits, *self._hangs(status)]

    def _left_out(self, status: m.Status | None) -> Iterator[Reason]:
        """Yield a reason for each learner that waits in one step while the run merges several versions without it."""
        if status is None or status.version is None or status.finished:
            return
        # A learner that waits for the others' next iteration takes no step either, but it pushes.
        keys = [(x.name, x.steps) for x in status.learners if x.state == "waiting" and not 0 < x.last_push_s < 10]
        self._waits_since = {key: self._waits_since.get(key, status.version.number) for key in keys}
        for (name, steps), number in self._waits_since.items():
            if status.version.number >= number + 2:
                yield Reason(name, "left out", LEFT_OUT, 15.0, steps)

    def _hangs(self, status: m.Status | None) -> Iterator[str]:
        """Yield a text for each learner whose script has begun to hang, or whose state has changed since then."""
        rows = [x for x in status.learners if x.stack and (x.state in HUNG or not status.finished)] if status else []
        for x in rows:
            if self._stuck.get(x.name) != (x.state in HUNG):
                yield describe_hang(x, with_stack=x.name not in self._stuck)
        self._stuck = {x.name: x.state in HUNG for x in rows}


def describe_hang(x: m.LearnerStatus, with_stack: bool = True) -> str:
    """Return the message about a learner whose script has paused for too long."""
    effect = "; the run goes on without it" if x.state in HUNG else ""
    stack = "".join(c if c.isprintable() or c == "\n" else "?" for c in x.stack)
    where = f"; plesio restarts it if you kill it; its {stack}" if with_stack else ""
    return f"{x.name} has taken no step for {x.pause_s:.0f} s{effect}{where}"


def describe_synchronizer(x: m.SynchronizerStatus, for_s: float) -> dict[str, str]:
    """Return {'synchronizer': message} if this work has lasted too long; otherwise {}."""
    reason = _busy_synchronizer(x)
    return {"synchronizer": _fill(reason.text, [""], for_s)} if x.work and for_s >= reason.after_s else {}


def _fill(text: str, names: list[str], for_s: float) -> str:
    one = len(names) == 1
    listed = names[0] if one else f"{', '.join(names[:-1])} and {names[-1]}"
    return text.format(names=listed, are="is" if one else "are", have="has" if one else "have", for_s=for_s)


def _find(
    starting: Collection[str], running: Collection[str], status: m.Status | None, prepared: Collection[str]
) -> Iterator[Reason]:
    """Yield the reasons why the run may be waiting now."""
    for name in starting:
        yield Reason(name, "starting", "{names} {are} importing torch")
    rows = [x for x in status.learners if x.state != "gone"] if status is not None else []
    if status is not None and status.finished:
        for name in sorted(set(running) - {x.name for x in rows if x.state in HUNG}):
            yield Reason(name, "over", "the run is over, but {names} still {have} work to do after the training loop")
        return
    if status is not None and status.saving:
        yield Reason("", "saving", "the training is over, and the run is writing its model")
    if status is not None and status.synchronizer.work and not starting:
        yield _busy_synchronizer(status.synchronizer)
    for name in sorted(set(running) - {x.name for x in rows}) if status is not None else ():
        if name not in prepared:
            yield Reason(name, "not prepared", "{names} {have} not called `run.prepare` yet")
        elif status is not None and not status.saving:
            removed = any(x.removed for x in status.learners if x.name == name)
            yield Reason(name, "removed", REMOVED) if removed else Reason(name, "left", LEFT)
    behind = {x.name for x in rows if x.state == "idle" and x.staleness and any(x.epoch < other.epoch for other in rows)}
    idle = [x.epoch for x in rows if x.state == "idle" and x.name not in behind]
    has_current = any(x.state == "idle" and not x.staleness for x in rows)
    if rows and all(x.state == "idle" for x in rows):
        for name in [x.name for x in rows if x.owes_push] or [""]:
            yield Reason(name, "merge at the end", STILL_SENDS if name else ALL_IDLE, 45.0, sum(map(_progress, rows)))
    for x in rows:
        if x.name in behind:  # it still waits for the last version of an earlier epoch
            yield Reason(x.name, "left out", LEFT_OUT, 30.0, _progress(x))
        elif x.state in STATES:
            yield Reason(x.name, x.state, *STATES[x.state])
        elif (x.state == "waiting" and idle) or (x.state == "idle" and x.staleness and has_current):
            yield Reason(x.name, "left out at the end", HOLDS_UP, 30.0, _progress(x))
        elif x.state == "training":
            yield _no_step(x)
            if idle:
                work = f"epoch {max(idle)}" if max(idle) else "the last units of data"
                yield Reason(x.name, "epoch", f"waiting for {{names}} to finish {work}", progress=max(idle))
    yield from (Reason(x.name, IDLE, NO_BATCHES, 50.0, _progress(x)) for x in rows if x.state == "idle")
    if status is not None and {x.state for x in rows} - {"silent", *HUNG} == {"waiting"}:
        number = status.version.number if status.version is not None else 0
        text = "all learners have been waiting for the next version for {for_s:.0f} s"
        yield Reason("", "merge", text if number else f"{text}; {COMPILES}", 10.0, number)


def _progress(x: m.LearnerStatus) -> int:
    """Return a number that grows while the learner works. In a replay, it takes no steps, but its epoch grows."""
    return x.steps + x.epoch


def _busy_synchronizer(x: m.SynchronizerStatus) -> Reason:
    """Describe the wait. plesio does not restart the process, because it cannot tell a hang from a slow disk or storage."""
    work = "".join(c for c in x.work if c.isalnum() or c == " ")
    what = "nothing was heard from the synchronizer" if work == "silent" else f"the synchronizer has been {work}"
    advice = f"; if it hangs, kill process {x.pid} on the run's machine, and plesio restarts it" if x.pid else ""
    advice = STORAGE_ADVICE.get(work, advice)
    return Reason("", f"synchronizer {work}", what + " for {for_s:.0f} s" + advice, 10.0 if x.pid else 30.0, x.number)


def _no_step(x: m.LearnerStatus) -> Reason:
    usual = f"; a step usually takes {x.step_s:.2g} s" if x.steps else ""
    if x.backwards:
        text = "{names} {have} called `backward` but not `optimizer.step` for {for_s:.0f} s" + usual
        return Reason(x.name, "backward", text, max(20.0, SLOW * x.step_s), x.steps)
    text = (
        "{names} {have} " + ("taken no step for" if x.steps else "not finished the first step after") + " {for_s:.0f} s"
    )
    return Reason(x.name, "step", text + usual, max(10.0, SLOW * x.step_s), x.steps)
