"""The messages between the processes of a training run.

Most messages are stimuli or effects of the coordinator's core, and are defined there. This module defines the others. The
role of a process decides what it may send: for example, only the launcher may report that a process ended, and only the
synchronizer may report that a version was merged.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec

from plesio.records import Contribution, Version
from plesio.training.core import effects as e
from plesio.training.core import stimuli as s
from plesio.training.core.versions import VersionMade as VersionMade
from plesio.training.regions.messages import Site, StoredPush, StoredVersion
from plesio.training.tracing import NOTHING, Timings
from plesio.wire.handshake import Ticket
from plesio.wire.resumable import MessagePart, PartialMessage
from plesio.wire.typed import MessageTables, WireMessage

NAME_LENGTH, VALUES = 64, 32  # limits of `run.log`: characters in a name, and number of names
STACK_LENGTH = 4000
ValueName = Annotated[str, msgspec.Meta(pattern=r"\A[\w ./-]+\Z", max_length=NAME_LENGTH)]
LoggedNumbers = Annotated[dict[ValueName, float], msgspec.Meta(max_length=VALUES)]
Digests = Annotated[tuple[str, ...], msgspec.Meta(max_length=64)]


class Metrics(WireMessage, frozen=True):
    """Learner or synchronizer to coordinator, about once a second: the sender's counters. Not journaled."""

    name: str
    generation: int
    tokens: int = 0
    steps: int = 0
    busy_s: float = 0.0
    wait_s: float = 0.0
    tokens_per_s: float = 0.0
    loss: float = float("nan")
    phase: s.PlainWords = ""
    base: Version | None = None
    up_bytes: int = 0
    down_bytes: int = 0
    timings: Timings = NOTHING
    step_s: float = 0.0  # how long a step usually takes in the user's code
    backwards: int = 0  # how often gradients were computed since the last step
    epoch: int = 0  # the pass over a prepared loader, counted from 1; 0: there is none
    values: LoggedNumbers = {}  # what the script has logged with `run.log`
    pause_s: float = 0.0  # for how long the script has not called plesio
    stack: Annotated[str, msgspec.Meta(max_length=STACK_LENGTH)] = ""  # where the script is, if the pause is too long
    link_bytes_per_s: float = 0.0  # how fast a learner's pushes reach its synchronizer; 0: not measured yet
    pid: int = 0  # only of the synchronizer; its `phase` and `steps` are the `work` and `number` of SynchronizerStatus


class SynchronizerListening(WireMessage, frozen=True):
    """Synchronizer to coordinator: the address at which learners can reach the synchronizer."""

    host: str
    port: int


class SynchronizerAt(WireMessage, frozen=True):
    """Coordinator to learner: the address of the synchronizer."""

    host: str
    port: int
    ticket: Ticket | None = None  # with --store: for the learner's connections to this synchronizer


class StandbyListening(WireMessage, frozen=True):
    """Standby to coordinator: the address at which the standby's coordinator will listen when it leads."""

    host: Annotated[str, msgspec.Meta(pattern=r"\A[\w.:%-]{1,255}\Z")]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    blocked: bool = False  # whether a full disk or an expired certificate keeps the standby from taking over


class Standbys(WireMessage, frozen=True):
    """Coordinator to all but the synchronizer: the addresses of the standbys that are connected now."""

    addresses: tuple[tuple[str, int], ...]
    blocked: tuple[tuple[str, int], ...] = ()  # the addresses of those that cannot take over; see StandbyListening
    ticket: Ticket | None = None  # for the receiver's connections to all coordinators of this run

    @classmethod
    def of(cls, offers: Iterable[StandbyListening]) -> Standbys:
        blocked = {(x.host, x.port): x.blocked for x in offers}
        return cls(tuple(blocked), tuple(address for address in blocked if blocked[address]))


class Committed(WireMessage, frozen=True):
    """Coordinator to synchronizer: this snapshot is committed, so older ones can be removed. A lost message does no harm."""

    snapshot: str
    needed: tuple[str, ...] = ()  # older snapshots that must stay
    version: Version = Version(0, 0)
    digest: str = ""


class WatchStatus(WireMessage, frozen=True):
    """Launcher or viewer to coordinator: asks the coordinator to send a Status about twice a second."""

    names: tuple[str, ...] = ()  # the learners that the sender wants to start; see Status.owners


class Stopping(WireMessage, frozen=True):
    """Launcher to coordinator: the user stops the run, so tell the learners of `plesio join` that they must leave now."""

    failed: bool = False  # whether an error ends the run, and not the user


class Probe(WireMessage, frozen=True):
    """Viewer to coordinator: asks for an answer with `size_bytes` of payload. The viewer measures how long this takes.

    A viewer must wait for the answer before its next probe. A probe can have a payload, too, which the coordinator drops.
    """

    number: int
    size_bytes: int = 0


