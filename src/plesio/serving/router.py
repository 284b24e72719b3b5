"""Decides which replica runs each request, and continues the requests of a lost replica on another one. Pure.

The router remembers what each request has produced so far. See docs/decisions/0030-serving.md.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection
from dataclasses import dataclass, field

from msgspec.structs import replace

from plesio.serving.messages import (
    ERRORS,
    STREAM_BYTES,
    STREAM_WINDOW,
    CancelRequest,
    RequestOutput,
    ServeRequest,
    StreamRead,
    ToReplica,
    error_output,
)

MAX_REQUESTS, MAX_TOKENS = 256, 2_000_000  # a replica with this much work gets no further request
DEFAULT_TOKENS = 256  # the assumed length of an answer without `max_tokens`
SUSPECT = 2  # after this many lost replicas in a row, no further request begins beside a request until it has an output
# After GIVE_UP losses, a request fails if the last replica had got no other request since its start. Otherwise another
# request may be the cause, even a cancelled or finished one. Then the request waits for a new replica, up to NO_REPLICA_S.
GIVE_UP = 3
# A replica hangs if it is silent for SILENT_FACTOR times its longest silence so far, and at least for SILENT_S.
SILENT_S, FIRST_SILENT_S, SILENT_FACTOR = 10.0, 300.0, 10.0
IDLE_SILENT_S = 3.0  # an idle replica sends its status every second
VERSION_S = 5.0  # how long a stream waits for a replica with its version
NO_REPLICA_S = 120.0  # how long requests wait while no replica is ready
LOAD_S = 300.0  # see LoadLimit


class LoadLimit:
    """Limits the time for a replica's restart: LOAD_S, or SILENT_FACTOR times the longest load so far if that is more."""

    def __init__(self) -> None:
        self._limit_s = LOAD_S

    def on_ready(self, loading_s: float) -> None:
        self._limit_s = max(self._limit_s, SILENT_FACTOR * loading_s)

    def expire(self, loading_s: float) -> bool:
        """Return whether a restarted replica must be replaced. If so, double the limit, because it may only be slow."""
        expired = loading_s > self._limit_s
        self._limit_s *= 2 if expired else 1
        return expired


@dataclass
class RoutedRequest:
    """A request and its output so far. `parts`: the data of a request that is not streamed."""

    request: ServeRequest
    size: int  # its work, estimated in tokens
    replica: str = ""
    version: str = ""
    tokens: list[int] = field(default_factory=list)
    parts: list[bytes] = field(default_factory=list)
    losses: int = 0  # how many replicas it has lost since its last output
    answered: bool = False  # whether its current replica has sent an output for it
    read: int = 0  # how many items of the stream the client has read
    read_bytes: int = 0  # the size of those of them that the replica does not know of
    waited_s: float = 0.0  # for a replica with its version
    wants_new_s: float = 0.0  # how much longer it waits for a replica that has got no request yet


@dataclass
class ReadyReplica:
    versions: tuple[str, ...]
    requests: dict[int, RoutedRequest] = field(default_factory=dict)
    load: int = 0  # the sum of the requests' sizes
    suspect: int = -1  # the request that keeps further ones away
    assigned: int = 0  # how many requests it has got since its start
    silent_s: float = 0.0
    has_answered: bool = False
    switching: bool = False  # see ReplicaStatus


