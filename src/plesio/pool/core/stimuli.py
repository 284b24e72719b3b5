"""The stimuli of a pool's core, its inputs: messages from clients, nodes and slots, lost connections, and clock ticks."""

from __future__ import annotations

from plesio.core.shared_messages import Refused as Refused
from plesio.core.shared_messages import Stimulus as Stimulus
from plesio.core.shared_messages import TakeLead as TakeLead
from plesio.core.shared_messages import Tick as Tick
from plesio.core.shared_messages import refused as refused
from plesio.pool.core.options import QueueChange, Recipe


class StartNumbers(Stimulus, frozen=True):
    """A new leader has values that no backup contains; see clients.py.

    `term`: a random id of this leadership, above 0. `date_s`: seconds since 1970.
    `skips_tasks`: whether the task numbers of new clients and of subscriptions begin in a random block, instead of at 1.
    """

    term: int
    date_s: float
    skips_tasks: bool


class ClientUp(Stimulus, frozen=True):
    """A client connected.

    `session`: the client's secret id, which stays the same after a reconnection.
    `holds`: ids of the messages that the client has received, except those whose ack or nack the pool has confirmed.
    `in_task`: whether a task of this pool uses the client. Such a client does not keep an embedded pool alive.
    `resubmits`: whether the client sends a group again after a full queue has declined it.
    `term`: from the client's last `WelcomeClient`; 0: none. `seen`: the greatest `facts` in a message since then.
    """

    session: str
    holds: tuple[int, ...] = ()
    in_task: bool = False
    resubmits: bool = True
    term: int = 0
    seen: int = 0


class ClientLost(Stimulus, frozen=True):
    """A client's connection ended."""

    session: str


class Submit(Stimulus, frozen=True):
    """A client submits one task for each element of `args`, numbered from `first` on. Sending this twice is harmless.

    `delay_s`: the tasks wait at least this many seconds before they start. `key`, `needs`: see `TasksSubmitted`.
    `cancelled`: the ids of those tasks that the client has cancelled since it first sent them. They never start.
    """

    session: str
    first: int
    recipe: Recipe
    args: tuple[bytes, ...]
    delay_s: float = 0.0
    key: str = ""
    needs: tuple[int, ...] = ()
    cancelled: tuple[int, ...] = ()


class AwaitTasks(Stimulus, frozen=True):
    """A client awaits the outcomes of these tasks."""

    session: str
    ids: tuple[int, ...]


class AckResults(Stimulus, frozen=True):
    """A client no longer needs the outcomes of these tasks, so the pool may delete the tasks."""

    session: str
    ids: tuple[int, ...]
    named: tuple[int, ...] = ()  # those of `ids` whose names the program knows, so that it can ask for them later


class Cancel(Stimulus, frozen=True):
    """A client asks the pool to cancel these tasks."""

    ids: tuple[int, ...]


class Revive(Stimulus, frozen=True):
    """A client asks the pool to run again tasks that failed for good."""

    ids: tuple[int, ...]
    request_id: int = 0  # see `Command`


class SetQueue(Stimulus, frozen=True):
    """A client asks the pool to create a queue or to change its settings."""

    name: str
    change: QueueChange
    request_id: int = 0  # see `Command`


class RemoveQueue(Stimulus, frozen=True):
    """A client asks the pool to remove a queue and to cancel its tasks."""

    name: str
    request_id: int = 0  # see `Command`


class NodeUp(Stimulus, frozen=True):
    """A node connected, or sends a heartbeat.

    `slots`: (name, id of the slot's process) for each slot whose process is alive.
    `running`: for each of these slots, the id of the task that it runs; 0: none.
    `waiting`: names of the slots whose task waits for the pool.
    `slow`: for each slot, a task that takes so long that the slot will ask the pool before it starts another one; 0: none.
    `blocked`: names of the slots in which a concurrent task blocks the event loop.
    `incarnation`: the id of the node's process.
    `writing`: names of the slots whose long task has recently written to a file.
    """

    node: str
    slots: tuple[tuple[str, str], ...]
    running: tuple[int, ...] = ()
    waiting: tuple[str, ...] = ()
    slow: tuple[int, ...] = ()
    blocked: tuple[str, ...] = ()
    incarnation: str = ""
    writing: tuple[str, ...] = ()


class NodeLost(Stimulus, frozen=True):
    """A node's connection ended."""

    node: str


class SlotUp(Stimulus, frozen=True):
    """A slot connected.

    `holds`: ids of unfinished tasks that the slot has, and of finished tasks whose results it will send again.
    `seen`: for the newest terms, how many facts the slot and its tasks know to be stored; see ClientUp. If the journal lacks
    some, it is new or a backup. The slot's results then belong to other tasks, or rely on messages that are lost.
    """

    slot: str
    node: str
    incarnation: str
    tags: tuple[tuple[str, float], ...] = ()
    holds: tuple[int, ...] = ()
    seen: tuple[tuple[int, int], ...] = ()


class SlotLost(Stimulus, frozen=True):
    """A slot's connection ended."""

    slot: str
    incarnation: str


class SlotExited(Stimulus, frozen=True):
    """A node reports that a slot's process ended. `running`: the task that it ran; 0: none. `kind`: see failures.py."""

    slot: str
    incarnation: str
    running: int
    kind: str
    message: str


class Finished(Stimulus, frozen=True):
    """A slot sends results, in the order of `ids`. `busy_s`: how many seconds these tasks took together."""

    slot: str
    incarnation: str
    ids: tuple[int, ...]
    results: tuple[bytes, ...]
    busy_s: float


