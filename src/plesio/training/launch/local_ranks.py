"""Which ranks and fragment synchronizers one command starts, in a run whose learners are groups."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from plesio.errors import UserError
from plesio.processes.launcher import ProcessSpec
from plesio.training.core import names
from plesio.training.groups import messages as m

BEFORE_SCRIPT = (  # these replace functions that a script may import by name
    "plesio.training.learner.loads:watch",
    "plesio.training.tensors.graphs:watch",
    "plesio.training.prepared.losses:hide_hooks",
    "plesio.training.restarts:watch",
)


class LocalRanks(msgspec.Struct, frozen=True):
    """`size`: the ranks of each learner. `chosen`: those on this machine; () for all. `host`: where they listen.

    `token`: the token of the fragment synchronizers. If it is empty, this machine starts no fragment synchronizer.
    Names of processes: rank 0 of learner 'a' is 'a', and rank 2 is 'a.2'. The fragment of rank 2 has 'synchronizer.2'.
    """

    size: int = 1
    chosen: tuple[int, ...] = ()
    host: str = "127.0.0.1"
    token: str = ""

    def names(self, learners: Iterable[str]) -> list[str]:
        """Return the processes for these learners. Raises UserError if a chosen rank does not exist."""
        if self.size == 1 and any(self.chosen):
            raise UserError("--rank needs a run with several ranks; start the run with --ranks, or remove --rank")
        if any(not 0 <= rank < self.size for rank in self.chosen):
            raise UserError(f"--rank must be from 0 to {self.size - 1}, because the run has --ranks {self.size}")
        ranks = sorted(set(self.chosen)) or range(self.size)
        owners = [f"synchronizer.{rank}" for rank in ranks if self.token and self.size > 1]
        return owners + [f"{name}.{rank}" if rank else name for name in learners for rank in ranks]

    def adapt(self, spec: ProcessSpec) -> ProcessSpec:
        """Return `spec` with the functions to call before a script, and the settings that a run with ranks needs."""
        if spec.script:
            spec = msgspec.structs.replace(spec, setup=BEFORE_SCRIPT)
        if self.size == 1:
            return spec
        member, _, rank = spec.name.partition(".")
        env = spec.env | {m.RANKS_VARIABLE: str(self.size), m.RANK_VARIABLE: rank or "0", m.HOST_VARIABLE: self.host}
        if spec.script:
            setup = (*spec.setup, "plesio.training.groups.ranks:enter")
            # The run's own learners can have ranks in other commands, which share only the fragments' token with this one.
            own = member.startswith(names.OWN)
            secret = m.own_ranks_token(self.token) if own else names.proof(spec.secrets[names.PROOF_VARIABLE], "", member)
            secrets = spec.secrets | {m.MEETING_VARIABLE: secret}
            return msgspec.structs.replace(spec, env=env | {"PLESIO_NAME": member}, secrets=secrets, setup=setup)
        target = spec.target if rank else "plesio.training.groups.synchronizer:main"
        return msgspec.structs.replace(spec, env=env, target=target, secrets=spec.secrets | {m.TOKEN_VARIABLE: self.token})


def take_waits(logs: Path) -> Iterator[str]:
    """Yield and delete the lines in which ranks have said what they wait for."""
    for path in sorted(logs.glob("*.log.waits")):
        with contextlib.suppress(OSError):
            text = path.read_text()
            path.unlink()
            yield from filter(None, [text])
