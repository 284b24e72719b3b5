"""Reads what a learner's script prints while it runs, so that the command can show it."""

from __future__ import annotations

from pathlib import Path

TRACEBACK = b"Traceback (most recent call last):"
MAX_BYTES = 1 << 20  # if a script writes more than this between two updates, only the end is printed


class ScriptOutput:
    """Reads the lines that are added to a learner's log after the command began. LiveTable prints them."""

    def __init__(self, log: Path) -> None:
        self.log = log
        self.position = log.stat().st_size if log.exists() else 0

    def new_lines(self) -> list[str]:
        """Return the lines that were written since the last call. For a progress bar, return only its final state.

        The traceback of an error that ended the script is left out, because the command prints the error.
        """
        if not self.log.exists():
            return []
        size = self.log.stat().st_size
        if size < self.position:  # the log was full, and was started again
            self.position = 0
        with self.log.open("rb") as file:
            file.seek(max(self.position, size - MAX_BYTES))
            text = file.read()
        if Path(f"{self.log}.error").exists():
            text = text.partition(TRACEBACK)[0]
        text = text[: text.rfind(b"\n") + 1]
        self.position = max(self.position, size - MAX_BYTES) + len(text)
        lines = text.decode(errors="replace").replace("\r\n", "\n").split("\n")[:-1]
        return [line.rpartition("\r")[2] for line in lines]
