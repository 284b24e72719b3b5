"""The learner's codec thread: it encodes pushes, decodes versions, and keeps the encoding errors (residuals) of deltas."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from torch import Tensor

from plesio import codecs
from plesio.errors import CodecError
from plesio.records import Contribution, Version
from plesio.training import protocol as m
from plesio.training.inbox import Inbox
from plesio.training.learner.background import EventLoopThread
from plesio.training.learner.connection import LearnerConnection
from plesio.training.learner.feedback import UpdateEncoder
from plesio.training.regions import sums
from plesio.training.regions.messages import ShareWork
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.compression import compress, decompress
from plesio.training.tensors.flat import Layout, unpack_state
from plesio.training.tensors.updates import Update, Values
from plesio.training.tracing import Kind, SpanRecorder

DIVERGED = (
    "the training has diverged: the model's change contains NaN or Inf; check the loss, and lower the learning rate; the "
    "run's snapshots have earlier versions, and `plesio log` shows their losses"
)
FAST_BYTES_PER_S = 20e6  # over a link faster than this, a state file arrives earlier if it is not compressed


def decode_version(made: m.VersionMade, payload: bytes | memoryview, layout: Layout) -> Any:
    """Return the tensors in a version's payload; None if the version has none."""
    if made.kind == "state":
        return unpack_state(decompress(payload))
    return None if made.kind in ("same", "gap") else Update.from_bytes(payload).decode(layout)


class NewestParameters:
    """An event that brings a version's parameters to the main thread. While it waits, a newer version replaces them."""

    def __init__(self, made: m.VersionMade, value: Any) -> None:
        self.made = made
        self.value = value