class RequestRouter:
    """Owns all unfinished requests. Its owner calls `dispatch` after some changes, and empties `sends` and `answers`."""

    def __init__(self) -> None:
        self.requests: dict[int, RoutedRequest] = {}
        self.replicas: dict[str, ReadyReplica] = {}
        self.sends: list[tuple[str, ToReplica]] = []  # (replica, message)
        self.answers: list[RequestOutput] = []  # for clients
        self.replayed = 0
        self._waiting: list[tuple[int, int, int]] = []  # a heap of (-losses of a suspect, -priority, id)
        self._longest_silence_s = 0.0
        self._first_silence_s: float | None = None  # the longest silence before a replica's first answer
        self._has_later_answer = self._has_hung = False  # see `_patience_s`
        self._no_replica_s = 0.0

    def submit(self, request: ServeRequest) -> None:
        generates = request.kind in ("complete", "chat")
        size = len(request.body) // 4 + 1 + generates * min(request.sampling.max_tokens or DEFAULT_TOKENS, 1 << 16)
        self.requests[request.id] = routed = RoutedRequest(request, size)
        self._enqueue(routed)

    def cancel(self, id: int) -> None:
        """Forget a request, and stop its work. Does nothing if the request has ended."""
        if (routed := self.requests.pop(id, None)) is None:
            return
        if routed.replica:
            self.sends.append((routed.replica, CancelRequest(id)))
            self._detach(routed)
        elif len(self._waiting) > 2 * len(self.requests):
            self._waiting = sorted(entry for entry in self._waiting if entry[2] in self.requests)

    def read(self, id: int, size_bytes: int = 0) -> None:
        """Record that the client has read one more item of a stream. The items come from a user's class that is served."""
        if (routed := self.requests.get(id)) is not None:
            routed.read += 1
            routed.read_bytes += size_bytes
            if routed.replica and (routed.read % (STREAM_WINDOW // 2) == 0 or routed.read_bytes >= STREAM_BYTES // 2):
                routed.read_bytes = 0
                self.sends.append((routed.replica, StreamRead(id, routed.read)))

    def end_all(self, why: str) -> None:
        """Let all requests fail, and stop their work."""
        for id in list(self.requests):
            self.cancel(id)
            self.answers.append(error_output(id, "unavailable", why))

    def on_status(self, name: str, versions: tuple[str, ...], switching: bool = False) -> None:
        replica = self.replicas.setdefault(name, ReadyReplica(versions))
        replica.versions, replica.switching = versions, switching
        self._heard(replica)

    def on_outputs(self, name: str, outputs: list[RequestOutput]) -> None:
        if (replica := self.replicas.get(name)) is None:
            return
        if not replica.has_answered and any(output.end not in ERRORS for output in outputs):
            self._first_silence_s = max(self._first_silence_s or 0.0, replica.silent_s)
        if any(output.end not in (*ERRORS, "restart") for output in outputs):  # a first stage sends these without the others
            self._heard(replica)
            self._has_later_answer |= replica.has_answered
        for output in outputs:
            replica.has_answered |= output.end not in ERRORS
            if (routed := replica.requests.get(output.id)) is not None:  # otherwise the request was cancelled
                self._on_output(replica, routed, output)

    def on_lost(self, name: str) -> None:
        """Requeue the requests of a replica that has died or hangs."""
        if (replica := self.replicas.pop(name, None)) is None:
            return
        for routed in replica.requests.values():
            routed.replica = ""
            routed.losses += 1
            if routed.losses >= GIVE_UP and replica.assigned == 1:
                why = f"{routed.losses} replicas in a row died or hung while they ran this request; see the replicas' logs"
                self._end(error_output(routed.request.id, "failed", why))
            else:
                self.replayed += 1
                routed.wants_new_s = NO_REPLICA_S if routed.losses >= GIVE_UP else 0.0
                self._enqueue(routed)

    def tick(self, elapsed_s: float) -> list[str]:
        """Let time pass. Return the replicas that hang; the owner must end them, and call `on_lost`."""
        self._no_replica_s = 0.0 if self.replicas else self._no_replica_s + elapsed_s
        for routed in [routed for routed in self.requests.values() if not routed.replica]:
            routed.wants_new_s -= elapsed_s
            gone = self.replicas and not self._with_version(routed)
            routed.waited_s = routed.waited_s + elapsed_s if gone else 0.0
            if gone and not routed.request.stream:  # its client has seen nothing, so any version can begin it again
                self._discard_output(routed)
            elif routed.waited_s > VERSION_S:
                why = (
                    f"this stream's replica is lost, and no other has version {routed.version}; send the request again"
                )
                self._end(error_output(routed.request.id, "unavailable", why))
            elif self._no_replica_s > NO_REPLICA_S:
                self._end(
                    error_output(routed.request.id, "unavailable", "no replica is ready; see /health, and try later")
                )
        for replica in self.replicas.values():
            replica.silent_s += elapsed_s
        hanging = [name for name, replica in self.replicas.items() if replica.silent_s > self._patience_s(replica)]
        self._has_hung |= any(self.replicas[name].requests for name in hanging)
        return hanging

    def dispatch(self, congested: Collection[str] = ()) -> None:
        """Give each waiting request to the replica with the fewest waiting tokens, while replicas have room.

        `congested`: replicas that have many bytes left to read, such as the bodies of cancelled requests. They get none.
        """
        skipped = []
        while self._waiting:
            if (routed := self.requests.get(self._waiting[0][2])) is None:
                heapq.heappop(self._waiting)
                continue
            free = [name for name, x in self.replicas.items() if name not in congested and self._has_room(x, routed)]
            if routed.wants_new_s > 0:
                free = [name for name in free if not self.replicas[name].assigned]
            elif not free:
                break
            entry = heapq.heappop(self._waiting)
            if routed.version:
                if not routed.request.stream and not self._with_version(routed):
                    self._discard_output(routed)
                free = [name for name in self._with_version(routed) if name in free]
            if routed.request.stream:
                free = [name for name in free if not self.replicas[name].switching] or free
            free = [name for name in free if not self._is_unresponsive(self.replicas[name])] or free
            if free:
                self._assign(routed, min(free, key=lambda name: self.replicas[name].load))
            else:
                skipped.append(entry)
        for entry in skipped:
            heapq.heappush(self._waiting, entry)

    def _has_room(self, replica: ReadyReplica, routed: RoutedRequest) -> bool:
        if replica.suspect >= 0 or len(replica.requests) >= MAX_REQUESTS or replica.load >= MAX_TOKENS:
            return False
        return routed.losses < SUSPECT or all(other.answered for other in replica.requests.values())

    def _is_unresponsive(self, replica: ReadyReplica) -> bool:
        """Return whether a replica has been silent for longer than its requests can explain."""
        return replica.silent_s > (max(SILENT_S, 2 * self._longest_silence_s) if replica.requests else IDLE_SILENT_S)

    def _with_version(self, routed: RoutedRequest) -> list[str]:
        return [name for name, x in self.replicas.items() if not routed.version or routed.version in x.versions]

    def _assign(self, routed: RoutedRequest, name: str) -> None:
        replica, request = self.replicas[name], routed.request
        routed.replica, routed.answered, routed.wants_new_s = name, False, 0.0
        replica.assigned += 1
        replica.requests[request.id] = routed
        replica.load += routed.size
        if routed.losses >= SUSPECT:
            replica.suspect = request.id
        if routed.version:
            request = replace(request, version=routed.version, tokens=tuple(routed.tokens))
        self.sends.append((name, request))
        if routed.read:
            self.sends.append((name, StreamRead(request.id, routed.read)))

    def _on_output(self, replica: ReadyReplica, routed: RoutedRequest, output: RequestOutput) -> None:
        if output.end == "restart":
            self._detach(routed)
            routed.request = replace(routed.request, restarted=True)
            if not routed.request.stream:
                self._discard_output(routed)
            self._enqueue(routed)
        elif output.end:
            self._detach(routed)
            joins = routed.parts and output.end not in ERRORS
            self._end(replace(output, data=b"".join([*routed.parts, output.data])) if joins else output)
        else:
            routed.version, routed.losses, routed.answered = output.version, 0, True
            routed.tokens += output.tokens
            if replica.suspect == output.id:
                replica.suspect = -1
            if routed.request.stream:
                self.answers.append(output)
            else:
                routed.parts.append(output.data)

    def _discard_output(self, routed: RoutedRequest) -> None:
        routed.version, routed.tokens, routed.parts = "", [], []

    def _enqueue(self, routed: RoutedRequest) -> None:
        losses = routed.losses if routed.losses >= SUSPECT else 0
        heapq.heappush(self._waiting, (-losses, -routed.request.priority, routed.request.id))

    def _detach(self, routed: RoutedRequest) -> None:
        replica, id = self.replicas[routed.replica], routed.request.id
        del replica.requests[id]
        replica.load -= routed.size
        if replica.suspect == id:
            replica.suspect = -1
        routed.replica = ""

    def _end(self, output: RequestOutput) -> None:
        del self.requests[output.id]
        self.answers.append(output)

    def _heard(self, replica: ReadyReplica) -> None:
        if replica.has_answered:  # the first call of a model often compiles it, and says nothing about later calls
            self._longest_silence_s = max(self._longest_silence_s, replica.silent_s)
        replica.silent_s = 0.0

    def _patience_s(self, replica: ReadyReplica) -> float:
        """Return how long a replica may be silent. A request that has lost a replica gets more time: it may be slow."""
        usual_s = max(SILENT_S, SILENT_FACTOR * self._longest_silence_s)
        if not replica.has_answered:
            first_s = self._first_silence_s
            usual_s = max(usual_s, FIRST_SILENT_S if first_s is None else SILENT_FACTOR * first_s)
        elif self._has_hung or not self._has_later_answer:  # all calls of the model may be as slow as its first one
            usual_s = max(usual_s, 2 * (self._first_silence_s or 0.0))
        return usual_s * 4.0 ** min(SUSPECT, max((routed.losses for routed in replica.requests.values()), default=0))