class Failed(Stimulus, frozen=True):
    """A task failed, and its slot is still alive. `kind`: see failures.py. `attempt`: the number from its `TaskBatch`."""

    slot: str
    incarnation: str
    id: int
    kind: str
    message: str
    attempt: int = 0
    classes: tuple[str, ...] = ()  # names of the raised exception's class and its bases
    exception: bytes = b""  # see pool/exceptions.py
    defaults: Recipe | None = None  # if set, the task has not started, because it lacks these options of its function


class ReportProgress(Stimulus, frozen=True):
    """A running task reports how far it is. `value`: JSON."""

    slot: str
    id: int
    value: bytes


class WarnOfTask(Stimulus, frozen=True):
    """A slot has a warning for the program that has submitted one of its tasks."""

    slot: str
    id: int
    text: str


class DeclareConcurrent(Stimulus, frozen=True):
    """A slot can run many tasks of this function at once: the function is a coroutine, or declared safe for threads."""

    slot: str
    incarnation: str
    fn: str
    concurrent: bool = True  # False: the function was edited, and is now a plain function


class ReturnTasks(Stimulus, frozen=True):
    """A slot returns tasks that it has not started or has stopped, because they were revoked or the slot is about to end."""

    slot: str
    incarnation: str
    ids: tuple[int, ...]


class SlotLeaves(Stimulus, frozen=True):
    """A slot accepts no more tasks, because it is about to end."""

    slot: str
    incarnation: str


class TakeMessages(Stimulus, frozen=True):
    """A client requests up to `count` messages of a queue, as soon as there are any.

    `count` 0 withdraws the request. The client ignores messages that are already on their way, so the pool requeues them.
    """

    session: str
    number: int
    queue: str
    count: int
    hold_s: float = 0.0  # the client does not count as hung while it holds the messages for at most this long


class SettleMessages(Stimulus, frozen=True):
    """A client acknowledges messages (`ok`) or rejects them. The pool requeues rejected messages after `delay_s` seconds."""

    session: str
    number: int
    ids: tuple[int, ...]
    ok: bool
    delay_s: float = 0.0
    is_unread: bool = False  # the program has not seen the rejected messages, so their delivery is no failed attempt
    of_others: bool = False  # other clients hold the messages without a time limit, as the HTTP server of another host does
    queue: str = ""  # with `of_others`: the messages must be of this queue; older clients send ""


class Publish(Stimulus, frozen=True):
    """A client publishes messages to a topic. Messages are numbered like the client's tasks: `first`, `first` + 1, ..."""

    session: str
    first: int
    topic: str
    args: tuple[bytes, ...]
    priority: int = 0


class SubscribeTopic(Stimulus, frozen=True):
    """A client asks the pool to add a subscription to a topic (`on`), or to remove it and cancel its messages."""

    topic: str
    name: str
    on: bool = True
    request_id: int = 0  # see `Command`


class Acquire(Stimulus, frozen=True):
    """A client requests a lock, or waits for an event or a barrier.

    `kind`: 'lock', 'rwlock', 'semaphore', 'event' or 'barrier'.
    `owner`: the thread or asyncio task that waits.
    `shared`: whether other owners may hold the lock at the same time.
    `limit`: how many owners may share the semaphore, or for how many parties the barrier waits.
    `wait`: if False, the pool rejects a request that it cannot grant at once.
    `task`: the id of the pool's task that makes the request, or 0 if the request does not come from such a task.
    `blocks_task`: whether that task stands still until the pool grants the request.
    `execution`: a name for this execution of the task; '' if it is unknown.
    """

    session: str
    number: int
    kind: str
    name: str
    owner: str
    shared: bool = False
    limit: int = 1
    wait: bool = True
    task: int = 0
    blocks_task: bool = False
    execution: str = ""


class Release(Stimulus, frozen=True):
    """A client releases a lock, or withdraws a waiting request. `request`: the number of its `Acquire` request."""

    session: str
    number: int
    request: int


class AccessValue(Stimulus, frozen=True):
    """A client reads or changes a counter or an event.

    `action`: GET, ADD, PUT, or CHECK, which only checks `fence`.
    `amount`: the number that ADD adds, or the new value for PUT.
    `expected`: change the value only if it equals this number; None: always change it.
    `fence`: reject the request unless a client still holds the lock with this token; 0: no check.
    """

    session: str
    number: int
    kind: str
    name: str
    action: str
    amount: int = 0
    expected: int | None = None
    fence: int = 0


class AckReplies(Stimulus, frozen=True):
    """A client has received the replies to all its requests up to number `upto`, except the numbers in `but`."""

    session: str
    upto: int
    but: tuple[int, ...]


class RenewLeases(Stimulus, frozen=True):
    """A client renews its lease, so that it keeps its locks and waiting requests."""

    session: str


# A client repeats these after a reconnection. The coordinator recognises a repetition by its random `request_id`; 0: none.
Command = Revive | SetQueue | RemoveQueue | SubscribeTopic
AnyStimulus = (
    TakeLead | ClientUp | ClientLost | Submit | AwaitTasks | AckResults | Cancel | Revive | SetQueue | RemoveQueue
    | NodeUp | NodeLost | SlotUp | SlotLost | SlotExited | Finished | Failed | DeclareConcurrent | ReturnTasks | SlotLeaves
    | TakeMessages | SettleMessages | Publish | SubscribeTopic | Acquire | Release | AccessValue | AckReplies | RenewLeases
    | StartNumbers | ReportProgress | WarnOfTask | Refused | Tick
)  # fmt: skip