class Probed(WireMessage, frozen=True):
    """Coordinator to viewer: the answer to a Probe. `unix_s`: the coordinator's time."""

    number: int
    unix_s: float
    plesio: str  # the coordinator's version of plesio
    run: str
    synchronizer: SynchronizerAt | None  # None: the synchronizer has not started yet
    parameters: int = 0  # number of the model's parameters; 0: unknown
    step_s: float = 0.0  # how long a step of the fastest learner takes; 0: unknown
    journal_wait_s: float = 0.0  # see Status


class LearnerStatus(msgspec.Struct, frozen=True, array_like=True):
    """A learner's row in the table that the launcher and viewers show."""

    name: str
    state: str
    generation: int
    tokens_per_s: float
    tokens: int
    loss: float
    staleness: int
    last_push_s: float
    up_bytes: int
    down_bytes: int
    steps: int = 0
    step_s: float = 0.0  # this field and the next two: see Metrics
    backwards: int = 0
    epoch: int = 0
    values: dict[str, float] = {}  # what the script has logged with `run.log`
    pause_s: float = 0.0  # this field and the next one: see Metrics
    stack: str = ""
    removed: bool = False  # whether a fault has ended this generation
    owes_push: bool = False  # whether it is idle, but the push with its last units has not arrived


# The synchronizer's work while it repeats a call that the storage of a run at a URL has refused.
STORAGE_FULL, STORAGE_FAILS = "waiting for space in the shared folder", "waiting for the shared folder"


class SynchronizerStatus(msgspec.Struct, frozen=True, array_like=True):
    """The synchronizer's oldest unfinished work, or 'starting', or 'silent'. `number` differs for each piece of work."""

    work: str = ""
    number: int = 0
    pid: int = 0


class Status(WireMessage, frozen=True):
    """Coordinator to launcher or viewer: the current state of the run."""

    version: Version | None
    committed: Version | None
    strategy: str
    tokens: int  # tokens in committed versions
    merged_tokens: int  # tokens in committed and provisional versions
    target: int | None
    units: tuple[int, int]  # (merged units, all units of the run); the second is 0 if there is no limit
    effective: int
    live: int
    losses: tuple[tuple[int, float], ...]
    learners: tuple[LearnerStatus, ...]
    finished: str
    faults: int
    warnings: tuple[str, ...] = ()  # what the user should change in the script
    stopping: bool = False  # whether the run is being stopped, so that all learners must leave
    trouble: str = ""  # why files in the run's folder are incomplete; '' if they are complete
    saving: bool = False  # whether the training is over, and the run is writing its model
    regions: tuple[str, ...] = ()  # the regions that have a synchronizer
    ranks: int = 1  # how many processes each learner has
    parameters: int = 0
    owners: dict[str, str] = {}  # only in the answer to WatchStatus: the owners of its names whose learners are absent
    synchronizer: SynchronizerStatus = SynchronizerStatus()
    failed: bool = False  # whether an error is the reason for `stopping`
    journal_wait_s: float = 0.0  # for how long the coordinator has been waiting for its journal, and handled nothing
    first: str = ""  # the learner for which `run.first` is true
    undone: bool = False  # whether a fault has undone merged work, and no round has been merged since
    parts: tuple[tuple[str, bool, int], ...] = ()  # see `stream_parts.unfinished`
    lost_steps: int = 0  # see `stream_parts.lost_steps`
    part_steps: dict[int, int] = {}  # how many steps each part of a stream has had
    unequal_steps: tuple[int, ...] = ()  # see `stream_parts.unequal_steps`
    started_unix_s: float = 0.0  # when the run was started


class SubscribeVersions(WireMessage, frozen=True):
    """Learner to synchronizer: asks for all versions after `base`, which is None if the learner has no version yet.

    `created`: if `base` is None, the digest of the state that the learner's script has created. If version 0 is the same
    state, the learner need not download it.
    """

    name: str
    generation: int
    base: Version | None
    incarnation: str = ""  # the secret that proves the learner's identity
    have: PartialMessage = PartialMessage()  # how much the learner has of an unfinished message
    created: str = ""
    region: str = ""
    frozen: str = ""  # the digest of the learner's frozen parameters; see `VersionMade.omitted`


class RegionSites(WireMessage, frozen=True):
    """Synchronizer to learner: these are the regional synchronizers of your region now."""

    sites: tuple[Site, ...]


class SitesReached(WireMessage, frozen=True):
    """Learner to synchronizer: I am connected to these regional synchronizers, so send me versions through them."""

    names: Annotated[tuple[str, ...], msgspec.Meta(max_length=256)]


class VersionInRegion(WireMessage, frozen=True):
    """Synchronizer to learner: fetch the payload of this version from a regional synchronizer."""

    made: VersionMade
    stored: StoredVersion


class VersionInPieces(WireMessage, frozen=True):
    """Synchronizer to a group: each rank fetches its piece of this version from its fragment's synchronizer."""

    made: VersionMade
    key: tuple[str, int, int]


class Subscribed(WireMessage, frozen=True):
    """Synchronizer to learner: the subscription is accepted.

    `have`: how much the synchronizer has of an unfinished message. `known`: ids of the messages that it has completely.
    """

    have: PartialMessage
    known: tuple[str, ...]


