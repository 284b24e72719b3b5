"""The requests between ranks, fragment synchronizers and the run's synchronizer. A reply's result is its payload."""

from __future__ import annotations

import os
import struct
from ipaddress import ip_address
from typing import Annotated

import msgspec

from plesio.errors import CodecError
from plesio.training.core import names
from plesio.training.core.effects import CloseRound
from plesio.training.strategies.base import Kind, Strategy
from plesio.wire.calls import Buffer, CallProtocol
from plesio.wire.frames import Limits
from plesio.wire.typed import WireMessage

RANK, OWNER = "rank", "fragment"  # roles; a fragment synchronizer needs its own token, because it holds the model
OWN_RANK = "own rank"  # the role of a rank of the run's own learners; no guest has its token, so none can pose as its server
RANKS_VARIABLE, RANK_VARIABLE, HOST_VARIABLE = "PLESIO_RANKS", "PLESIO_RANK", "PLESIO_HOST"
TOKEN_VARIABLE, TOKEN_FILE = "PLESIO_FRAGMENT_TOKEN", "synchronizer-token"
MEETING_VARIABLE = "PLESIO_MEETING_SECRET"  # see Meet
AGREED_FILE = "fragments.json"  # in the run's folder: how the model is divided, until the run is resumed
RESTART = os.EX_TEMPFAIL  # the exit code of a rank that has lost another rank of its group
MAX_RANKS, CHUNK_BYTES = 64, 8 << 20
COPIES = 10  # of each parameter in a learner, at the peak: itself, its gradient, two states of Adam, and plesio's six
NO_PAYLOADS, WHOLE_FRAGMENTS = Limits(payload_bytes=0), Limits(payload_bytes=256 << 30)
CHUNKS = Limits(payload_bytes=2 * CHUNK_BYTES)  # compressed random bytes are a little larger
Rank = Annotated[int, msgspec.Meta(ge=0, lt=MAX_RANKS)]
Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]
SNAPSHOT = "snapshot", 0, 0
Key = tuple[str | int, ...]


def own_ranks_token(fragment_token: str) -> str:
    """Return the token of the role OWN_RANK at the run's synchronizer. No message may contain it."""
    return names.proof(fragment_token, "", names.OWN)


def for_fragments(own_ranks: str) -> str:
    """Return the token of the role OWN_RANK at a fragment synchronizer. `own_ranks`: the result of `own_ranks_token`.

    The two differ because a fragment synchronizer outlives the run's. A stranger on the run's free port could use it to
    answer a rank's handshake.
    """
    return names.proof(own_ranks, "", OWNER)


class Meet(WireMessage, frozen=True):
    """Rank to the run's synchronizer: tell me where the other ranks of this learner are. The reply is a Meeting."""

    learner: Annotated[str, msgspec.Meta(max_length=80)]
    rank: Rank
    port: Port
    torch_port: Port
    secret: Annotated[str, msgspec.Meta(max_length=80)] = ""  # only ranks with the same role and secret meet


class Meeting(msgspec.Struct, frozen=True):
    """The address of each rank, and the secret of this group. If `missing` says what the group waits for, ask again."""

    missing: str = ""
    addresses: tuple[tuple[str, int], ...] = ()
    torch_port: int = 0
    secret: str = ""


class Agree(WireMessage, frozen=True):
    """Rank to the run's synchronizer: return the texts under this key. If there are none, keep these."""

    key: Annotated[str, msgspec.Meta(pattern=r"\A(layouts|stages)\Z")]
    texts: tuple[str, ...]


class FindOwner(WireMessage, frozen=True):
    """Rank to the run's synchronizer: return the address of this fragment's synchronizer."""

    fragment: Rank


class RegisterOwner(WireMessage, frozen=True):
    """Fragment synchronizer to the run's synchronizer: I can hold this fragment."""

    fragment: Rank
    port: Port


class StorePiece(WireMessage, frozen=True):
    """Rank to its fragment's synchronizer: keep the payload, a piece of a push, until it is checked."""


class StoreStateChunk(WireMessage, frozen=True):
    """To a fragment synchronizer: the payload is the next chunk of a state file. The last one has the file's `name`."""

    first: bool
    name: Annotated[str, msgspec.Meta(max_length=64)] = ""


class FetchPiece(WireMessage, frozen=True):
    """Rank to its fragment's synchronizer: return a version's piece. `key`: ('change', lineage, number)."""

    key: tuple[str, int, int]


