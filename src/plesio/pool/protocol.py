"""The messages of a pool. Its coordinator receives stimuli and queries, and sends effects and replies to queries."""

from __future__ import annotations

from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.wire.frames import Limits
from plesio.wire.typed import MessageTables, WireMessage

LEAVING = "leaving"  # the argument of the query "stranded" from a client that is closing
LIMITS = {  # role of a peer -> size of the largest message that it may send after it has authenticated
    "client": Limits(256 << 20, 0),
    "slot": Limits(256 << 20, 0),
    "node": Limits(1 << 20, 0),
}


class Query(WireMessage, frozen=True):
    """A client's question about the state of the pool. `what`: which question, by its name in pool/queries.py."""

    number: int
    what: str
    argument: str = ""


class QueryReply(WireMessage, frozen=True):
    """The answer to a query as JSON, or an error that says what is wrong with the query."""

    number: int
    body: bytes
    error: str = ""


class ReleaseSegments(WireMessage, frozen=True):
    """A client will not submit these segments again. The pool deletes those that no task names."""

    names: tuple[str, ...]


class NameTaken(WireMessage, frozen=True):
    """Another process has connected under the name of this node. `peer`: the address of that process."""

    peer: str


FROM_CLIENT = (
    s.ClientUp, s.Submit, s.AwaitTasks, s.AckResults, s.Cancel, s.Revive, s.SetQueue, s.RemoveQueue, s.TakeMessages,
    s.SettleMessages, s.Publish, s.SubscribeTopic, s.Acquire, s.Release, s.AccessValue, s.AckReplies, s.RenewLeases,
    s.Refused, Query, ReleaseSegments,
)  # fmt: skip
FROM_SLOT = (
    s.SlotUp, s.Finished, s.Failed, s.DeclareConcurrent, s.ReturnTasks, s.SlotLeaves, s.ReportProgress, s.WarnOfTask, Query,
)  # fmt: skip
MAY_SEND: dict[str, tuple[type, ...]] = {
    "client": FROM_CLIENT,
    "node": (s.NodeUp, s.SlotExited),
    "slot": FROM_SLOT,
}

# "to": messages to the coordinator; "from": messages that the coordinator sends
_tables = MessageTables(
    {"to": s.AnyStimulus | Query | ReleaseSegments, "from": e.AnyEffect | QueryReply | NameTaken}, MAY_SEND
)
encode, decode, check_role = _tables.encode, _tables.decode, _tables.check_role


def paused_key(queue: str | None) -> tuple[tuple[str, float], ...]:
    """Return the key of a paused queue in the answer to the query 'unmet'. None: the key for any paused queue of tasks.

    The key has the form of a requirement that no task has, so a client that does not know it ignores it.
    """
    return (("@paused" if queue is None else f"@paused {queue}", 0.0),)
