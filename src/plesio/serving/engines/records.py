"""The engine for a function or a class that `plesio map` also takes. A class with `stream(record)` can stream."""

from __future__ import annotations

import sys
import time
import traceback
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

import msgspec
import numpy as np

from plesio import torch_modules
from plesio.batch import results, work
from plesio.processes.broken_gpu import is_gpu_broken
from plesio.serving.batching import WaitingRecord, next_batch
from plesio.serving.engines.base import InvalidRequest
from plesio.serving.engines.isolation import StreamThread, is_free, locks_of
from plesio.serving.messages import (
    MAX_RESULT_BYTES,
    STREAM_BYTES,
    STREAM_WINDOW,
    ReplicaSettings,
    RequestOutput,
    ServeRequest,
    error_output,
)

STEP_S = 0.005  # a step calls a function for single records until this time has passed
POSTPONED_S = 0.1  # likewise for postponed requests; the router takes a long step for a hang
MAX_ITEMS = 1_000_000  # the router keeps a checksum of each item of a stream
MAX_LOGGED = 100  # different stacks of failed requests
REBUILT = (
    "your class has replaced {} with a module that has other weights than the run's, so answers name a wrong version; "
    "build the module only once, in `setup`"
)
OVERWRITTEN = (
    "your class has overwritten the run's weights in {!r}, so answers name a wrong version; load no checkpoint after `setup`"
)
_END = object()


@dataclass
class RecordJob:
    """A request that is not streamed. `results`: the encoded results so far, by the index of their records."""

    request: ServeRequest
    count: int
    tokens: int
    results: dict[int, bytes] = field(default_factory=dict)


@dataclass
class RecordStream:
    """A streamed request. `made`: how many items it has made, with those that only repeat a lost replica's items."""

    request: ServeRequest
    items: Generator[Any]
    made: int = 0
    read: int = 0
    unread: dict[int, int] = field(default_factory=dict)  # index of an item that the client has not read -> its bytes
    thread: StreamThread = field(default_factory=StreamThread)
    locks: list[Any] = field(default_factory=list)  # the user's locks that it has held at its last `yield`

    @property
    def has_room(self) -> bool:
        return self.made < self.read + STREAM_WINDOW and sum(self.unread.values()) < STREAM_BYTES


