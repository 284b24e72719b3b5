"""The settings of a run. They are the run's first journaled fact, and every process receives them."""

from __future__ import annotations

import msgspec

from plesio import formats
from plesio.errors import UserError
from plesio.training.strategies.base import Kind
from plesio.training.strategies.schedule import Schedule


class RunSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a run.

    `learners`: how many learners the first round waits for. It waits at most `rounds.START_WAIT_S` seconds.
    """

    run: str
    learners: int
    schedule: Schedule
    strategy: str = ""  # the schedule of strategies, as the user wrote it
    uplink: str = "none"  # codec of the learners' pushes, as the user wrote it
    gradient_uplink: str = ""  # codec of pushes that contain gradients; '': the same as `uplink`
    last_uplink: str = ""  # codec of each learner's last delta, if `uplink` would leave much of it unsent; otherwise ''
    downlink: str = "none"  # codec of the versions that learners receive
    moves_codec: bool = False  # whether the speed of the links chooses the codec of deltas; see `link_settings.next_codec`
    region: str = ""  # the region of the learners that the run's own command starts
    topology: str = "auto"  # how regional synchronizers are connected; see regions/topology.py
    ranks: int = 1  # how many processes each learner has; a resumed run may have another number than its journal
    until_tokens: int | None = None
    epochs: int | None = None
    seed: int = 0
    script: str = ""  # absolute path of a Python file, or "-m MODULE"
    argv: tuple[str, ...] = ()
    predicted_tokens_per_s: float | None = None  # if the planner has chosen the strategy
    started_unix_s: float = 0.0
    own_learners: bool = False  # whether learners are started on the synchronizer's machine
    used_tls: bool = False  # whether a command of this run has had --tls
    expected_guests: int = 0  # how many of `learners` other machines add; see --total-learners
    keep_snapshots: int = 3  # how many of the newest snapshots the run's folder keeps

    @property
    def started_learners(self) -> int:
        """How many learners the run's own command or pool starts."""
        return self.learners - self.expected_guests

    def uplink_of(self, kind: Kind) -> str:
        """Return the codec of the learners' pushes in rounds of this kind; see Strategy.kind."""
        return self.uplink if kind == "local" else self.gradient_uplink or self.uplink


def encode_spec(spec: RunSpec) -> bytes:
    """Return the content of run.json."""
    return msgspec.json.encode({formats.KEY: formats.RUN_SPEC, **msgspec.to_builtins(spec)})


def decode_spec(data: bytes, path: object) -> RunSpec:
    """Parse the run.json at `path`. Raises UserError if its format is newer, and msgspec's errors if it is damaged."""
    formats.check(path, data, formats.RUN_SPEC, UserError)
    return msgspec.json.decode(data, type=RunSpec)
