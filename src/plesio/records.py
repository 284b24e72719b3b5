"""Records that several packages share: units of data, versions of the model and pushes."""

from __future__ import annotations

from typing import Annotated

import msgspec

PushId = tuple[str, int, int]  # (contributor, generation, seq)


class Span(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True):
    """The units from `start` to `stop` - 1 of a data epoch. A unit is a range of samples."""

    epoch: int
    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start


class Version(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True):
    """A version of the model. Each roll-back starts a new lineage. The numbers of committed versions only increase."""

    lineage: int
    number: int


class Fragment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Part number `index` of a model that is cut into `of` parts. `index` None: all parts."""

    index: int | None
    of: int


WHOLE = Fragment(None, 1)

NO_PART = -1  # the part of a learner that has joined while other learners had all parts of the stream
MOST_LOADERS = 16  # in a DataPosition, all further loaders share the last entry
MOST_BATCHES = 4096.0  # the most batches in one step; a huge number would keep a late learner skipping for ever
BatchCount = Annotated[float, msgspec.Meta(ge=0, le=MOST_BATCHES)]
StepCount = Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


class DataPosition(msgspec.Struct, frozen=True, array_like=True):
    """How far a learner has read loaders that the coordinator does not deal, such as a stream.

    `steps`: how many optimizer steps lie before the position. None: continue at the mean of all learners' steps.
    `batches`: for each of the script's loaders, the mean number of batches in a step; 0: unknown.
    `idle`: for each loader, the share of the steps in its passes that took only other loaders' batches.
    `used`: for each loader, how many of the steps took its batches; empty if that is unknown.
    `equal_steps`: replaces `steps` if the coordinator deals a loader, but all learners take equally many steps.
    `slack`: by how many steps the complete parts of a stream can differ so far. None: `run.step` may end the script.
    `padding`: how many of `steps` were never taken, because a stream ended before the epoch's planned length.
    """

    steps: StepCount | None = None
    batches: Annotated[tuple[BatchCount, ...], msgspec.Meta(max_length=MOST_LOADERS)] = ()
    idle: Annotated[tuple[Annotated[float, msgspec.Meta(ge=0, le=1)], ...], msgspec.Meta(max_length=MOST_LOADERS)] = ()
    used: Annotated[tuple[StepCount, ...], msgspec.Meta(max_length=MOST_LOADERS)] = ()
    equal_steps: StepCount | None = None
    slack: StepCount | None = None
    padding: StepCount = 0


class Contribution(msgspec.Struct, frozen=True, array_like=True):
    """Describes a push: a learner sends an update of the model. The update's bytes follow in the same message."""

    run: str
    contributor: str  # the learner's name
    generation: int  # increases each time that the learner joins the run
    seq: int  # counts the learner's pushes in this generation, from 1
    bases: tuple[Version, ...]  # for each fragment of the model, the version from which the learner trained
    tokens: int
    steps: int
    ended: tuple[Span, ...] = ()  # units that the learner has finished since its last push
    begun: tuple[Span, ...] = ()  # units that the learner has trained since its last push, but not finished
    codec: str = "none"
    digest: str = ""
    size_bytes: int = 0
    step_s: float = 0.0  # how long one training step takes; the coordinator estimates from it how long a round may wait
    continued: tuple[Span, ...] = ()  # units in `ended` and `begun` of which an earlier push contains the first part
    weight: float = 0.0  # the push's weight in the mean gradient of all learners; 0: use `tokens` as the weight
    last: bool = False  # The learner has no more work until it gets new units, so no round waits for it.
    loss: float | None = None  # the mean training loss of the steps; None: the script has reported none
    seen: int = 0  # how many steps of all learners the base contains
    momentum: float = 0.0  # with a delta: the highest momentum of the learner's optimizers
    position: DataPosition | None = None  # after the push's last step; None if the script needs none

    @property
    def id(self) -> PushId:
        """The push's identity within its run."""
        return self.contributor, self.generation, self.seq

    @property
    def base(self) -> Version:
        """The oldest version in `bases`."""
        return min(self.bases)


class SharedEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True):
    """What one learner has written to a tensor with eventual consistency. A later write has a higher `stamp`."""

    stamp: int
    writer: Annotated[str, msgspec.Meta(max_length=80)]
    data: bytes


class Dataset(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The samples on which a run trains. A learner gets units of `unit_size` samples. `epochs`: 0 means endless.

    All learners shuffle the samples with the `seed` of the learner that asked for units first. `check`: a checksum of two
    samples, by which the coordinator finds learners with a different data set; 0: unknown.
    """

    n_samples: int
    unit_size: int
    epochs: int
    seed: int = 0
    check: int = 0

    @property
    def units(self) -> int:
        """The number of units in one epoch."""
        return -(-self.n_samples // self.unit_size)
