"""The options of tasks and queues, and the ids and names of tasks."""

from __future__ import annotations

import zlib
from enum import Enum
from numbers import Real

import msgspec

from plesio.errors import UserError

DEFAULT_QUEUE = "default"
MAX_PRIORITY = 1000
MAX_PROGRESS_BYTES = 4096
BACKOFF_S = 0.1
TERMS_SEEN = 8  # how many terms a slot remembers; see SlotUp.seen
MAX_NAME = 400  # the largest number of characters in a name, a task's key or a lock's owner
LARGE_VALUE = b"\xc1"  # first byte of each encoded value that has large buffers; see values/encoding.py
TOPIC = "@topic"  # the `fn` of messages to a topic; used only inside the client and never sent to the pool
MESSAGE = "@message"  # the `fn` of messages in a queue; they call no function, because clients take them out
RESERVED = "@"  # a slot with a tag that begins with this character runs only tasks that require such a tag
SPARE = "+"  # a spare slot's name is the replaced slot's name followed by this character; see spares.py
MAX_DEPTH = 100  # the upper limit of `Recipe.depth`; without it, a chain of tasks could grow deeper for ever
CLIENT_SHIFT = 40  # a task's id is its client's number, shifted left by this many bits, plus the task's number


class CodeOrigin(msgspec.Struct, frozen=True, array_like=True, cache_hash=True):
    """Identifies the code of a task.

    `folders`: where the client finds modules that are not installed. Workers search these folders first.
    `digest`: the digest of the function's file; '': the worker uses the file that it has.
    `given`: for a function that was submitted by name, the options that the submitter has set. The first slot that gets
    the task reads the other options from the function; see `with_defaults`. None: the recipe's options are complete.
    `helpers`: the versions of the user's modules that the function's file imports; see worker/modules.py.
    `has_arguments`: whether the submitting program has arguments on its command line; see worker/command_line.py.
    `worker_first`: whether a worker searches its own folders before `folders`.
    """

    folders: tuple[str, ...] = ()
    digest: str = ""
    given: tuple[str, ...] | None = None
    helpers: bytes = b""
    has_arguments: bool = False
    worker_first: bool = False


class Recipe(msgspec.Struct, frozen=True, array_like=True):
    """The function and the options of a task. Many tasks can share one recipe.

    `fn`: "package.module:function" or "path/to/script.py:function".
    `timeout_s`: an attempt fails when it takes longer than this; 0: no limit.
    `retries`: how often a task runs again after it raised an exception or timed out.
    `requires`: (tag, amount) pairs; the task starts on a node where these amounts are free. See resources.py.
    `yields_s`: how long the task may take to leave its slot when a more urgent task needs the slot; 0: it never leaves.
    `depth`: 0 if a program submitted the task, 1 if such a task submitted it, and so on.
    `retry_for`: names of the exception classes after which the task is retried; (): all.
    `backoff_s`: the mean pause before the first retry. It doubles with each further retry.
    `parent_slot`: the `slot_number` of the slot whose task has submitted this one; 0: none.
    """

    fn: str
    queue: str = DEFAULT_QUEUE
    priority: int = 0
    timeout_s: float = 0.0
    retries: int = 0
    requires: tuple[tuple[str, float], ...] = ()
    yields_s: float = 0.0
    origin: CodeOrigin = CodeOrigin()
    depth: int = 0
    retry_for: tuple[str, ...] = ()
    backoff_s: float = BACKOFF_S
    parent_slot: int = 0


RECIPE_OPTIONS = ("queue", "priority", "timeout_s", "retries", "retry_for", "backoff_s", "requires", "yields_s")
NO_DEFAULTS = Recipe("")


def slot_number(name: str) -> int:
    """Return a number for a slot's name, which keeps recipes small."""
    return zlib.crc32(name.encode())


def with_defaults(recipe: Recipe, defaults: Recipe) -> Recipe:
    """Return the complete recipe of a task that was submitted by name. `defaults`: the options of `@plesio.task`."""
    missing = {name: getattr(defaults, name) for name in RECIPE_OPTIONS if name not in (recipe.origin.given or ())}
    return msgspec.structs.replace(recipe, origin=CodeOrigin(recipe.origin.folders), **missing)


class QueueSettings(msgspec.Struct, frozen=True, array_like=True):
    """A queue's settings. `capacity`: how many tasks can wait. `rate_per_s`: how many can start per second (0: no limit)."""

    capacity: int = 2_000_000
    rate_per_s: float = 0.0
    paused: bool = False


class QueueChange(msgspec.Struct, frozen=True, array_like=True):
    """New values for a queue's settings. None keeps the present value."""

    capacity: int | None = None
    rate_per_s: float | None = None
    paused: bool | None = None


def check_type(kind: type, **values: object) -> None:
    """Raise UserError if a value has another type.

    The pool drops the connection after a message with a wrong type, and the client would send it again for ever.
    """
    for name, value in values.items():
        if type(value.value if isinstance(value, Enum) else value) is not kind:
            raise UserError(f"{name} is {value!r}; it must be of type {kind.__name__}")
        if isinstance(value, int) and not -(2**63) <= value < 2**63:
            raise UserError(f"{name} is {value}; it must fit into 64 bits")


def check_timeout(value: object) -> None:
    """Raise UserError unless a timeout is a number or None."""
    if value is not None and not isinstance(value, (float, int, Real)):  # a check for `Real` alone is slow
        raise UserError(f"timeout is {value!r}; give a number of seconds, such as 1.5 or a timedelta's total_seconds()")


def task_id(client: int, n: int) -> int:
    """Return the id of a client's n-th task. The first task is number 1."""
    return client << CLIENT_SHIFT | n


def client_of(id: int) -> int:
    """Return the number of the client that submitted this task."""
    return id >> CLIENT_SHIFT


def name_of(id: int) -> str:
    """Return the name that users see for a task: '3-17' is the 17th task of client 3."""
    return f"{id >> CLIENT_SHIFT}-{id & (1 << CLIENT_SHIFT) - 1}"


def id_of(name: str) -> int:
    """Return the id of the task with this name. Raises UserError if the text is not a task's name."""
    client, dash, n = name.partition("-")
    if not dash or not (client.isdecimal() and n.isdecimal()) or int(n) >> CLIENT_SHIFT:
        raise UserError(f"{name!r} is not the name of a task; a task's name, which is `future.name`, looks like 3-17")
    return task_id(int(client), int(n))


def queue_of(topic: str, subscription: str) -> str:
    """Return the name of the queue that holds a subscription's messages."""
    return f"{topic}/{subscription}"
