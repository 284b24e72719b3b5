"""Facts: what happened in a run. Only facts are journaled, and the durable state is computed from them.

The names of classes and fields are keys in events.jsonl, so they must not change.
"""

from __future__ import annotations

from plesio.core.shared_facts import Fact, LeaderElected, PeerRefused
from plesio.records import Contribution, Dataset, Span, Version
from plesio.training.core.spec import RunSpec


class RunStarted(Fact, frozen=True):
    """The run was created with these settings."""

    spec: RunSpec


class MemberJoined(Fact, frozen=True):
    """A learner joined, or joined again, under a new generation."""

    name: str
    generation: int
    incarnation: str  # the id of its process, such as `x`; `x.2` after this process has joined again twice
    owner: str = ""  # the digest of its proof; see names.py
    part: int | None = None  # which part of a stream it holds now; see stream_parts.py
    optimizers: str = ""  # see Join


class MemberEnded(Fact, frozen=True):
    """A learner left the run or was removed. If it joins again, its `generation` is higher."""

    name: str
    generation: int
    # 'left' (finished), 'exited' (failed), 'killed', 'silent', 'hung', 'diverged', 'replaced' (by a new process), or
    # 'rejoined' (the same process joins again, for example for the next phase)
    reason: str
    returned: tuple[Span, ...]  # units of the learner that are free again
    partial: tuple[Span, ...]  # units that the learner has pushed in part; they are never leased again
    done: bool = False  # see Leave
    was_first: bool = False  # whether the learner was `DurableRun.first`, and the run had merged a version


class ModelDeclared(Fact, frozen=True):
    """The run trains this model, and refuses any other."""

    signature: str  # digest of the names, shapes and dtypes of the model's parameters and buffers
    parameters: int


class DatasetDeclared(Fact, frozen=True):
    """The run trains on this dataset. Learners receive it in units."""

    dataset: Dataset


class UnitsLeased(Fact, frozen=True):
    """These units were leased to a learner. `request`: the number of the learner's request for units."""

    name: str
    generation: int
    spans: tuple[Span, ...]
    request: int


class ContributionAccepted(Fact, frozen=True):
    """The coordinator accepted this push. The push waits until its round closes."""

    contribution: Contribution


class ContributionVoided(Fact, frozen=True):
    """The coordinator refused an outdated push. `reason` is always 'stale'."""

    name: str
    generation: int
    push_seq: int  # not `seq`, because in events.jsonl that is the number of the journal entry
    returned: tuple[Span, ...]  # units of the push that are free again
    reason: str
    partial: tuple[Span, ...] = ()  # units of which an earlier push contains a part; they are never leased again


class RoundClosed(Fact, frozen=True):
    """A round closed. The synchronizer multiplies each push by its factor, and makes `version` from the sum."""

    version: Version
    strategy: str
    pushes: tuple[tuple[str, int, int], ...]  # (learner, generation, number) of each push in the round
    factors: tuple[float, ...]  # one for each push: its weight in the merge; see merge.py and `rounds._factors`
    contributors: int  # how many learners pushed in this round; with Free and Bounded: in the last few rounds
    live: int  # number of live learners
    tokens: int
    final: bool  # the run is over after this version
    steps: int = 0  # how many optimizer steps of all learners this version contains, since the run began
    donor: str = ""  # the learner that uploads this version as a state file; '' for none
    evaluator: str = ""  # the learner that measures the held-out loss of this version; '' for none
    ends: tuple[int, ...] = ()  # number of the last version in each finished phase; see Timeline
    averaging: bool = False  # whether plain averaging replaces the strategy's outer optimizer in this round
    chance: float = 0.0  # for the adaptive outer step; see `start.chance_cosine`
    seen: tuple[int, ...] = ()  # for a parameter server: how many steps the base of each push contains
    clocks: dict[str, int] = {}  # with the barrier Bounded: learner that takes part -> number of its merged pushes
    fastest_s: float = 0.0  # how long a step of the fastest learner takes; 0: unknown
    codec: str = ""  # the codec of this version, if it is not the run's usual one


class VersionMerged(Fact, frozen=True):
    """The synchronizer made this version. It is provisional until its snapshot is on disk."""

    version: Version


class VersionCommitted(Fact, frozen=True):
    """The snapshot of this version is on disk, so its units are done. `ledger_seq`: how many facts precede this fact."""

    version: Version
    snapshot: str
    digest: str
    ledger_seq: int


