"""The effects of a pool's core: outputs, mostly messages to send. To carry out an effect twice is harmless."""

from __future__ import annotations

import msgspec

from plesio.core.shared_messages import Effect as Effect
from plesio.pool.core.options import CodeOrigin


class WelcomeClient(Effect, frozen=True):
    """Tell a client its number. `known`: the number of the newest task that the pool has from this client; 0: none.

    `term`: the id of this leadership. `task_offset`: a client with a new number gives its tasks the numbers above this one.
    `rewound`: whether the journal lacks facts that the client has seen. See clients.py.
    `first_term`: see DurablePool. A journal with another first term gives the same names to other tasks.
    """

    session: str
    client: int
    known: int
    term: int = 0
    task_offset: int = 0
    rewound: bool = False
    first_term: int = 0


class AcceptTasks(Effect, frozen=True):
    """Tell a client that `count` of its tasks, from number `first` on, are durable. `soon`: send this without delay.

    `differs_from`: the id of an earlier task with the same key and other arguments; 0: none.
    `older_code`: likewise, if that task was submitted with other code.
    """

    session: str
    first: int
    count: int
    soon: bool = False
    facts: int = 0  # see CONFIRMATIONS
    differs_from: int = 0
    older_code: int = 0


class DeclineTasks(Effect, frozen=True):
    """Decline `count` of a client's tasks, from number `first` on. `retry_s`: seconds until the client retries; 0: never."""

    session: str
    first: int
    count: int
    reason: str
    retry_s: float = 0.0


class InviteRetry(Effect, frozen=True):
    """Tell a client that there is room again for the postponed tasks from number `first` on."""

    session: str
    first: int


class SendResults(Effect, frozen=True):
    """Send the results of tasks to a client."""

    session: str
    ids: tuple[int, ...]
    results: tuple[bytes, ...]


class SendWarning(Effect, frozen=True):
    """Ask a client to print a slot's warning."""

    session: str
    text: str


class SendFailure(Effect, frozen=True):
    """Tell a client that a task failed. `kind`: see failures.py."""

    session: str
    id: int
    kind: str
    message: str
    exception: bytes = b""  # see pool/exceptions.py


class TaskBatch(msgspec.Struct, frozen=True, array_like=True):
    """Tasks of one function for one slot. A batch without tasks asks whether the function is concurrent.

    `inputs`: for each task, the results that its arguments refer to, as (id, result).
    `attempt`: the number of this attempt. The slot repeats this number when it reports a failure.
    `yields`: True: a slot that is about to end interrupts these tasks. False: the slot waits until they are done.
    """

    fn: str
    timeout_s: float
    ids: tuple[int, ...]
    args: tuple[bytes, ...]
    inputs: tuple[tuple[tuple[int, bytes], ...], ...] = ()
    attempt: int = 0
    yields: bool = False
    origin: CodeOrigin = CodeOrigin()
    depth: int = 0


class RunTasks(Effect, frozen=True):
    """Send tasks to a slot, which runs them in order."""

    slot: str
    batches: tuple[TaskBatch, ...]
    seen: tuple[int, int] = (0, 0)  # the coordinator sets it to (its term, the number of facts); see SlotUp


class DeliverMessages(Effect, frozen=True):
    """Send a client the messages for its request `number`. `attempts`: for each message, how often it was nacked or lost."""

    session: str
    number: int
    ids: tuple[int, ...]
    values: tuple[bytes, ...]
    attempts: tuple[int, ...]


class ConfirmSettled(Effect, frozen=True):
    """Tell a client that its `SettleMessages` with this number is durable.

    `requeued`: the messages whose ack came too late, and that no other client has acknowledged yet.
    """

    session: str
    number: int
    requeued: tuple[int, ...] = ()


class GrantLock(Effect, frozen=True):
    """Tell a client that it got the lock of its request `number`. `token`: a number greater than all earlier tokens."""

    session: str
    number: int
    token: int
    facts: int = 0  # see CONFIRMATIONS


class SendReply(Effect, frozen=True):
    """Answer a client's request about a lock, counter, event or barrier. `ok`: whether the request took effect."""

    session: str
    number: int
    value: int
    ok: bool = True
    facts: int = 0  # see CONFIRMATIONS


class RejectRequest(Effect, frozen=True):
    """Reject a client's request. `code`: DEADLOCK, BUSY (lock not available), LOST (lock was lost) or WRONG (not valid)."""

    session: str
    number: int
    code: str
    reason: str


DEADLOCK, BUSY, LOST, WRONG = "deadlock", "busy", "lost", "wrong"


class ExpireLeases(Effect, frozen=True):
    """Tell a client that it lost all its locks because it was silent. The client must send its waiting requests again."""

    session: str


class Revoke(Effect, frozen=True):
    """Ask a slot to return these tasks. The slot cancels running coroutines, but it cannot stop plain functions."""

    slot: str
    ids: tuple[int, ...]
    rewound: bool = False  # the journal lacks facts that the slot has seen, so its process must end; see SlotUp
    requeued: bool = False  # whether the pool has requeued the tasks already, so that the slot need not return them


class Disconnect(Effect, frozen=True):
    """Close the connection of a slot that was silent for too long. If its process is alive, it reconnects."""

    slot: str


class StopTask(Effect, frozen=True):
    """Ask a node to stop a task. If it still runs after `grace_s` seconds (at least 2), the node kills its process."""

    node: str
    slot: str
    incarnation: str
    id: int
    grace_s: float = 0.0


AnyEffect = (
    WelcomeClient | AcceptTasks | DeclineTasks | InviteRetry | SendResults | SendFailure | DeliverMessages | ConfirmSettled
    | GrantLock | SendReply | RejectRequest | ExpireLeases | RunTasks | Revoke | Disconnect | StopTask | SendWarning
)  # fmt: skip
TO_CLIENT = (
    WelcomeClient, AcceptTasks, DeclineTasks, InviteRetry, SendResults, SendFailure, DeliverMessages, ConfirmSettled,
    GrantLock, SendReply, RejectRequest, ExpireLeases, SendWarning,
)  # fmt: skip
# When the coordinator sends one of these, it sets `facts` to the number of facts in its journal. See clients.py.
CONFIRMATIONS = (AcceptTasks, GrantLock, SendReply)
