"""The live table of a training run, or plain lines if the output is no terminal."""

from __future__ import annotations

import math
import time
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from plesio.cli.script_output import FirstLearnerOutput
from plesio.core.refusals import printable_lines
from plesio.training.launch.waits import JOURNAL, STALE_S
from plesio.training.protocol import LearnerStatus, Status
from plesio.training.reports.charts import short
from plesio.training.reports.log import plural

PLAIN_EVERY_S = 10.0  # seconds between two lines, if the output is no terminal
COLUMNS = (
    "tokens/s",
    "tokens",
    "loss",
    "last push",
    "sent",
    "received",
)  # shown after the columns 'learner' and 'state'; the table is then 80 characters wide

LOGGED_COLUMNS = 8  # how many of the values that the script has logged are shown


class LiveTable:
    """Shows the newest status of a run, on stderr or stdout. Owned by the command.

    `output`: the output of a learner's script. It is printed above the table.
    """

    def __init__(self, title: str, *, stderr: bool = True, output: FirstLearnerOutput | None = None) -> None:
        self.title = title
        self.output = output
        self.console = Console(stderr=stderr, markup=False)
        # no thread of rich may refresh the table: it would sometimes erase a line that this thread prints
        self.live = Live(console=self.console, auto_refresh=False, transient=True)
        self.began_s = time.monotonic()
        self.printed_s = self.began_s
        self.warned: tuple[str, ...] = ()  # the warnings that are already printed

    def __enter__(self) -> LiveTable:
        self._print(f"plesio: {self.title}")
        if self.console.is_terminal:
            self.live.start()
        return self

    def __exit__(self, *_: Any) -> None:
        if self.console.is_terminal:
            self.live.stop()
        self._print_output()

    def say(self, words: str) -> None:
        """Print a line above the table, with the seconds since the start."""
        self._print_output()
        self._print(f"[{time.monotonic() - self.began_s:6.1f} s] {printable_lines(words)}")

    def show(self, status: Status) -> None:
        """Show a new status in the table. If the output is no terminal, print at most one line every ten seconds."""
        if self.output is not None:
            self.output.first = status.first
        self._print_output()
        self._warn(status)
        if not status.learners:
            return
        if self.console.is_terminal:
            self.live.update(_screen(status), refresh=True)
        elif time.monotonic() - self.printed_s >= PLAIN_EVERY_S:
            self.printed_s = time.monotonic()
            self.say(describe(status))

    def keep(self, status: Status) -> None:
        """Print the table so that it stays after the command ends."""
        self._warn(status)
        if self.console.is_terminal:
            self.console.print(_screen(status))
            return
        for words in (*map(_line, status.learners), describe(status)):
            self._print(printable_lines(words))

    def _warn(self, status: Status) -> None:
        """Print each warning of the run once."""
        for warning in status.warnings:
            if warning not in self.warned:
                self.say(f"warning: {warning}")
        self.warned = status.warnings

    def _print(self, words: str) -> None:
        self.console.print(words, highlight=False, soft_wrap=True)

    def _print_output(self) -> None:
        if self.output is not None and (lines := self.output.new_lines()):
            self._print("\n".join(lines))


def _screen(status: Status) -> Group:
    return Group(_table(status), *_logged(status), Text(printable_lines(describe(status)), no_wrap=False))


def _logged(status: Status) -> list[Table]:
    """Return a list with one table of the values that the script has logged; [] if there are none."""
    names = list(dict.fromkeys(name for x in status.learners for name in x.values))[:LOGGED_COLUMNS]
    table = Table("", box=None, pad_edge=False, header_style="dim")
    for name in names:
        table.add_column(printable_lines(name), justify="right")
    for x in status.learners:
        table.add_row(printable_lines(x.name), *(short(x.values[name]) if name in x.values else "-" for name in names))
    return [table] if names else []


def _table(status: Status) -> Table:
    table = Table("learner", "state", box=None, pad_edge=False, header_style="dim")
    for name in COLUMNS:
        table.add_column(name, justify="right", no_wrap=True)
    for x in status.learners:
        table.add_row(
            printable_lines(x.name), printable_lines(_state(x)), f"{x.tokens_per_s:.0f}", str(x.tokens), _loss(x.loss),
            f"{x.last_push_s:.0f} s ago", _bytes(x.up_bytes), _bytes(x.down_bytes),
        )  # fmt: skip
    return table


def describe(status: Status) -> str:
    """Describe the progress of a run in one line."""
    epoch = max((x.epoch for x in status.learners), default=0)
    losses = [x.loss for x in status.learners if math.isfinite(x.loss) and x.state != "gone"]
    number = status.version.number if status.version else 0
    learners = max(status.live, status.effective)  # a learner of the last round may have left
    parts = [
        f"epoch {epoch}" if epoch else "",
        f"{status.merged_tokens} of {status.target} tokens" if status.target else f"{status.merged_tokens} tokens",
        f"loss {sum(losses) / len(losses):.4g}" if losses else "",
        f"held-out loss {status.losses[-1][1]:.4g}" if status.losses else "",
        f"round {number} ({status.strategy}) with {status.effective} of {plural(learners, 'learner')}"
        if number and status.live
        else "",
        f"{plural(status.faults, 'fault')} survived" if status.faults else "",
        JOURNAL.format(for_s=status.journal_wait_s) if status.journal_wait_s > STALE_S else "",
        f"finished: {status.finished}" if status.finished else "",
    ]
    return ", ".join(filter(None, parts))


def _state(x: LearnerStatus) -> str:
    """Return the state to show. Users read "gone" as a fault, so a learner that has ended without one shows "left"."""
    return "left" if x.state == "gone" and not x.removed else x.state


def _line(x: LearnerStatus) -> str:
    return (
        f"{x.name}: {_state(x)}, generation {x.generation}, {x.tokens_per_s:.0f} tokens/s, {x.tokens} tokens, "
        f"loss {_loss(x.loss)}, {x.staleness} versions behind, last push {x.last_push_s:.0f} s ago, "
        f"sent {_bytes(x.up_bytes)}, received {_bytes(x.down_bytes)}"
        + "".join(f", {name} {short(value)}" for name, value in x.values.items())
    )


def _loss(value: float) -> str:
    return f"{value:.3f}" if math.isfinite(value) else "-"


def _bytes(count: float) -> str:
    for unit in ("B", "kB", "MB"):
        if count < 1000:
            return f"{count:.0f} {unit}"
        count /= 1000
    return f"{count:.1f} GB"
