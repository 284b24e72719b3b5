"""Stimuli: the messages and events to which the coordinator reacts. Most are messages from other processes."""

from __future__ import annotations

from typing import Annotated

import msgspec

from plesio.core.shared_messages import Refused as Refused
from plesio.core.shared_messages import Stimulus as Stimulus
from plesio.core.shared_messages import TakeLead as TakeLead
from plesio.core.shared_messages import Tick as Tick
from plesio.core.shared_messages import refused as refused
from plesio.records import Contribution, DataPosition, Dataset, SharedEntry, Version
from plesio.training.core.spec import RunSpec

PlainWords = Annotated[str, msgspec.Meta(pattern=r"\A[\w -]{0,80}\Z")]  # a peer's text that is safe to print on a terminal
SharedKey = Annotated[str, msgspec.Meta(max_length=200)]


class StartRun(Stimulus, frozen=True):
    """A coordinator process has started. `gather`: whether the next round of a resumed run waits for all learners."""

    spec: RunSpec
    gather: bool = False


class AllowStandbys(Stimulus, frozen=True):
    """The run may have standbys, which start learners too. `moved`: whether this leader took over from another command."""

    moved: bool


class Join(Stimulus, frozen=True):
    """A learner asks to join the run."""

    name: str
    incarnation: str
    signature: PlainWords  # digest of the names, shapes and dtypes of its model's parameters and buffers
    parameters: int  # how many values the model's parameters contain in total
    proof: str = ""  # proves that the name is this learner's own; see names.py
    optimizers: PlainWords = ""  # the names of its optimizers' classes; '' if they are unknown


class FromLearner(Stimulus, frozen=True):
    """A message from a learner. `generation`: a number that increases each time that the learner joins the run."""

    name: str
    generation: int


class ReportBase(FromLearner, frozen=True):
    """A learner reports its base version. It does so after it has loaded a state file, and after each reconnection."""

    base: Version
    incarnation: str = ""  # proves the learner's identity on a new connection
    proof: str = ""  # see Join
    leased: int = 0  # the number of the learner's newest request that got units; a restored journal can lack that lease
    merged: int = 0  # the number of the learner's newest merged push; a restored journal can lack that push, too


class Beat(FromLearner, frozen=True):
    """A learner's heartbeat. Never journaled."""

    incarnation: str = ""  # proves the learner's identity
    pause_s: float = 0.0  # for how long the script has not called plesio; see also `connection.CUT_SHARE`
    longest_s: float = 0.0  # the longest such pause that has ended
    proof: str = ""  # see Join
    is_cut: bool = False  # whether the link to the synchronizer has been broken for so long that the learner counts as hung


class AskUnits(FromLearner, frozen=True):
    """A learner requests up to `count` units. `request`: the request's number; a repeated request gets the same answer.

    `until_epoch`: the learner wants no units of later data epochs; None: it takes all.
    `group`: how many units the learner uses for one optimizer step. It may get more than `count`, to complete a group.
    `capped`: the learner's script takes at most one learner's part of an epoch. The other learners must then do the same.
    """

    request: int
    count: int
    dataset: Dataset
    until_epoch: int | None = None
    group: int = 1
    capped: bool = False


class Leave(FromLearner, frozen=True):
    """A learner that has sent all its work asks to leave. It waits for the answer, Goodbye, for a limited time.

    `epochs`: if the script has ended by itself, for how many data epochs it has trained; else 0.
    `done`: whether the script has ended by itself, and not because of an error or a signal.
    `terminated`: whether SIGTERM has ended the script before its last line.
    """

    epochs: int = 0
    done: bool = False
    position: DataPosition | None = None  # after its last step, even if that step is lost
    terminated: bool = False


class ConnectionClosed(FromLearner, frozen=True):
    """The connection to a learner was closed, maybe because its process or machine has died."""


class ProcessEnded(Stimulus, frozen=True):
    """The launcher reports that a learner's process has ended. `reason`: see MemberEnded."""

    name: str
    incarnation: str
    reason: PlainWords


