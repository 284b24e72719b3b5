"""The kinds of failure of an attempt or a task. The journal and the wire protocol use these words."""

from __future__ import annotations

RAISED = "raised"  # the function raised an exception
TIMED_OUT = "timed out"  # the function ran for longer than timeout_s
CRASHED = "crashed"  # a signal or os._exit ended the slot's process while it ran the task
MEMORY = "memory"  # the slot's process exceeded its memory limit, or the function raised MemoryError
LOST = "lost"  # the pool lost contact with the worker that ran the task
NOT_FOUND = "not importable"  # no worker can import the function
UNSENDABLE = "unsendable"  # the result cannot be encoded
CANCELLED = "cancelled"
NEEDED = "needed"  # this task needs the result of another task, which has failed
FORGOTTEN = "forgotten"  # the pool has deleted the task after its end, or the task never existed
LEFT = "left"  # no failure: the process of an idle slot ended in order

KINDS = frozenset({RAISED, TIMED_OUT, CRASHED, MEMORY, LOST, NOT_FOUND, UNSENDABLE, CANCELLED, NEEDED, FORGOTTEN})
BY_RETRIES = frozenset({RAISED, TIMED_OUT})  # after these failures, a task is retried as often as its recipe allows
BY_CRASHES = frozenset({CRASHED, MEMORY})  # after these failures, a task is retried until it has crashed CRASHES times
CRASHES = 3  # a task fails when it has crashed this many processes
LOSSES = 10  # a task fails after this many workers were lost while they ran it: it may have caused the losses
