"""Effects: what the coordinator's decisions order its driver to do. Most effects are messages to send.

The driver may carry out an effect more than once without harm. "You" in a docstring means the receiver of the message.
"""

from __future__ import annotations

from plesio.core.shared_messages import Effect as Effect
from plesio.records import DataPosition, SharedEntry, Span, Version
from plesio.training.core.spec import RunSpec


class ToLearner(Effect, frozen=True):
    """A message to one generation of the learner `to`."""

    to: str
    generation: int


class WelcomeLearner(ToLearner, frozen=True):
    """To a learner: you have joined the run. `generation`: the number of this membership."""

    spec: RunSpec
    lineage: int
    position: DataPosition = DataPosition()  # where you continue in your data
    committed_position: DataPosition = DataPosition()  # replaces `position` if the run rolls back before you begin
    part: int | None = None  # which part of a stream you read, or NO_PART; None: an older coordinator
    live: int = 0  # how many learners the run has now; 0 if it has not merged a step yet


REWOUND = "the run has continued from an earlier state"
OTHER_MODEL = "brings another model than this run trains"  # learners recognize this refusal by these words


class SetFirst(ToLearner, frozen=True):
    """To a learner: `first` says whether you are the learner that prints and saves for the run.

    `epochs`: the first learner's script has ended by itself after this many data epochs; 0 if it has not.
    `died`: the former first learner has died, so files of its script may be missing.
    `saw_less`: a former first learner's script has ended by itself, and that learner had joined before this one.
    `terminated`: whether it has died of SIGTERM, so that its script's handler may have saved.
    """

    first: bool
    epochs: int = 0
    died: bool = False
    saw_less: bool = False
    terminated: bool = False


class RefuseJoin(Effect, frozen=True):
    """To a learner: you cannot join the run. `reason`: an error message for the user."""

    to: str
    incarnation: str
    reason: str


class GrantUnits(ToLearner, frozen=True):
    """To a learner: these units are leased to you. If `spans` is empty, no unit is free.

    `over`: a version that contains all units up to your `until_epoch`; do not wait for more units. If `over` is None and
    `spans` is empty, push your unsent work, and wait. `seed`: the seed with which all learners shuffle the samples.
    `dealt`: how many units of all data epochs have been leased so far. `capped`: true once any learner has sent
    `AskUnits.capped`. `pushed`: how many of the dealt units are in a push that the run has accepted.
    """

    request: int
    spans: tuple[Span, ...]
    over: Version | None = None
    seed: int = 0
    dealt: int = 0
    capped: bool = False
    pushed: int = 0


class EvaluatePart(ToLearner, frozen=True):
    """To a learner: measure this part of an evaluation.

    `part`: None if all parts are done. Then `weight` and `sums` are the totals; see AskPart.
    """

    evaluation: str
    part: int | None
    weight: float = 0.0
    sums: tuple[float, ...] = ()


class AnswerShared(ToLearner, frozen=True):
    """To a learner: the answer to AccessShared. `data`: the value, for a read. `error`: a message for the user, or ''."""

    request: int
    written: bool
    version: int
    data: bytes
    error: str


class PassOnShared(ToLearner, frozen=True):
    """To a learner: the answer to GossipShared, about a shared tensor with eventual consistency.

    `known`: for each writer, the newest stamp that the coordinator has. `entry`: an entry that the learner lacks, or None.
    """

    key: str
    request: int
    known: dict[str, int]
    entry: SharedEntry | None
    error: str


class DonateState(ToLearner, frozen=True):
    """To a learner: upload your base version; see StateUpload. To the synchronizer: accept the upload of this learner."""

    initial: bool  # the run has no version yet: upload the model as your script created it


class AnswerPush(ToLearner, frozen=True):
    """To a learner and to the synchronizer: the coordinator has refused this push."""

    seq: int
    reason: str  # a result of `rounds.refusal`, or 'generation': the push is from a generation that is over


class RollBack(ToLearner, frozen=True):
    """To a learner: all versions after `version` are lost, and the run continues from `version`."""

    lineage: int  # the lineage of all versions that the run makes from now on; see Version
    version: Version
    voided: tuple[int, ...]  # numbers of your pushes that were lost or refused
    committed_seq: int  # number of your newest push that a committed version contains


class Rejoin(ToLearner, frozen=True):
    """To a learner: your generation is over; drop your work and join again."""

    reason: str = "its generation was ended"


class Goodbye(ToLearner, frozen=True):
    """To a learner that asked to leave: you may exit."""


class EndRun(Effect, frozen=True):
    """To all processes: the run is finished."""

    version: Version
    reason: str


class WriteModel(Effect, frozen=True):
    """To the synchronizer: write the run's result to the disk. `version`: the last version, which is committed."""

    version: Version
    best: str = ""  # the snapshot of a better version, which is the run's result; '' if there is none
    digest: str = ""  # the digest of `best`


class LoadState(Effect, frozen=True):
    """To the synchronizer: load this snapshot, and continue in this lineage. `snapshot`: a file name; '' if none exists."""

    spec: RunSpec
    lineage: int
    version: Version | None
    snapshot: str
    learners: tuple[tuple[str, int], ...]  # (name, generation) of each learner that may push
    incarnations: tuple[str, ...] = ()  # the incarnations of these learners, in the same order
    ends: tuple[int, ...] = ()  # number of the last version in each finished phase; see Timeline
    steps: int = 0  # how many optimizer steps of all learners this version contains
    digests: dict[str, str] = {}  # name -> digest of the newest committed snapshots, oldest first


class Admit(Effect, frozen=True):
    """To the synchronizer: this is the learner's newest generation; refuse pushes of older ones."""

    name: str
    generation: int
    incarnation: str = ""


class Forget(Effect, frozen=True):
    """To the synchronizer: delete all that you know about this learner. If it joins again, treat it as a new one."""

    name: str


class CloseRound(Effect, frozen=True):
    """To the synchronizer: merge these pushes into this version. The fact RoundClosed describes the fields."""

    version: Version
    pushes: tuple[tuple[str, int, int], ...]
    factors: tuple[float, ...]
    contributors: int
    final: bool
    donor: str
    evaluator: str
    ends: tuple[int, ...] = ()
    steps: int = 0
    averaging: bool = False
    chance: float = 0.0
    seen: tuple[int, ...] = ()
    live: int = 0
    fastest_s: float = 0.0
    codec: str = ""


class TakeSnapshot(Effect, frozen=True):
    """To the synchronizer: write a snapshot of your newest version, which is `version` or a later one."""

    version: Version


AnyEffect = (
    WelcomeLearner | SetFirst | RefuseJoin | GrantUnits | EvaluatePart | DonateState | AnswerPush | RollBack | Rejoin
    | Goodbye | EndRun | LoadState | Admit | Forget | CloseRound | TakeSnapshot | WriteModel | AnswerShared | PassOnShared
)  # fmt: skip
TO_SYNCHRONIZER = (LoadState, Admit, Forget, CloseRound, TakeSnapshot, WriteModel)
