"""Turns the error and the warnings that a process has recorded into the messages of its command."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path

from plesio.core.refusals import printable_lines
from plesio.errors import PlesioError, UserError
from plesio.journal.disk_probe import is_read_only
from plesio.processes import logs
from plesio.processes.restarts import describe_exit

USER_ERRORS = ("UserError", "ModelMismatch", "TokenRefused", "TlsRefused", "ProtocolRefused", "UnknownName")
FULL_BYTES = 1 << 16  # a disk with fewer free bytes counts as full


class ShownWarnings:
    """Prints each warning of a command's learners once."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say, self._shown = say, set[str]()

    def show(self, name: str, warnings: list[str]) -> None:
        for text in warnings:
            if text not in self._shown:
                self._shown.add(text)
                self._say(f"warning from {name}: {_indented(text)}")

    def show_early(self, folder: Path, running: list[str], first: str) -> None:
        """Print the warnings of running learners. Those of the first learner wait, because its output is shown anyway."""
        seen = logs.read_warnings(folder / f"{first}.log") if first in running else []
        for name in running:
            self.show(name, [text for text in logs.read_warnings(folder / f"{name}.log") if text not in seen])


def has_recorded_error(log: Path) -> bool:
    """Return whether `<log>.error` exists and is complete."""
    path = Path(f"{log}.error")
    return path.exists() and path.read_bytes().endswith(b"\n")


def ended_late(name: str, exit_code: int, log: Path) -> str:
    """Return the warning about a learner that has failed after the run was finished."""
    raised = exit_code > 0 and has_recorded_error(log)
    why = str(recorded_error(name, True, log)).removeprefix(f"{name}: ") if raised else describe_exit(exit_code)
    return (
        f"{name} ended ({why}) after the training, and is not restarted. Files that its script saves, as under "
        "`if run.first:`, may be missing; use model.safetensors in the run's folder instead"
    )


def deleted(run_dir: Path) -> UserError:
    """Return the error for a run whose folder or journal is gone."""
    what = f"the journal in {run_dir}" if run_dir.is_dir() else run_dir
    return UserError(f"{what} was deleted or moved while the run used it; restore it, or start a new run")


def error_of(name: str, is_learner: bool, code: int, log: Path, run_dir: Path, how_to_continue: str) -> PlesioError:
    """Return the error of a process. `<log>.error` can be missing or incomplete, for example because the disk is full."""
    if has_recorded_error(log):
        return recorded_error(name, is_learner, log)
    if is_read_only(run_dir):  # the log's last line is older than the error
        return PlesioError(f"{name} has failed: the disk of {run_dir} is read-only; repair it, then {how_to_continue}")
    tail = printable_lines(logs.last_line(log))
    last = f" ({tail})" if tail else ""
    if shutil.disk_usage(run_dir).free < FULL_BYTES:
        advice = f"free some space, then {how_to_continue}"
        return PlesioError(f"{name} ended with an error{last}: the disk of {run_dir} is full; {advice}")
    if is_learner:
        printed = f", after it had printed: {tail}" if tail else ""
        return UserError(f"{name}: the script ended with an error (exit code {code}){printed}; see {log}")
    return PlesioError(tail or f"{name} ended with an error; see {log}")


def recorded_error(name: str, is_learner: bool, log: Path) -> PlesioError:
    """Return the error in `<log>.error`. If the user's script raised it, the message names the script's line."""
    path = Path(f"{log}.error")
    raw = {key: _indented(str(value)) for key, value in json.loads(path.read_text()).items()}
    if raw["type"] in USER_ERRORS:
        return UserError(f"{name}: {raw['message']}")
    if not is_learner:
        return PlesioError(f"{name}: {raw['message']} (see {log})")
    where = f"{Path(raw['file']).name}, line {raw['line']}"
    hint = f". {raw['hint']}" if "hint" in raw else ""
    if "no known parent package" in raw["message"]:
        hint = ". If the script is part of a package, start a new run with `plesio run -m PACKAGE.MODULE`"
    return UserError(f"{name}: the script raised {raw['type']}: {raw['message']} ({where}){hint}; see {log}")


def _indented(text: str) -> str:
    """Indent the further lines, so that a quoted text of a peer cannot pose as a line of plesio."""
    return printable_lines(text).replace("\n", "\n  ")
