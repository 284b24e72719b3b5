"""Tensors that the learners of a run share by name; see `Run.shared`. core/shared.py has the coordinator's side."""

from __future__ import annotations

import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Literal, get_args

import torch
from torch import Tensor

from plesio import values
from plesio.errors import UserError, WireError
from plesio.records import SharedEntry
from plesio.training.core import effects as e
from plesio.training.core import shared
from plesio.training.core import stimuli as s
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunState, RunTransaction

ASK_AGAIN_S, SAY_S = 1.0, 10.0
SharedMerge = Literal["mean", "last", "max"]


class SharedClient:
    """One learner's requests about shared tensors. Any thread may call it; it never changes the learner's model.

    `send`: sends a message to the coordinator, or loses it. `identity`: returns the learner's name and generation.
    """

    def __init__(self, send: Callable[[Any], None], identity: Callable[[], tuple[str, int]]) -> None:
        self.send, self.identity = send, identity
        self.run_over = False
        self._pid = os.getpid()
        self._changed = threading.Condition()  # protects all fields of this object and of its eventual tensors
        self.eventual: dict[str, EventualTensor] = {}
        self._requests = itertools.count(1)
        self._one_request = threading.Lock()  # the coordinator remembers only the newest write of each learner
        self._answer: e.AnswerShared | None = None

    @property
    def changed(self) -> threading.Condition:
        """The lock that every call needs. Raises UserError in a forked process, which no answer would reach."""
        if self._pid != os.getpid():
            raise UserError(
                "a shared tensor belongs to the parent process, and a forked process such as a DataLoader's worker "
                "cannot use it; use it in the training loop, or set num_workers=0"
            )
        return self._changed

    @classmethod
    def alone(cls) -> SharedClient:
        """Return a client for a script that plesio did not start. A coordinator's state in memory answers it."""
        state = RunState()
        state.durable.members["alone"] = Member("alone", 1, "alone")

        def send(message: Any) -> None:
            tx = RunTransaction(state, 0.0)
            (shared.on_access if isinstance(message, s.AccessShared) else shared.on_gossip)(tx, message)
            client.on_answer(tx.effects[0])  # type: ignore[arg-type]

        return (client := cls(send, lambda: ("alone", 1)))

    def open(self, key: str, initial: Any, consistency: str, merge: Any) -> StrongTensor | EventualTensor:
        """See `Run.shared`."""
        if not isinstance(key, str) or not 0 < len(key) <= 200:
            raise UserError(f"a shared tensor needs a name of 1 to 200 characters, not {key!r}")
        initial = None if initial is None else _decode(_encode(key, initial))
        if consistency == "strong" and merge is None:
            return StrongTensor(self, key, initial)
        if consistency != "eventual" or (merge := merge or "mean") not in get_args(SharedMerge):
            raise UserError(
                f"run.shared got consistency={consistency!r} and merge={merge!r}; choose 'strong' without a merge, or "
                "'eventual' with merge='mean' (the default), 'last' or 'max'"
            )
        with self.changed:
            new = key not in self.eventual
            tensor = self.eventual.setdefault(key, EventualTensor(self, key, initial, merge))
        if tensor.merge != merge:
            raise UserError(f"{key!r} is shared with merge={tensor.merge!r} already; choose another name")
        if new:
            tensor.sync()  # a restarted learner needs its earlier writes
        return tensor

    def on_answer(self, answer: e.AnswerShared | e.PassOnShared) -> None:
        with self.changed:
            if isinstance(answer, e.PassOnShared):
                self.eventual[answer.key]._on_answer(answer)
            elif self._answer is None or answer.request > self._answer.request:
                self._answer = answer
            self.changed.notify_all()

    def gossip(self) -> None:
        """Ask for the other learners' entries, and repeat lost messages. Call it regularly."""
        with self.changed:
            for tensor in self.eventual.values():
                tensor._gossip()

    def access(self, key: str, data: bytes | None = None, expected: int | None = None) -> e.AnswerShared:
        changed = self.changed  # refuses a fork, in which a lost thread may hold the other lock
        with self._one_request, changed:
            request = next(self._requests)
            self.wait(
                key, lambda: self._answer is not None and self._answer.request == request,
                lambda: self.send(s.AccessShared(*self.identity(), key, request, data, expected)),
            )  # fmt: skip
            assert self._answer is not None
            if self._answer.error:
                raise UserError(self._answer.error)
            return self._answer

    def wait(self, key: str, done: Callable[[], bool], ask: Callable[[], None]) -> None:
        """Call `ask` repeatedly until `done()` is true. The caller must hold the lock `self.changed`.

        Raises WireError if the run is over and no answer has come for SAY_S seconds.
        """
        for turn in itertools.count(1):
            ask()
            if self.changed.wait_for(done, ASK_AGAIN_S):
                return
            if self.run_over and turn * ASK_AGAIN_S >= SAY_S:
                raise WireError(f"the run is over, and its coordinator does not answer about {key!r}; read it earlier")
            if turn * ASK_AGAIN_S == SAY_S:
                print(f"plesio: still waiting for the coordinator to send the shared tensor {key!r}", file=sys.stderr)