class RolledBack(Fact, frozen=True):
    """Provisional versions were lost, because the processes that held them were lost.

    The run continues from the committed version `to`, in a new lineage.
    """

    to: Version
    lineage: int
    returned: tuple[Span, ...]  # units that are free again
    reheld: tuple[Span, ...]  # units that stay leased; their learner still has the work, and will push it again
    voided: tuple[tuple[str, int, int], ...]  # (learner, generation, number) of each lost push
    partial: tuple[Span, ...] = ()  # units of which a committed push contains a part; they are never leased again
    planned: bool = False  # no process was lost: the new lineage begins because of WentBack
    with_learners: bool = False  # only learners held the versions, and these learners have ended; the synchronizer lives


class SynchronizerSeen(Fact, frozen=True):
    """A new synchronizer process connected."""

    incarnation: str


class RegionsChanged(Fact, frozen=True):
    """The run has one regional synchronizer for each entry of `regions`. `topology`: 'star', 'tree' or 'ring'."""

    regions: tuple[str, ...]
    topology: str


class SharedWritten(Fact, frozen=True):
    """The learner `name` wrote to a shared tensor with strong consistency. `process`, `request`: see AccessShared."""

    key: str
    version: int
    data: bytes
    name: str
    process: str
    request: int


class Evaluated(Fact, frozen=True):
    """The learner `by` measured the held-out loss of a version. `loss`: the value that the user's function returned."""

    version: Version
    loss: float
    by: str
    comparable: bool = True  # see LossMeasured


class MomentumRemoved(Fact, frozen=True):
    """A loss has risen from `lowest` to `loss`. After `version`, plain averaging replaces the outer optimizer."""

    version: Version
    which: str  # 'training' or 'held-out'
    lowest: float
    loss: float


class WorseThanBest(Fact, frozen=True):
    """At `version`, the newest held-out `loss` is above that of version number `best`, whose file is `snapshot`."""

    version: Version
    loss: float
    best: int
    best_loss: float
    snapshot: str


class WentBack(WorseThanBest, frozen=True):
    """The run continues with the model of its best version. Committed units are not leased again. RolledBack follows."""


class BestChosen(WorseThanBest, frozen=True):
    """The run's result is its best version instead of its last one. RunFinished follows."""


class IdenticalUpdates(Fact, frozen=True):
    """These learners compute identical updates, so they train on the same data. Journaled once in a run."""

    learners: tuple[str, ...]


class OtherSamples(Fact, frozen=True):
    """The data sets of these learners differ from the first learner's. Journaled again for each further learner."""

    learners: tuple[str, ...]


class PushRejected(Fact, frozen=True):
    """A push of this learner would have destroyed the model. MemberEnded follows."""

    name: str
    reason: str


class ClaimReduced(Fact, frozen=True):
    """A learner reported counts that cannot be true. Each step of such a push counts as `counted` tokens instead."""

    name: str
    tokens: int
    steps: int
    counted: int


class SnapshotLost(Fact, frozen=True):
    """A snapshot is damaged or missing.

    `used`: the earlier snapshot that the run has loaded instead. It is '' if the run needed the lost snapshot only to
    write its best model.
    """

    snapshot: str
    used: str
    units: int = 0  # how many applied units `used` lacks


class HighMomentum(Fact, frozen=True):
    """An optimizer of the learner `name` has a high momentum. With an outer momentum, it can make the training unstable.

    `averaging`: whether plain averaging replaces the outer optimizer from now on.
    This happens only if the outer optimizer is adaptive.
    """

    name: str
    momentum: float
    averaging: bool


Incident = PushRejected | ClaimReduced | SnapshotLost | HighMomentum


class ClockJumped(Fact, frozen=True):
    """The date and time of the coordinator's machine were changed by this many seconds."""

    by_s: float


class RunFinished(Fact, frozen=True):
    """The run is finished, and its model is on disk. `reason`: why it is over."""

    version: Version
    reason: str


AnyFact = (
    RunStarted | LeaderElected | MemberJoined | MemberEnded | ModelDeclared | DatasetDeclared | UnitsLeased
    | ContributionAccepted | ContributionVoided | RoundClosed | VersionMerged | VersionCommitted | RolledBack
    | SynchronizerSeen | Evaluated | IdenticalUpdates | OtherSamples | PeerRefused | RunFinished
    | MomentumRemoved | WentBack | BestChosen | Incident | ClockJumped | RegionsChanged | SharedWritten
)  # fmt: skip