class RecordEngine:
    """An `Engine` that calls the user's object `model`. `modules`: its torch modules, which `update` changes in place.

    A new version waits for the running streams, and for requests that have a part of their results. Meanwhile, only
    requests with a single record can begin. The engine calls `on_switch` after the modules have got a new version.
    While a stream holds one of the user's locks, only this stream runs, because another request could wait for the lock.
    """

    def __init__(
        self, model: Any, modules: Sequence[Any], version: str, settings: ReplicaSettings,
        on_switch: Callable[[], None] = lambda: None,
    ) -> None:  # fmt: skip
        self._on_switch = on_switch
        self.model = model
        self.modules = modules
        self._attributes = self._checked = torch_modules.attributes(model)
        self._watch = torch_modules.ParameterWatch(modules if settings.follow else ())
        self._rebuilt = self._overwritten = ""  # see `trouble`
        self._has_recovered = False  # whether a new version has replaced weights that the class had overwritten
        self.version = version
        self.settings = settings
        self._batched = work.BatchedFunction(lambda records: model.batch(records))
        self._jobs: dict[int, RecordJob] = {}
        self._streams: dict[int, RecordStream] = {}
        self._waiting: list[WaitingRecord] = []
        self._next: tuple[str, Sequence[Any]] | None = None
        self._locks = locks_of(model) if hasattr(model, "stream") else []
        self._holder: RecordStream | None = None  # the stream that holds a lock
        self._cancelled: list[RecordStream] = []  # not yet closed, because their `finally` may need that lock
        self._postponed: dict[int, ServeRequest] = {}  # by id; the user's `tokens` may need that lock, too
        self._logged: set[str] = set()

    @property
    def versions(self) -> tuple[str, ...]:
        return (self.version,)

    @property
    def trouble(self) -> str:
        """A warning if the user's class has replaced or overwritten the run's weights; otherwise ''."""
        return self._rebuilt or (self._overwritten and OVERWRITTEN.format(self._overwritten))

    @property
    def busy(self) -> bool:
        if self._holder is not None and all(map(is_free, self._holder.locks)):  # another thread has released them
            self._holder.locks, self._holder = [], None
        if self._holder is None and (self._postponed or self._cancelled):
            return True
        return bool(self._can_switch() or self._runnable_records() or self._runnable_streams())

    def submit(self, request: ServeRequest) -> None:
        if request.kind not in ("embed", "predict"):
            raise InvalidRequest("this model generates no text; use /predict or /v1/embeddings")
        if request.kind == "embed" and not getattr(self.model, "embeds", True):
            raise InvalidRequest("this model classifies texts, and makes no embeddings; use /predict")
        body = msgspec.json.decode(request.body)
        if request.stream:
            if not hasattr(self.model, "stream"):
                raise InvalidRequest("this model has no method stream(record); omit `stream`")
            self._streams[request.id] = RecordStream(request, self._items(body))
            return
        if not hasattr(self.model, "batch") and not callable(self.model):
            raise InvalidRequest("this model only streams; use /predict?stream=true")
        if self._holder is not None:
            self._postponed[request.id] = request
            return
        values, now_s = body if request.kind == "embed" else [body], time.monotonic()
        records = [
            WaitingRecord(self._tokens(value, request, index), request.id, index, request.priority, now_s, value)
            for index, value in enumerate(values)
        ]
        self._jobs[request.id] = RecordJob(request, len(records), sum(record.tokens for record in records))
        self._waiting += records

    def cancel(self, id: int) -> None:
        self._postponed.pop(id, None)
        if self._jobs.pop(id, None) is not None:
            self._waiting = [record for record in self._waiting if record.id != id]
        if (stream := self._streams.pop(id, None)) is not None:
            self._cancelled.append(stream)
            self._holder = None if stream is self._holder else self._holder
            self._close_cancelled()

    def _close_cancelled(self) -> None:
        while self._cancelled and self._holder is None:
            stream = self._cancelled.pop()  # a cancelled holder is the last one
            work.call_one(stream.thread.call, stream.items.close)
            stream.thread.close()

    def allow(self, id: int, count: int) -> None:
        if (stream := self._streams.get(id)) is not None:
            stream.read, stream.unread = count, {index: size for index, size in stream.unread.items() if index >= count}

    @property
    def switching(self) -> bool:
        return self._next is not None and not self._can_switch()

    def update(self, version: str, modules: Sequence[Any]) -> None:
        self._next = version, modules

    def step(self) -> list[RequestOutput]:
        if self._next is not None and self._can_switch():
            (self.version, new_modules), self._next = self._next, None
            for module, new in zip(self.modules, new_modules, strict=True):
                for target in (module, *self._replacements(module)):
                    torch_modules.copy_version(new, target)
            self._checked = {}
            self._on_switch()
            self._watch = torch_modules.ParameterWatch(self.modules)
            if self._overwritten and not self._has_recovered:  # the second time, the class will do it with each version
                self._overwritten, self._has_recovered = "", True
        outputs = self._submit_postponed()
        outputs += self._run_batch(records) if (records := self._runnable_records()) else []
        for stream in self._runnable_streams():
            if (self._holder is None or stream is self._holder) and (output := self._advance(stream)):
                outputs.append(output)
        self._close_cancelled()
        if self.settings.follow:
            self._check_replacements()
            self._overwritten = self._overwritten or self._watch.overwritten()
        return outputs

    def _check_replacements(self) -> None:
        """Set `trouble` while the user's object has a module with other weights in place of a followed one."""
        before, self._checked = self._checked, torch_modules.attributes(self.model)
        if any(self._checked.get(name) is not before.get(name) for name in self._attributes):
            known = set(map(id, self._attributes.values()))
            new = ((name, x) for name, x in self._checked.items() if name in self._attributes and id(x) not in known)
            wrong = [name for name, x in new if torch_modules.has_other_weights(x, self._attributes[name])]
            self._rebuilt = REBUILT.format(wrong[0]) if wrong else ""

    def close(self) -> None:
        for id in list(self._streams):
            self.cancel(id)

    def _submit_postponed(self) -> list[RequestOutput]:
        """Submit the requests that have arrived while a stream held a lock. Return the errors of the invalid ones."""
        errors, until_s = [], time.monotonic() + POSTPONED_S
        for id in list(self._postponed) if self._holder is None else ():
            try:
                self.submit(self._postponed.pop(id))
            except (InvalidRequest, RecursionError) as error:
                errors.append(error_output(id, "invalid", str(error)))
            if time.monotonic() > until_s:
                break
        return errors

    def _replacements(self, module: Any) -> list[Any]:
        """Return the modules with the same names of weights that the user's object has assigned in place of this one."""
        now, names = torch_modules.attributes(self.model), module.state_dict().keys()
        found = (now.get(name, module) for name, first in self._attributes.items() if first is module)
        return [x for x in found if x is not module and x.state_dict().keys() == names]

    def _tokens(self, value: Any, request: ServeRequest, index: int) -> int:
        if not hasattr(self.model, "tokens"):
            return len(value if isinstance(value, str) else request.body) // 4 + 1
        try:
            if isinstance(count := self.model.tokens(value), list | dict | None):
                raise InvalidRequest("the model's tokens(record) must return a number, such as len(ids)")
            return int(count)
        except work.USER_ERRORS as error:
            why = str(error) if isinstance(error, InvalidRequest) else work.describe(error)
            raise InvalidRequest(f"input[{index}]: {why}" if request.kind == "embed" else why) from None

    def _can_switch(self) -> bool:
        begun = (stream.made or stream.request.version for stream in self._streams.values())
        return self._next is not None and not any(begun) and not any(job.results for job in self._jobs.values())

    def _runnable_records(self) -> list[WaitingRecord]:
        if self._holder is not None:
            return []
        if self._next is None:
            return self._waiting
        return [x for x in self._waiting if self._jobs[x.id].count == 1 or self._jobs[x.id].results]

    def _runnable_streams(self) -> list[RecordStream]:
        streams = (x for x in self._streams.values() if self._next is None or x.made or x.request.version)
        return [stream for stream in (streams if self._holder is None else [self._holder]) if stream.has_room]

    def _run_batch(self, records: list[WaitingRecord]) -> list[RequestOutput]:
        def encode(index: int, value: Any) -> bytes | work.Raised:
            return work.encoded(_vector if self._jobs[batch[index].id].request.kind == "embed" else work.to_json, value)

        began_s = time.monotonic()
        batch = next_batch(records, began_s, self.settings.batch_tokens, self.settings.max_batch)
        if hasattr(self.model, "batch"):
            values = self._batched([x.value for x in batch], lambda n: self._read(batch[n]), encode)
        else:
            values = []
            while len(values) < len(batch) and (not values or time.monotonic() - began_s < STEP_S):
                values.append(encode(len(values), work.call_one(self.model, batch[len(values)].value)))
        done = set(map(id, batch[: len(values)]))
        self._waiting = [record for record in self._waiting if id(record) not in done]
        return [output for pair in zip(batch, values, strict=False) if (output := self._add_result(*pair))]

    def _read(self, record: WaitingRecord) -> Any:
        request = self._jobs[record.id].request
        return record.value if request.kind == "embed" else msgspec.json.decode(request.body)

    def _add_result(self, record: WaitingRecord, value: bytes | work.Raised) -> RequestOutput | None:
        """Keep a record's result. Return the request's output if the request ends with this result."""
        if (job := self._jobs.get(record.id)) is None:  # another record of this request has failed
            return None
        if isinstance(value, work.Raised):
            return self._raised(record.id, value.error)
        job.results[record.position] = value
        if len(job.results) < job.count:
            return None
        parts = [job.results[index] for index in range(job.count)]
        if len(set(map(len, parts))) > 1:
            return self._fail(record.id, "the model returned vectors of different lengths")
        if len(data := b"".join(parts)) > MAX_RESULT_BYTES:
            return self._fail(record.id, f"the result has over {MAX_RESULT_BYTES >> 20} MiB; ask for less at a time")
        del self._jobs[record.id]
        return RequestOutput(record.id, self.version, data, end="stop", usage=(job.tokens, 0, 0))

    def _items(self, record: Any) -> Generator[Any]:
        yield from results.items_of(self.model.stream(record))

    def _advance(self, stream: RecordStream) -> RequestOutput | None:
        """Make a stream's next item. Return None if a lost replica has sent this item already."""
        id, sent, index = stream.request.id, stream.request.tokens, stream.made
        available = [lock for lock in self._locks if lock in stream.locks or is_free(lock)]
        try:
            item = stream.thread.call(next, stream.items, _END)
            data = b"" if item is _END else work.to_json(item)
        except work.USER_ERRORS as error:
            return self._raised(id, error)
        stream.made += 1
        stream.locks = [lock for lock in available if not is_free(lock)]
        self._holder = stream if stream.locks else None
        if index < len(sent):
            why = "the stream's replica is lost, and stream(record) did not repeat its items; make it deterministic"
            return None if item is not _END and crc32(data) == sent[index] else self._fail(id, why)
        if item is _END:
            self.cancel(id)
            return RequestOutput(id, self.version, end="stop")
        if index >= MAX_ITEMS or len(data) > MAX_RESULT_BYTES // STREAM_WINDOW:
            limit = f"{MAX_ITEMS:,} items of {MAX_RESULT_BYTES // STREAM_WINDOW >> 10} KiB"
            return self._fail(id, f"a stream may have {limit} at most; yield fewer or smaller items")
        stream.unread[index] = len(data)
        return RequestOutput(id, self.version, data, (crc32(data),))

    def _raised(self, id: int, error: BaseException) -> RequestOutput:
        """Fail a request. Log each stack once, without the exception's message, which may contain a client's data."""
        stack = "".join(traceback.format_tb(error.__traceback__))
        if is_gpu_broken():  # all further requests would fail, too
            raise SystemExit(f"this replica ends, because its GPU has failed at:\n{stack}")
        if stack not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(stack)
            print(f"a request has failed with {type(error).__name__} at:\n{stack}", file=sys.stderr, flush=True)
        return self._fail(id, work.describe(error))

    def _fail(self, id: int, message: str) -> RequestOutput:
        self.cancel(id)
        return error_output(id, "failed", message)


def _vector(value: Any) -> bytes:
    plain = value.tolist() if hasattr(value, "tolist") else value
    if not isinstance(plain, list | tuple) or not plain or not isinstance(plain[0], int | float):
        raise TypeError("/v1/embeddings needs a vector of numbers for each text; use /predict for other results")
    if not np.isfinite(vector := np.asarray(plain, "<f4")).all():
        raise ValueError("the model's vector contains NaN or infinity")
    return vector.tobytes()
