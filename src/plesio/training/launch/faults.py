"""Faults that `plesio run` injects. --chaos: which signal, to which process, at what time. --slow: slower learners."""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Iterable

import msgspec

from plesio.errors import UserError

_PATTERN = re.compile(r"^(kill|stop) ([a-z]+(?:-\d+)?(?:\.\d+)?) at (\d+)(s| tokens)(?: for (\d+(?:\.\d+)?)s)?$")


class InjectedFault(msgspec.Struct, frozen=True):
    """A SIGKILL or SIGSTOP for `target`, `at_s` seconds after the run's start or when `at_tokens` tokens are merged."""

    target: str  # 'learner-1', 'synchronizer', 'coordinator' or 'all'
    signum: int
    at_s: float | None = None
    at_tokens: int | None = None
    lasts_s: float = 10.0  # seconds from SIGSTOP to SIGCONT

    def __str__(self) -> str:
        return f"{signal.Signals(self.signum).name} to {self.target}"

    def due(self, since_s: float, tokens: int) -> bool:
        """Whether it is time for the fault. `since_s`: seconds since all processes were started; `tokens`: merged tokens."""
        if self.at_tokens is not None:
            return tokens >= self.at_tokens
        return since_s >= (self.at_s or 0.0)


def parse(text: str, learners: int, others: Iterable[str] = ()) -> tuple[InjectedFault, ...]:
    """Return the faults that `text` describes. Raises UserError. `learners`: how many learners the run has.

    `others`: the names of further processes.

    Example: 'kill learner-1 at 30s; stop learner-0 at 40s for 10s; kill all at 50000 tokens'.
    """
    faults, targets = [], {"all", "coordinator", "synchronizer", *others, *(f"learner-{n}" for n in range(learners))}
    for part in filter(None, (p.strip() for p in text.split(";"))):
        match = _PATTERN.match(part)
        if match is None:
            raise UserError(f"--chaos: {part!r} does not describe a fault; write e.g. 'kill learner-1 at 30s'")
        verb, target, amount, unit, lasts = match.groups()
        if target not in targets:
            raise UserError(f"--chaos {part!r}: the run has no process {target!r}; it has {', '.join(sorted(targets))}")
        signum = signal.SIGKILL if verb == "kill" else signal.SIGSTOP
        at_s, at_tokens = (float(amount), None) if unit == "s" else (None, int(amount))
        faults.append(InjectedFault(target, signum, at_s, at_tokens, float(lasts or 10.0)))
    return tuple(faults)


def read_slowdowns(text: str, learners: int) -> dict[str, float]:
    """Return how many times slower learners become: {'learner-2': 3.0} for 'learner-2=3'. Raises UserError for bad text."""
    slowdowns = {}
    for name, _, factor in (part.strip().partition("=") for part in text.split(",") if part.strip()):
        if name not in {f"learner-{i}" for i in range(learners)}:
            raise UserError(
                f"--slow: this run has no learner {name!r}; its learners are learner-0 to learner-{learners - 1}"
            )
        try:
            slowdowns[name] = float(factor)
        except ValueError:
            slowdowns[name] = 0.0
        if not 1.0 <= slowdowns[name] < math.inf:
            raise UserError(f"--slow: {factor!r} is not a number of 1 or more; write e.g. {name}=3")
    return slowdowns
