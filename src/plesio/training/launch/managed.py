"""The record of one process that a `plesio` command has started."""

from __future__ import annotations

import msgspec

from plesio.processes.restarts import RestartPolicy

REGIONAL = "regional-synchronizer"  # the name of its process


class ManagedProcess(msgspec.Struct):
    """A process that is restarted when it dies. Owned by its ProcessGroup."""

    name: str
    id: str = ""
    incarnation: str = ""
    restarts: RestartPolicy = msgspec.field(default_factory=RestartPolicy)
    started_s: float = 0.0
    done: bool = False
    generation: int = 0  # the learner's generation before its present process started
    prepared: bool = False  # whether the present process has taken part in the run
    warnings: list[str] = []  # the warnings of all ended processes with this name

    @property
    def learner(self) -> bool:
        """Whether this process runs the user's script."""
        return self.member not in ("coordinator", "synchronizer", REGIONAL)

    @property
    def member(self) -> str:
        """The name without the rank; see LocalRanks."""
        return self.name.partition(".")[0]
