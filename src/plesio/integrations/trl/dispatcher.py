"""Submits a task for each prompt, and hands the scored rollouts to the trainer in the order of their prompts."""

from __future__ import annotations

import contextlib
import itertools
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from plesio.errors import PlesioError
from plesio.integrations.trl.admission import RolloutAdmission
from plesio.pool.client.future import Future

NOTICE_S = 30.0  # a waiting trainer says this often what it waits for


@dataclass
class PromptGroup:
    """The rollouts of one prompt. The dispatcher keeps them until this group and all earlier groups are scored."""

    prompt: list[int]
    lengths: list[int]  # the most tokens that each sample can have; the real numbers once they are known
    task: Future | None = None  # None: not admitted yet
    version: int = 0
    samples: list[Any] | None = None  # None: not scored yet


class RolloutDispatcher:
    """The trainer's queue of rollouts. One thread owns the state; other threads send it events.

    `submit(weights, prompt, group)`: starts a task. `limits`: the most tokens of each completion of a group.
    `pipe` leads to the PoolRolloutLoop.
    """

    def __init__(
        self,
        submit: Callable[[bytes, list[int], int], Future],
        admission: RolloutAdmission,
        limits: list[int],
        pipe: Connection,
    ) -> None:
        self._submit, self._admission, self._limits, self._pipe = submit, admission, limits, pipe
        self._events: queue.SimpleQueue[tuple[Any, ...]] = queue.SimpleQueue()
        self._ready: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._ready_lengths: deque[int] = deque()
        self._groups: dict[int, PromptGroup] = {}
        self._weights: dict[int, tuple[bytes, Future]] = {}  # by version: the result of `store`
        self._trainer_waits = False
        self._awaited = "TRL's rollout process"
        self._error: Exception | None = None
        self._notice_s: float | None = None  # owned by the trainer's thread
        self._thread = threading.Thread(target=self._run, name="plesio-rollouts", daemon=True)

    # -- called by the trainer

    def start(self) -> None:
        self._thread.start()
        threading.Thread(target=self._receive, name="plesio-prompts", daemon=True).start()

    def publish(self, version: int, weights: tuple[bytes, Future]) -> None:
        """Use these weights for all tasks from now on."""
        self._events.put((self._weights.__setitem__, version, weights))

    def get(self, timeout: float) -> Any:
        """Return the next sample. If a group has no samples because its rewards were equal, return its id instead.

        Raises queue.Empty after `timeout` seconds. If the dispatcher's thread has caught errors, raises the first one.
        """
        self._events.put((self._on_waiting,))
        if self._notice_s is None or time.monotonic() > self._notice_s:
            if self._notice_s is not None:
                print(f"plesio: the trainer waits for {self._awaited}", file=sys.stderr, flush=True)
            self._notice_s = time.monotonic() + NOTICE_S
        item = self._ready.get(timeout=timeout)
        if self._error is not None:
            raise self._error
        self._notice_s = None
        self._events.put((self._on_taken,))
        return item

    def get_nowait(self) -> Any:
        """Raise queue.Empty. TRL would take all ready samples to sort them by age, which would defeat the admission."""
        raise queue.Empty

    def qsize(self) -> int:
        return self._ready.qsize()

    def close(self) -> None:
        """Cancel the unfinished tasks, and delete the stored weights."""
        self._events.put(())
        if self._thread.is_alive():
            self._thread.join()
        for task in [group.task for group in self._groups.values()] + [task for _, task in self._weights.values()]:
            if task is not None:
                task.cancel()

    # -- the threads

    def _receive(self) -> None:
        handlers = {"prompt": self._on_prompt, "scored": self._on_scored, "failed": self._on_failed}
        with contextlib.suppress(EOFError, OSError):
            while True:
                kind, *arguments = self._pipe.recv()
                self._events.put((handlers[kind], *arguments))
        self._events.put((self._on_failed, "its process has ended; check whether it crashed or ran out of memory"))

    def _run(self) -> None:
        for handler, *arguments in iter(self._events.get, ()):
            try:
                handler(*arguments)
                if self._error is None:
                    self._admit()
                    self._delete_old_weights()
                    self._awaited = self._describe_oldest()
            except Exception as error:  # `get` raises it in the trainer's thread
                self._error = self._error or error
                self._ready.put(None)

    def _on_waiting(self) -> None:
        self._trainer_waits = True

    def _on_taken(self) -> None:
        self._trainer_waits = False
        self._ready_lengths.popleft()

    def _on_prompt(self, id: int, prompt: list[int]) -> None:
        self._groups[id] = PromptGroup(prompt, [len(prompt) + limit for limit in self._limits])
        self._admission.check(self._groups[id].lengths)

    def _on_generated(self, id: int, task: Future) -> None:
        group, turns = self._groups[id], task.result()
        group.lengths = [len(group.prompt) + len(turn["output_ids"]) for turn in turns]
        with contextlib.suppress(OSError):  # `_receive` reports why the process has ended
            self._pipe.send((id, turns))

    def _on_scored(self, id: int, samples: list[Any]) -> None:
        self._groups[id].samples = samples
        for oldest, group in list(itertools.takewhile(lambda item: item[1].samples is not None, self._groups.items())):
            del self._groups[oldest]
            if not group.samples:
                self._ready_lengths.append(0)
                self._ready.put(oldest)
            for sample in group.samples or ():
                sample.model_version, sample.enqueued_at = group.version, time.time()
                self._ready_lengths.append(len(sample.input_ids))
                self._ready.put(sample)

    def _on_failed(self, reason: str) -> None:
        raise PlesioError(f"the training ends, because TRL's loop for prompts and rewards has failed:\n{reason}")

    def _admit(self) -> None:
        lengths = list(self._ready_lengths)
        for id, group in self._groups.items():
            lengths += group.lengths
            if group.task is None:
                if not self._admission.admits(lengths, self._trainer_waits):
                    return
                self._start_task(id, group)

    def _start_task(self, id: int, group: PromptGroup) -> None:
        group.version = max(self._weights)
        group.task = self._submit(self._weights[group.version][0], group.prompt, id)
        group.task.add_done_callback(lambda task: self._events.put((self._on_generated, id, task)))

    def _delete_old_weights(self) -> None:
        used = {group.version for group in self._groups.values() if group.task and not group.task.done()}
        for version in set(sorted(self._weights)[:-1]) - used:
            self._weights.pop(version)[1].cancel()

    def _describe_oldest(self) -> str:
        task = next((group.task for group in self._groups.values()), None)
        if task is None:
            return "the next prompt of the dataset"
        if task.done():
            return "the reward functions"
        return f"task {task.name}, which generates rollouts; see `plesio tasks ls` and `plesio tasks workers`"