class CodecThread:
    """The thread that owns the codec's state and the packets (encoded bytes) of all pushes in flight.

    It puts events for the main thread into `events`. An error becomes (error, None). A version becomes
    (VersionMade, decoded payload); but if the payload consists of all parameters, it becomes (NewestParameters, None).
    While this event waits, newer parameters replace those in it, so that versions do not pile up.
    """

    def __init__(self, connection: LearnerConnection, events: Inbox, layout: Layout) -> None:
        self.layout = layout
        self.connection = connection
        self.events = events
        self.spans = SpanRecorder()  # timed spans of this thread
        self.packets: dict[int, bytes] = {}  # `seq` of a push in flight -> its encoded bytes
        self.encoder: UpdateEncoder | None = None
        self._codec: tuple[str, bool] | None = None  # (text, deltas) of the last call of `set_codec`
        self._encoded_s = 0.0  # when the encoding of the last push began; 0: there was no push yet
        self._residuals: list[Values] = []  # the encoding errors of all deltas since `take_residuals`
        self._newest: NewestParameters | None = None  # the object that waits in `events`, if any
        self._lock = threading.Lock()  # protects _residuals and _newest
        self._thread = EventLoopThread("plesio-codec", self._report)
        self._thread.start()

    def set_codec(self, text: str, deltas: bool) -> None:
        """Use the codec `text`, such as 'int8', for all later pushes. Raises UserError if `text` is no codec.

        `deltas`: true for deltas, false for gradients.
        """
        if (text, deltas) != self._codec:
            self._codec = text, deltas
            self._thread.call(setattr, self, "encoder", UpdateEncoder(text, deltas, self.layout))

    def push(self, push: Contribution, value: Values, own_buffers: bytes, rule: bytes, fragment: int | None = None) -> None:
        """Encode a gradient or delta with `push.codec`, and send it; see `LearnerConnection.push`. Overwrites `value`."""
        self._submit(self._push, push, value, own_buffers, rule, fragment)

    def share(self, request: ShareWork, work: Tensor) -> None:
        """Encode the learner's unmerged work, a flat tensor, and send it to the regional synchronizer."""
        self._submit(lambda: self.connection.share(request, sums.encode(work, request.codec).to_bytes()))

    def upload(self, version: Version, pack: Callable[[], bytes], width: int) -> None:
        """Send a state file of `version` to the synchronizer. `pack`: returns its bytes; runs on the codec thread.

        `width`: see `compress`.
        """

        def send() -> None:
            began_s = time.monotonic()
            data = pack()
            if self.connection.bytes_per_s() < FAST_BYTES_PER_S:
                data = compress(data, width)
            self.spans.add(Kind.ENCODE, began_s, time.monotonic() - began_s)
            self.connection.upload(version, data)

        self._submit(send)

    def receive(self, made: m.VersionMade, payload: memoryview | None) -> None:
        """Decode a version and put it into `events`. Any thread may call this."""
        self._submit(self._decode, made, payload)

    def take(self, event: NewestParameters) -> tuple[m.VersionMade, Any]:
        """Return (message, parameters) of the version in this event. Versions that arrive later get a new event."""
        with self._lock:
            if self._newest is event:
                self._newest = None
        return event.made, event.value

    def take_residuals(self) -> list[Values]:
        """Return the encoding errors of all deltas since the last call."""
        with self._lock:
            found, self._residuals = self._residuals, []
        return found

    def drop_packets(self, seqs: Iterable[int]) -> None:
        """Drop the packets of pushes that were merged, refused or rolled back."""
        for seq in seqs:
            self.packets.pop(seq, None)

    def reset_encoder(self) -> bool:
        """Wait until the thread has done all its work. Then drop the codec's state. Returns whether it had a residual."""
        self.wait()
        return self.encoder is not None and self.encoder.reset()

    def reset(self) -> None:
        """Drop the residual, the packets and the waiting parameters, because the learner joins the run again."""
        self.reset_encoder()
        self._encoded_s = 0.0
        self.packets.clear()
        with self._lock:
            self._newest, self._residuals = None, []

    def wait(self) -> None:
        """Wait until the thread has done all work that it was given."""
        self._thread.wait()

    def stop(self) -> None:
        """Let the thread do all work that it was given, and then end it. Returns when it has ended."""
        self._thread.stop(timeout_s=None)

    def _push(self, push: Contribution, value: Values, own_buffers: bytes, rule: bytes, fragment: int | None) -> None:
        assert self.encoder is not None
        began_s = time.monotonic()
        link = None
        if self.encoder.varies and self._encoded_s and (bytes_per_s := self.connection.bytes_per_s()):
            link = codecs.LinkEstimate(bytes_per_s, began_s - self._encoded_s)
        self._encoded_s = began_s
        try:
            update, residual = self.encoder.encode(value, link, push.codec)
        except CodecError as error:
            if all(part.isfinite().all() for (part,) in value.beside()):
                raise
            raise CodecError(DIVERGED) from error
        finite = (*map(codecs.is_finite, update.packets.values()), *(x.values.isfinite().all() for x in value.rows.values()))
        if not all(finite):  # the synchronizer would refuse this push
            raise CodecError(DIVERGED)
        data = update.to_bytes()
        if residual is not None:
            with self._lock:
                self._residuals.append(residual)
        self.packets[push.seq] = data
        self.spans.add(Kind.ENCODE, began_s, time.monotonic() - began_s, push.seq)
        push = msgspec.structs.replace(push, digest=digest(data), size_bytes=len(data))
        self.connection.push(m.Push(push, own_buffers, rule), data, fragment)

    def _decode(self, made: m.VersionMade, payload: memoryview | None) -> None:
        began_s = time.monotonic()
        value = decode_version(made, payload or b"", self.layout)
        self.spans.add(Kind.DECODE, began_s, time.monotonic() - began_s, made.version.number)
        if made.kind != "params":
            self.events.put((made, value))
            return
        with self._lock:
            newest = self._newest
            if newest is not None and newest.made.version.lineage == made.version.lineage:
                newest.made, newest.value = made.replacing(newest.made), value
            else:
                self._newest = NewestParameters(made, value)
                self.events.put((self._newest, None))

    def _submit(self, function: Callable[..., None], *args: Any) -> None:
        """Let the codec thread call a function. If the call fails, `events` gets the exception, for the main thread."""

        def run() -> None:
            try:
                function(*args)
            except Exception as error:  # any error, because nothing else would report it
                self._report(error)

        self._thread.call(run)

    def _report(self, error: Exception) -> None:
        self.events.put((error, None))