class FetchStateChunk(WireMessage, frozen=True):
    """To a fragment synchronizer: return a chunk of a state file, or b''. `key`: ('state', lineage, number), or SNAPSHOT."""

    key: tuple[str, int, int]
    offset: Annotated[int, msgspec.Meta(ge=0)]
    compressed: bool = False


class LoadFragment(WireMessage, frozen=True):
    """To a fragment synchronizer: forget everything. Then load the state file with this `name`, if one is given."""

    downlink: str
    name: str = ""


class CheckPiece(WireMessage, frozen=True):
    """To a fragment synchronizer: check its piece of a push, and keep the piece for the merge.

    The reply is empty, or a reason to refuse the push, such as values that are too large.
    `held`: the earlier pushes that are still needed. The synchronizer drops the pieces of the other earlier pushes.
    """

    digest: str
    push: tuple[str, int, int]
    kind: Kind
    cuts: tuple[int, ...]
    held: tuple[tuple[str, int, int], ...]


class MergePieces(WireMessage, frozen=True):
    """To a fragment synchronizer: make the next version. The reply is (kind, size in bytes).

    `history`: the numbers of the versions that the run may still offer to learners.
    """

    order: CloseRound
    strategy: Strategy
    history: tuple[int, ...]


class OfferState(WireMessage, frozen=True):
    """To a fragment synchronizer: offer your state to the ranks under this key."""

    key: tuple[str, int, int]


class CheckUpload(WireMessage, frozen=True):
    """To a fragment synchronizer: check that the state file with this name has this layout. `learner`: its sender."""

    name: str
    layout: str
    learner: str


class BeginSnapshot(WireMessage, frozen=True):
    """To a fragment synchronizer: make the state file SNAPSHOT, and return its size. It is kept until its end is fetched.

    `uploaded`: the file is the checked upload. `loads`: load that upload, too.
    """

    uploaded: bool = False
    loads: bool = False


class Deliver(WireMessage, frozen=True):
    """Rank to rank, without a reply: put the payload into the mailbox. `tensors`: decode it first."""

    key: Key
    tensors: bool = False


class SendPiece(WireMessage, frozen=True):
    """Rank 0 to a rank: give your piece of this message to your fragment's synchronizer. The reply is (digest, size)."""

    id: str


class PrepareVersion(WireMessage, frozen=True):
    """Rank 0 asks a rank to download and decode its piece of a version.

    `made`: the encoded VersionMade. `key`: identifies the piece; None if there is nothing to download.
    """

    ticket: int
    made: bytes
    key: tuple[str, int, int] | None


class Ping(WireMessage, frozen=True):
    """Asks another rank to show that it is alive.

    `leaves`: the sender's process ends now. `stops`: the sender asks to end the group's scripts.
    """

    leaves: bool = False
    stops: bool = False


REQUESTS = (
    Meet | Agree | FindOwner | RegisterOwner | StorePiece | FetchPiece | LoadFragment | CheckPiece | MergePieces | OfferState
    | CheckUpload | BeginSnapshot | StoreStateChunk | FetchStateChunk | Deliver | SendPiece | PrepareVersion | Ping
)  # fmt: skip
CALLS = CallProtocol(RANK, REQUESTS, patient=True)
_HEAD = struct.Struct("<II")


def pack_piece(data: Buffer, buffers: bytes = b"", rule: bytes = b"") -> bytes:
    """Return one rank's part of a push or a version. `buffers`, `rule`: see protocol.Push."""
    return b"".join([_HEAD.pack(len(buffers), len(rule)), buffers, rule, data])


def unpack_piece(piece: Buffer) -> tuple[memoryview, bytes, bytes]:
    """Return the arguments of `pack_piece`. Raises CodecError."""
    view = memoryview(piece)
    if len(view) < _HEAD.size:
        raise CodecError("a piece of the model has no header; use the same plesio version everywhere")
    buffers, rule = _HEAD.unpack_from(view)
    view = view[_HEAD.size :]
    return view[buffers + rule :], bytes(view[:buffers]), bytes(view[buffers : buffers + rule])


def reachable(host: str, run_host: str) -> str:
    """Return how to reach a process that the run's synchronizer sees at `host`. `run_host`: how to reach the run."""
    return run_host if ip_address(host).is_loopback else host
