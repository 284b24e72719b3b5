"""What the router and its replicas send to each other."""

from __future__ import annotations

from typing import Literal

import msgspec

from plesio.wire.typed import MessageTables, WireMessage

ROLE = "replica"
STREAM_WINDOW = 64  # a class's stream makes at most this many items that its client has not read yet
STREAM_BYTES = 256 << 10  # it also pauses while these items have this many bytes
MAX_RESULT_BYTES = 32 << 20

Kind = Literal["complete", "chat", "embed", "predict"]
# How a request ends. '': it goes on. 'invalid': the client has made a mistake. 'failed': the model has raised an exception.
# 'restart': the router must send the request again. 'unavailable': no replica can finish the request.
End = Literal["", "stop", "length", "invalid", "failed", "restart", "unavailable"]
ERRORS = ("invalid", "failed", "unavailable")


class ReplicaSettings(WireMessage, frozen=True, kw_only=True):
    """The first message to a replica. The fields are the options of `plesio serve`. `samples`: records as JSON.

    `stage`: this process's number among the `stages`. `folders`: the values of `model` and `tokenizer` that are folders on
    the machine of `plesio serve`.
    """

    model: str
    tokenizer: str = ""
    follow: str = ""
    follow_token: str = ""
    follow_tls: str = ""
    engine: str = "builtin"
    restart: bool = False
    int8: bool = False
    prune: float = 0.0
    samples: tuple[bytes, ...] = ()
    batch_tokens: int = 2048
    max_batch: int = 64
    stages: int = 1
    stage: int = 0
    link: str = "none"
    folders: tuple[str, ...] = ()


class Sampling(msgspec.Struct, frozen=True, array_like=True):
    """How a language model chooses its tokens. `max_tokens`: None means up to the end of the model's context."""

    max_tokens: int | None = None
    temperature: float = 0.0
    top_p: float = 1.0
    seed: int = 0
    stop: tuple[str, ...] = ()


class ServeRequest(WireMessage, frozen=True):
    """One request. `body` is JSON: a prompt, chat messages, a list of texts, or one record.

    If another replica has begun the request, `tokens` is its output so far, and `version` has made this output.
    `restarted`: the request has already begun again for a newer version, which it does only once.
    `cache_salt`: only requests with the same salt share the cached beginnings of their prompts.
    """

    id: int
    kind: Kind
    body: bytes
    stream: bool = False
    priority: int = 0
    sampling: Sampling = Sampling()
    version: str = ""
    tokens: tuple[int, ...] = ()
    restarted: bool = False
    cache_salt: str = ""


class CancelRequest(WireMessage, frozen=True):
    id: int


class StreamRead(WireMessage, frozen=True):
    """The client has read the first `count` items of its stream."""

    id: int
    count: int


class RequestOutput(msgspec.Struct, frozen=True, array_like=True):
    """The next part of an answer. `data`: text, JSON or float32 vectors; after an error, its message.

    `tokens`: if this replica is lost, another one uses them to continue after this part. For a language model, they are
        the ids of tokens. For a stream of items, they are the checksum of the item.
    `usage`: in the last part, the numbers of (prompt tokens, reused prompt tokens, generated tokens).
    """

    id: int
    version: str = ""
    data: bytes = b""
    tokens: tuple[int, ...] = ()
    end: End = ""
    usage: tuple[int, int, int] = (0, 0, 0)


def error_output(id: int, end: End, message: str) -> RequestOutput:
    return RequestOutput(id, data=message.encode(errors="replace"), end=end)


class ReplicaHello(WireMessage, frozen=True):
    name: str


class ReplicaStatus(WireMessage, frozen=True):
    """The heartbeat of a replica that is ready.

    `versions`: the model versions that it has, oldest first.
    `trouble`: why the replica does not serve the run's newest weights; '' if it does.
    `epoch`: increases each time the replica loses a stage; see StageChain.
    `switching`: whether a new version waits for the running streams to end. New streams must wait until then, too.
    """

    versions: tuple[str, ...]
    trouble: str = ""
    epoch: int = 0
    switching: bool = False


class ReplicaContents(WireMessage, frozen=True):
    """Sent before the first status. `checksums`: see contents.py."""

    checksums: dict[str, str]


class ReplicaOutputs(WireMessage, frozen=True):
    outputs: list[RequestOutput]


class ReplicaNote(WireMessage, frozen=True):
    """A message for the user. `fatal`: the replica cannot load the model, and ends."""

    text: str
    fatal: bool = False


class StepPlan(msgspec.Struct, frozen=True, array_like=True):
    """The input for one call of a language model. `spans` and `sampling` have one entry for each row of the cache.

    `spans`: the positions [start, stop) of the row's new tokens.
    `sampling`: how to choose the row's next token; None if that token is already known, as within a prompt.
    """

    spans: list[tuple[int, int]]
    tokens: list[int]
    sampling: list[Sampling | None]


CacheChange = tuple[Literal["resize", "copy", "clear"], tuple[int, ...]]  # a method of KeyValueCache, and its arguments


class StageStep(WireMessage, frozen=True):
    """A stage to the next one: change the cache of this lane, and then compute your part of this step."""

    epoch: int
    lane: int
    changes: list[CacheChange]
    plan: StepPlan
    activations: bytes = b""


class StageTokens(WireMessage, frozen=True):
    """The last stage to the first one: the result of a step; see `choose_tokens`."""

    epoch: int
    lane: int
    tokens: list[int]


class ResetStages(WireMessage, frozen=True):
    """To a first stage: another stage is lost, so drop all requests, and report this epoch."""

    epoch: int


ToReplica = ReplicaSettings | ServeRequest | CancelRequest | StreamRead | StageStep | StageTokens | ResetStages
_FromReplica = ReplicaHello | ReplicaContents | ReplicaStatus | ReplicaOutputs | ReplicaNote | StageStep | StageTokens
_tables = MessageTables({"down": ToReplica, "up": _FromReplica}, {})
encode, decode = _tables.encode, _tables.decode
