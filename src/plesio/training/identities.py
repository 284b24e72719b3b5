"""Checks that a learner's connection only sends messages of that learner.

A learner proves its identity by its incarnation, a secret that only its process, the coordinator and the synchronizer know.
A new process of a learner has a new incarnation, so it must also prove that the name is its own; see core/names.py.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from typing import Any

from plesio.core.failure_detector import process_of
from plesio.core.refusals import Repeats
from plesio.errors import WireError
from plesio.training.core import effects as e
from plesio.training.core import names, repeats
from plesio.training.core import stimuli as s
from plesio.training.core.coordinator import name_refusal
from plesio.training.core.state import Member
from plesio.wire.channel import Channel


class UnknownGeneration(WireError):
    """A learner names a generation that the run's journal lacks, as after a restored backup."""


class LearnerNames:
    """Records which learner uses each control connection. Owned by the coordinator's event loop."""

    def __init__(self) -> None:
        self.names: dict[Channel, tuple[str, str]] = {}  # connection -> (learner's name, the process that it has named)
        self._repeats = Repeats()

    def admit(self, channel: Channel, message: Any, member: Member | None, taken: bool, forgotten: int = 0) -> str:
        """Return the name of the learner that sent this message. Raises WireError if the sender is not that learner.

        `member`: the run's current member with this name.
        `taken`: whether a live learner with this name has another connection.
        `forgotten`: the highest generation of all deleted members. A deleted member is admitted, but must then join again.
        """
        name: str = message.name
        if reason := name_refusal(name):  # the coordinator would send the synchronizer's orders to a learner of that name
            raise WireError(reason)
        known, process = self.names.get(channel, (None, ""))
        if known not in (None, name):
            raise WireError(f"this connection belongs to learner {known!r}, not to {name!r}")
        if isinstance(message, s.Join):
            if (
                taken
                and member is not None
                and member.live
                and process_of(message.incarnation) != process_of(member.incarnation)
            ):
                raise _name_taken(name)
        elif message.generation > (member.generation if member else forgotten) or (not member and not forgotten):
            raise UnknownGeneration(f"learner {name!r} has no generation {message.generation}; it must join first")
        elif member is None:
            pass
        elif isinstance(message, (s.ReportBase, s.Beat)):
            if message.generation == member.generation and message.incarnation != member.incarnation:
                if process_of(message.incarnation) == process_of(member.incarnation):
                    raise UnknownGeneration(f"learner {name!r} has another generation {message.generation} in the journal")
                raise WireError(f"the secret is not that of learner {name!r}: another process uses its name")
            if message.generation < member.generation and taken:
                raise _name_taken(name)
        elif known is None or (message.generation == member.generation and process != process_of(member.incarnation)):
            raise WireError(f"the sender has not proved yet that it is learner {name!r}")
        if isinstance(message, (s.Join, s.ReportBase, s.Beat)):
            process = process_of(message.incarnation)
        self.names[channel] = name, process
        return name

    def last_answer(self, channel: Channel, reason: str, members: Mapping[str, Member], now_s: float) -> e.Effect | None:
        """Count a refused message. If its learner keeps repeating it, and pushes nothing, return the answer that ends it."""
        name, process = self.names.get(channel, ("", ""))
        member = members.get(name)
        if member is None or process != process_of(member.incarnation) or channel.kind != "control":
            return None
        stuck = self._repeats.is_stuck(now_s, name, f"{member.seq} {reason}")
        return e.RefuseJoin(name, member.incarnation, repeats.explain(reason)) if stuck else None

    def disconnected(self, channel: Channel) -> None:
        self.names.pop(channel, None)