class StrongTensor:
    """A shared tensor whose calls take effect one after the other, exactly once. They wait while the coordinator is away."""

    def __init__(self, client: SharedClient, key: str, initial: Tensor | None) -> None:
        self._client, self._key, self._initial = client, key, initial

    def get(self) -> Any:
        """Return the newest value; before the first write, the initial one."""
        return self.read()[0]

    def read(self) -> tuple[Any, int]:
        """Return the newest value, and its version: the number of writes so far."""
        answer = self._client.access(self._key)
        return _decode(answer.data) if answer.version else _copy(self._initial), answer.version

    def set(self, value: Any) -> None:
        """Write a value. It is durable when the call returns."""
        self._client.access(self._key, _encode(self._key, value))

    def compare_and_set(self, version: int, value: Any) -> bool:
        """Write a value only if the tensor still has this version, which `read` returned. Return whether it was written."""
        if type(version) is not int:
            raise UserError(f"compare_and_set needs the version that read() has returned, not a {type(version).__name__}")
        return self._client.access(self._key, _encode(self._key, value), version).written

    def update(self, change: Callable[[Any], Any]) -> Any:
        """Replace the value by change(value), and return that. If another learner writes first, `change` runs again."""
        while True:
            value, version = self.read()
            if self.compare_and_set(version, new := change(value)):
                return torch.as_tensor(new, device="cpu")


class EventualTensor:
    """A shared tensor whose `get` and `set` never wait. Connected learners see the same value about a second later."""

    def __init__(self, client: SharedClient, key: str, initial: Tensor | None, merge: SharedMerge) -> None:
        self._client, self._key, self._initial, self.merge = client, key, initial, merge
        self._entries: shared.Entries = {}
        self._theirs: dict[str, int] = {}  # the stamps that the coordinator had at its last answer
        self._asked = self._answered = 0  # the numbers of the newest question and of the newest answered one
        self._error = ""

    def get(self) -> Any:
        """Merge the newest value of each learner that has written. Before the first write, return the initial value."""
        with self._client.changed:
            entries = sorted(self._entries.values())
            if self._error:
                raise UserError(self._error)
        if not entries or self.merge == "last":
            return _decode(entries[-1].data) if entries else _copy(self._initial)
        found = [_decode(entry.data) for entry in sorted(entries, key=lambda entry: entry.writer)]
        if len({tensor.shape for tensor in found}) > 1:
            raise UserError(f"learners have set {self._key!r} to tensors of different shapes; use one shape for each name")
        stacked = torch.stack(found)
        return stacked.amax(0) if self.merge == "max" else stacked.sum(0) / len(found)

    def set(self, value: Any) -> None:
        """Replace this learner's value. With the merge 'max', the result never falls."""
        with self._client.changed:
            if self._error:
                raise UserError(self._error)
            if self.merge == "max" and self._entries:
                value = torch.maximum(self.get(), torch.as_tensor(value, device="cpu").detach())
            # The clock orders the writes of learners that have not heard of each other, and those after a restart.
            stamp = max([time.time_ns() // 1000, *(entry.stamp + 1 for entry in self._entries.values())])
            shared.merge_entry(self._entries, SharedEntry(stamp, self._client.identity()[0], _encode(self._key, value)))
            if self._answered == self._asked:
                self._gossip()

    @property
    def versions(self) -> dict[str, int]:
        """For each learner that has written, a number that grows with each write.

        Two learners that see the same `versions` also see the same value.
        """
        with self._client.changed:
            return shared.stamps(self._entries)

    def sync(self) -> Any:
        """Wait until the coordinator has this learner's writes, and this learner has the others'. Return the value."""
        with self._client.changed:
            own, asked = self.versions, self._asked
            self._client.wait(self._key, lambda: self._answered > asked, self._gossip)
            theirs = self._theirs
            if not (self._error or (_covers(theirs, own) and _covers(self.versions, theirs))):
                self._client.wait(
                    self._key, lambda: bool(self._error) or (_covers(self._theirs, own) and _covers(self.versions, theirs)),
                    self._gossip,
                )  # fmt: skip
        return self.get()

    def _gossip(self) -> None:
        self._asked += 1
        entry, known = shared.missing(self._entries, self._theirs), shared.stamps(self._entries)
        self._client.send(s.GossipShared(*self._client.identity(), self._key, self._asked, known, entry))

    def _on_answer(self, answer: e.PassOnShared) -> None:
        shared.merge_entry(self._entries, answer.entry)
        if answer.request > self._answered:
            self._theirs, self._answered, self._error = answer.known, answer.request, self._error or answer.error
        if not self._error and self._answered == self._asked and self._theirs != shared.stamps(self._entries):
            self._gossip()


def _covers(have: dict[str, int], wanted: dict[str, int]) -> bool:
    return all(have.get(writer, 0) >= stamp for writer, stamp in wanted.items())


def _encode(key: str, value: Any) -> bytes:
    try:
        data = values.encode(torch.as_tensor(value, device="cpu").detach().clone())
    except (TypeError, ValueError, RuntimeError) as error:
        raise UserError(
            f"cannot convert this {type(value).__name__} to the shared tensor {key!r} ({error}); "
            "give a tensor, a number, or lists of numbers that have equal lengths"
        ) from error
    if len(data) > shared.TENSOR_BYTES:
        limit = f"the limit for a shared tensor is {shared.TENSOR_BYTES}"
        raise UserError(f"{key!r} needs {len(data)} bytes with its header, but {limit}; make it a buffer of the model")
    return bytes(data)


def _decode(data: bytes) -> Tensor:
    return torch.as_tensor(values.decode(data), device="cpu").clone()


def _copy(initial: Tensor | None) -> Tensor | None:
    return None if initial is None else initial.clone()