class Push(WireMessage, frozen=True):
    """Learner to synchronizer: a push, with the packet as payload.

    `buffers`: the model's buffers (see tensors/buffers.py); empty if they have not changed since the base version.
    `rule`: with a gradient, the settings for the optimizer's step: a Rule if the synchronizer takes the step, a MeanStep
    if the learners do.
    """

    contribution: Contribution
    buffers: bytes = b""
    rule: bytes = b""
    stored: StoredPush | None = None  # if a regional synchronizer has the payload
    pieces: Digests = ()  # instead of a payload, if the learner is a group: the digest of each rank's piece


class StateUpload(WireMessage, frozen=True):
    """Learner to synchronizer: a state file: all parameters, buffers and optimizer states of this version."""

    name: str
    generation: int
    version: Version
    pieces: Digests = ()  # see Push


PROBE_BYTES = 1 << 20  # largest payload of a probe and of its answer, so that a viewer cannot slow down the run


def push_id(generation: int, seq: int) -> str:
    """Return the id of the message that carries a learner's push."""
    return f"{generation}.{seq}"


def upload_id(generation: int, version: Version) -> str:
    """Return the id of the message that carries a learner's state file."""
    return f"{generation}.state.{version.lineage}.{version.number}"


def is_upload(id: str) -> bool:
    return ".state." in id


# These roles need the run's secret instead of its token. The secret is new for each command, and no learner gets it.
TRUSTED_ROLES, SECRET_VARIABLE = ("synchronizer", "launcher"), "PLESIO_RUN_SECRET"
# A learner prints these words when it becomes the first learner. The command finds them in the learner's log.
TAKES_OVER = "is the first learner (`run.first`) from here on"
HANDS_OVER = "is no longer the first learner (`run.first`)"
FIRST_DIED = "the first learner has died"
# A learner's warning begins with these words if its script has ended before it reached the run's current epoch.
ENDED_IN_REPLAY = "the script ended while it replayed epochs that the run had finished"
# If a learner's warning contains one of the following phrases, the run's summary repeats that warning.
NOT_IN_MODEL = "the run's model.safetensors lacks this change"
NOT_TRAINED = "These batches are not in the model"  # if a script has not stepped on its last batches
WRONG_EPSILON = "the epsilon that Opacus reports is not valid for this run"
TOO_EARLY = "end too early"  # if a restarted script may skip epochs twice
TOO_LONG = "train more epochs than planned"
MODELS_DIFFER = "their models stay different"
LOST_CHANGE = "the model may lack that change"
TRAINS_REST = "the model is also trained on the later batches"
OTHER_COPY = "its copy has the run's trained weights, and not the initial ones"
WRONG_SAMPLES = "the run may miss samples"
TRAINED_TWICE = "some samples were trained twice"
WRONG_SCORES = "return wrong scores"
WRONG_MEAN = "If a mean divides by that length"
NEW_ESTIMATE = "estimates its step size anew"
SCHEDULE_ANEW = "counts from 0 again, so the learning rate may change too late"
WRONG_RATE = (
    "the schedule has run past its end", SCHEDULE_ANEW, "can lower the rate far too early",
    "but the run's was", "but the run had", "with the last learning rate", "the learning rate has ended at", NEW_ESTIMATE,
)  # fmt: skip
MAY_SEND: dict[str, tuple[type, ...]] = {
    "learner": (
        s.Join, s.ReportBase, s.Beat, s.AskUnits, s.Leave, s.LossMeasured, s.AskPart, s.AccessShared, s.GossipShared,
        Metrics,
    ),
    "synchronizer": (
        s.SynchronizerUp, s.PushArrived, s.Merged, s.SnapshotWritten, s.Refused, s.PushTooLarge, s.SnapshotUnusable,
        s.MessageRefused, s.ModelWritten, s.RegionsSeen, SynchronizerListening, Metrics,
    ),
    "launcher": (s.ProcessEnded, s.Drain, s.AllEnded, WatchStatus, Stopping),
    "joiner": (s.ProcessEnded, WatchStatus),
    "standby": (s.ProcessEnded, WatchStatus, StandbyListening),  # needs the secret that the store keeps
    "viewer": (WatchStatus, Probe),
}  # fmt: skip

ToCoordinator = s.AnyStimulus | Metrics | SynchronizerListening | WatchStatus | Stopping | Probe | StandbyListening
FromCoordinator = e.AnyEffect | SynchronizerAt | Committed | Status | Probed | Standbys
Bulk = (
    SubscribeVersions | Subscribed | MessagePart | Push | StateUpload | VersionMade | RegionSites | SitesReached
    | VersionInRegion | VersionInPieces
)  # fmt: skip

# the directions of messages: "to" the coordinator, "from" the coordinator, and "bulk" between learner and synchronizer
_tables = MessageTables({"to": ToCoordinator, "from": FromCoordinator, "bulk": Bulk}, MAY_SEND)
encode, decode, check_role = _tables.encode, _tables.decode, _tables.check_role
