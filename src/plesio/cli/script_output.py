"""Reads what a learner's script prints while it runs, so that the command can show it."""

from __future__ import annotations

from pathlib import Path

from plesio.training.protocol import FIRST_DIED, HANDS_OVER, TAKES_OVER

TRACEBACK = b"Traceback (most recent call last):"
MAX_BYTES = 1 << 20  # if a script writes more than this between two updates, only the end is printed
CLAIM_READS = 20  # if no status confirms within so many reads that a learner is the first one, it has lost the role again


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
        error = Path(f"{self.log}.error")
        if not error.exists():  # otherwise, the skipped part could contain the beginning of the traceback
            self.position = max(self.position, size - MAX_BYTES)
        with self.log.open("rb") as file:
            file.seek(self.position)
            text = file.read()
        if error.exists():
            text = text.partition(TRACEBACK)[0]
        text = text[: text.rfind(b"\n") + 1]
        self.position += len(text)
        lines = text[-MAX_BYTES:].decode(errors="replace").replace("\r\n", "\n").split("\n")[:-1]
        return [line.rpartition("\r")[2] for line in lines]


class FirstLearnerOutput:
    """Reads the output of the learner for which `run.first` is true. `logs`: those of all learners, the first one's first.

    `first`: the first learner's name in the run's newest status.
    """

    def __init__(self, logs: list[Path]) -> None:
        self._outputs = [ScriptOutput(log) for log in logs]
        self._shown = self._outputs[0]
        self._claims: dict[ScriptOutput, tuple[int, list[str]]] = {}  # (`_reads` when it took the role, its lines since)
        self._reads = 0
        self._any_died = False  # whether a first learner has died
        self.first = ""

    def new_lines(self) -> list[str]:
        """Return the new lines of the first learner. If another one takes its place, go on with that learner's lines.

        While a resumed run gathers its learners, the role can move several times. The status names its final holder.
        """
        self._reads += 1
        self._claims = {x: claim for x, claim in self._claims.items() if self._reads - claim[0] <= CLAIM_READS}
        lines = self._shown.new_lines()
        found = [line for line in lines if not line.endswith((TAKES_OVER, HANDS_OVER))]
        for line in lines:
            if line.endswith(TAKES_OVER):
                self._claims[self._shown] = self._reads, []
            elif line.endswith(HANDS_OVER):
                self._claims.pop(self._shown, None)
        for output in [x for x in self._outputs if x is not self._shown]:
            name, moves, died = output.log.stem, False, False
            for line in output.new_lines():
                if line.endswith(TAKES_OVER):
                    self._claims[output], moves, died = (self._reads, []), True, died or FIRST_DIED in line
                elif line.endswith(HANDS_OVER):
                    moves = died = False
                    self._claims.pop(output, None)
                elif output in self._claims:
                    self._claims[output][1].append(line)
            if died or (moves and self._any_died) or (output in self._claims and name == self.first):
                found += [f"plesio: {name} {TAKES_OVER}; its output follows:", *self._claims.pop(output)[1]]
                self._shown = output
                if died:
                    self._any_died = True
                    self._claims.clear()  # the status may still name the dead learner
        return found
