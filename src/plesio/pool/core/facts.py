"""The facts of a pool: journaled events. Applied in order, they give the durable state.

Most facts concern many tasks, because the core decides about a whole batch of stimuli at once.
"""

from __future__ import annotations

from plesio.core.shared_facts import Fact, LeaderElected, PeerRefused
from plesio.pool.core.lock_table import LockHold
from plesio.pool.core.options import QueueSettings, Recipe


class NumbersStarted(Fact, frozen=True):
    """The leadership with the random id `term` began. It grants only lock tokens above `token`. See clients.py."""

    term: int
    token: int


class CommandHandled(Fact, frozen=True):
    """The pool handled the command with this id, and ignores its repetitions."""

    request_id: int


class ClientJoined(Fact, frozen=True):
    """A new client connected and got the number `client`.

    `session`: the client's secret id, which proves its identity when it reconnects.
    `forgets`: the number of an old client that the pool forgets at the same time; 0: none.
    """

    client: int
    session: str
    forgets: int = 0


class TasksSubmitted(Fact, frozen=True):
    """A client submitted one task for each element of `args`. The tasks have the numbers `first`, `first` + 1, ...

    `due_s`: the earliest time at which these tasks may start.
    `key`: a text that at most one task of a queue has at any time; '': none.
    `needs`: ids of the tasks whose results these tasks need.
    """

    client: int
    first: int
    recipe: Recipe
    args: tuple[bytes, ...]
    at_s: float
    due_s: float = 0.0
    key: str = ""
    needs: tuple[int, ...] = ()


class Published(Fact, frozen=True):
    """A client published messages to a topic. They take the client's next task numbers: `first`, `first` + 1, ...

    Each subscription gets a copy of each message. The copies are tasks of client 0, which is the pool itself.
    `copies`: for each subscription, the name of its queue, and the task number of the first message's copy there.
    """

    client: int
    first: int
    priority: int
    args: tuple[bytes, ...]
    at_s: float
    copies: tuple[tuple[str, int], ...]


class TopicSet(Fact, frozen=True):
    """A topic now has exactly these subscriptions. A topic without subscriptions no longer exists."""

    topic: str
    subscriptions: tuple[str, ...]


class TasksLeased(Fact, frozen=True):
    """These tasks were leased: a slot, or a client that takes messages, has them until they end or are requeued."""

    slot: str
    ids: tuple[int, ...]


class TasksDone(Fact, frozen=True):
    """These tasks are done. The pool ignores later results of the same tasks."""

    slot: str
    ids: tuple[int, ...]
    results: tuple[bytes, ...]
    at_s: float


class TasksReturned(Fact, frozen=True):
    """These tasks were given back without using up a retry. `suspect`: the task that may have killed the slot; 0: none.

    For example, the slot has returned them (`ReturnTasks`), the coordinator has revoked them, or the slot has ended.
    """

    slot: str
    ids: tuple[int, ...]
    reason: str  # a text for the log; only "lost" has an effect: it counts against a message, see `_tasks_returned`
    suspect: int = 0
    recipe: Recipe | None = None  # if set, it replaces the tasks' recipe; see `CodeOrigin.given`


class TaskYielded(Fact, frozen=True):
    """A task that can leave its slot early (`yields_s`) was requeued: the pool asked it to leave, or its slot ended.

    The task is ranked as if it was submitted at `at_s`. It keeps its earlier time, unless the pool asked it to leave.
    """

    id: int
    slot: str
    at_s: float


class AttemptFailed(Fact, frozen=True):
    """An attempt to run a task failed, and the task will run again, but not before `due_s`. `kind`: see failures.py."""

    id: int
    slot: str
    kind: str
    message: str
    due_s: float


class TaskDied(Fact, frozen=True):
    """A task failed for good and is a dead letter. `kind`: see failures.py."""

    id: int
    slot: str
    kind: str
    message: str
    at_s: float
    exception: bytes = b""  # see pool/exceptions.py


class TasksCancelled(Fact, frozen=True):
    """These tasks were cancelled."""

    ids: tuple[int, ...]
    at_s: float


class TaskRevived(Fact, frozen=True):
    """A task that had failed for good was requeued as if it were new."""

    id: int
    at_s: float


class TasksForgotten(Fact, frozen=True):
    """The pool deleted these tasks, which had ended."""

    ids: tuple[int, ...]


class SlotJoined(Fact, frozen=True):
    """A new slot connected. `incarnation`: the id of its process. `tags`: what the slot offers, as (tag, amount)."""

    slot: str
    node: str
    incarnation: str
    tags: tuple[tuple[str, float], ...]


class SlotEnded(Fact, frozen=True):
    """A slot's process ended, or was silent for too long. Earlier facts have requeued or ended its tasks."""

    slot: str
    incarnation: str
    reason: str


class QueueSet(Fact, frozen=True):
    """A queue was created or changed, and has these settings."""

    name: str
    settings: QueueSettings


class QueueRemoved(Fact, frozen=True):
    """A queue was removed, after all its tasks had ended."""

    name: str


class LockAcquired(Fact, frozen=True):
    """A client acquired a lock, a read-write lock or a semaphore."""

    hold: LockHold


class LockReleased(Fact, frozen=True):
    """A client released the lock with this token. `number`: the number of its `Release` request."""

    token: int
    number: int


class LocksLost(Fact, frozen=True):
    """A client lost all its locks because its lease ended."""

    client: int
    tokens: tuple[int, ...]
    reason: str


class ValueSet(Fact, frozen=True):
    """A client changed a counter or an event. `number`: the number of its request."""

    client: int
    number: int
    kind: str
    name: str
    value: int


class BarrierPassed(Fact, frozen=True):
    """All `parties` (client number, request number) of a barrier arrived. `generation`: how often it was passed before."""

    name: str
    generation: int
    parties: tuple[tuple[int, int], ...]
    at_s: float


class BarriersForgotten(Fact, frozen=True):
    """The pool deleted barriers that no client used for a day. A new barrier with the same name starts at generation 0."""

    names: tuple[str, ...]


class RepliesAcknowledged(Fact, frozen=True):
    """A client has received the replies to all its requests up to number `upto`, except the numbers in `but`."""

    client: int
    upto: int
    but: tuple[int, ...]


AnyFact = (
    LeaderElected | ClientJoined | TasksSubmitted | Published | TopicSet | TasksLeased | TasksDone | TasksReturned
    | AttemptFailed | TaskDied | TaskYielded | NumbersStarted | CommandHandled
    | LockAcquired | LockReleased | LocksLost | ValueSet | BarrierPassed | BarriersForgotten | RepliesAcknowledged
    | TasksCancelled | TaskRevived | TasksForgotten | SlotJoined | SlotEnded | QueueSet | QueueRemoved | PeerRefused
)  # fmt: skip