class SynchronizerUp(Stimulus, frozen=True):
    """The synchronizer has connected to the coordinator. `version`: its newest version; None if it has just started."""

    incarnation: str
    version: Version | None


class PushArrived(Stimulus, frozen=True):
    """The synchronizer received a push."""

    incarnation: str
    contribution: Contribution


class Merged(Stimulus, frozen=True):
    """The synchronizer merged the pushes of a round into this version. The merge took `seconds`."""

    incarnation: str
    version: Version
    seconds: float = 0.0


class SnapshotWritten(Stimulus, frozen=True):
    """The synchronizer saved this version durably in the file `snapshot`. Writing took `seconds`."""

    incarnation: str
    version: Version
    snapshot: str
    digest: str
    seconds: float = 0.0


class PushTooLarge(Stimulus, frozen=True):
    """The synchronizer has refused a push with too large values, or a guest's push in a round that it could not merge."""

    learner: str
    generation: int
    reason: str


class MessageRefused(Refused, frozen=True):
    """The synchronizer has refused a message that the learner `who` will send again. The learner has proved its identity."""

    generation: int

    @classmethod
    def of(cls, learner: str, generation: int, error: Exception) -> MessageRefused:
        short = refused(learner, str(error))
        return cls(short.who, short.reason, generation)


class SnapshotUnusable(Stimulus, frozen=True):
    """The synchronizer found this snapshot damaged or missing. `used`: the one that it has loaded instead; '' for none."""

    snapshot: str
    used: str


class ModelWritten(Stimulus, frozen=True):
    """The synchronizer has carried out the order WriteModel for this version and this snapshot `best`."""

    version: Version
    best: str


class RegionsSeen(Stimulus, frozen=True):
    """The synchronizer reports its regional synchronizers; see the fact RegionsChanged."""

    regions: tuple[str, ...]
    topology: str


class ClockSet(Stimulus, frozen=True):
    """The date and time of the coordinator's machine were changed by this many seconds."""

    by_s: float


class LossMeasured(FromLearner, frozen=True):
    """A learner measured the held-out loss of a version. The measurement took `seconds`."""

    version: Version
    loss: float
    seconds: float
    comparable: bool = True  # false if the script chose when and on which data to measure; then the loss is only shown


class AskPart(FromLearner, frozen=True):
    """A learner asks for a part of an evaluation. `parts`: the number of parts. `done`: the part that it has measured.

    `weight`: the number of samples in that part. `sums`: for each measured quantity, its sum over these samples.
    """

    evaluation: str
    parts: int
    done: int | None = None
    weight: float = 0.0
    sums: tuple[float, ...] = ()


class AccessShared(FromLearner, frozen=True):
    """A learner reads a strong tensor, or writes `data` to it. `expected`: write only if the tensor has this version.

    `request`: counts the requests of the learner's process.
    """

    key: SharedKey
    request: int
    data: bytes | None = None
    expected: int | None = None


class GossipShared(FromLearner, frozen=True):
    """A learner's newest stamp of each writer of an eventual tensor, and an entry that the coordinator may lack."""

    key: SharedKey
    request: int
    known: dict[str, int]
    entry: SharedEntry | None = None


class Drain(Stimulus, frozen=True):
    """The user stops the run and may resume it later: commit the newest version as soon as possible."""


class AllEnded(Stimulus, frozen=True):
    """The scripts of all learners have ended or hang. The launcher repeats this message until the run is finished."""


AnyStimulus = (
    StartRun | TakeLead | Join | ReportBase | Beat | AskUnits | Leave | ConnectionClosed | ProcessEnded
    | SynchronizerUp | PushArrived | Merged | SnapshotWritten | LossMeasured | AskPart | Refused | Drain | AllEnded
    | PushTooLarge | SnapshotUnusable | ModelWritten | ClockSet | AllowStandbys | RegionsSeen | AccessShared
    | GossipShared | MessageRefused | Tick
)  # fmt: skip