class NameProofs:
    """Records the proof that each learner's connection has shown. Owned by the coordinator's event loop.

    `secrets`: those from which the run's command and its standbys derive the proofs of their learners.
    """

    def __init__(self, token: str, secrets: tuple[str, ...] = ()) -> None:
        self.token = token
        self.secrets = secrets
        self.has_standbys = False  # whether the run can have them; otherwise a former command's learners have ended
        self.shown: dict[Channel, tuple[str, bool]] = {}  # connection -> (digest of its proof, whether a secret made it)

    def check(self, channel: Channel, message: Any, owners: Mapping[str, str]) -> None:
        """Raise WireError unless the sender owns the name in this message, or the name is free. `owners`: see DurableRun.

        The message must have passed `LearnerNames.admit`, which allows only one name on a connection.
        """
        name, own = message.name, message.name.startswith(names.OWN)
        if isinstance(message, s.Join) or (channel not in self.shown and isinstance(message, (s.ReportBase, s.Beat))):
            expected = (names.proof(secret, self.token, name).encode() for secret in self.secrets)
            trusted = own and any(hmac.compare_digest(x, message.proof.encode()) for x in expected)
            self.shown[channel] = names.owner_of(message.proof), trusted
        owner, trusted = self.shown.get(channel, ("", False))
        # After a take-over, the learners of the former leader have only the proof with which they joined.
        if not trusted and ((own and not self.has_standbys) or owners.get(name, None if own else owner) != owner):
            raise WireError(names.foreign(name))

    def disconnected(self, channel: Channel) -> None:
        self.shown.pop(channel, None)


def answer_to_refused(message: s.Join | s.ReportBase, error: WireError, restarted: bool) -> e.Effect:
    """Return the answer to a learner that was not admitted. `restarted`: whether the run had a coordinator before."""
    if not (isinstance(error, UnknownGeneration) and isinstance(message, s.ReportBase)):
        return e.RefuseJoin(message.name, message.incarnation, str(error))
    if restarted:
        return e.Rejoin(message.name, message.generation, e.REWOUND)
    return e.RefuseJoin(message.name, message.incarnation, "another run has begun at this address; join it anew")


def _name_taken(name: str) -> WireError:
    return WireError(f"the name {name!r} {names.TAKEN}; choose another name with --name")


class LearnerGenerations:
    """Records which learner, in which generation, uses each bulk connection. Owned by the synchronizer's event loop."""

    def __init__(self) -> None:
        self.admitted: dict[str, tuple[int, str]] = {}  # learner's name -> (newest generation, its incarnation)
        self.subscribers: dict[Channel, tuple[str, int]] = {}  # connection -> (learner's name, generation)

    def admit(self, name: str, generation: int, incarnation: str) -> None:
        """Record that a learner has joined. `generation` counts its joins, and `incarnation` is its process's secret."""
        if generation >= self.generation(name):  # after a reconnection, the coordinator may repeat an older generation
            self.admitted[name] = (generation, incarnation)

    def generation(self, name: str) -> int:
        """Return the newest generation of a learner; 0 if it is unknown."""
        return self.admitted.get(name, (0, ""))[0]

    def subscribe(self, channel: Channel, name: str, generation: int, incarnation: str) -> None:
        """Assign a connection to a learner. `incarnation`: the id of the learner's process, which proves its identity.

        Raises WireError if this is not the learner's newest process and generation, or if a learner has already
        subscribed on this connection.
        """
        if channel in self.subscribers:
            raise WireError(f"learner {self.subscribers[channel][0]!r} has already subscribed on this connection")
        if self.admitted.get(name) != (generation, incarnation):
            raise WireError(f"the secret is not that of learner {name!r}, generation {generation}")
        self.subscribers[channel] = (name, generation)

    def subscriber(self, channel: Channel) -> tuple[str, int]:
        """Return (name, generation) of the learner on this connection. Raises WireError if none has subscribed on it."""
        if channel not in self.subscribers:
            raise WireError("a learner must subscribe to versions before it sends other messages on this connection")
        return self.subscribers[channel]

    def check(self, channel: Channel, name: str, generation: int) -> None:
        """Raise WireError unless this connection belongs to that learner and generation."""
        if self.subscribers.get(channel) != (name, generation):
            raise WireError(f"this connection does not belong to learner {name!r}, generation {generation}")

    def disconnected(self, channel: Channel) -> None:
        self.subscribers.pop(channel, None)
