"""Handles messages. A message is a task that no slot runs: a client takes it out of its queue. Pure.

A client keeps a message until it acknowledges or rejects the message. If the client is disconnected for longer than
GRACE_S, or if it hangs (see hangs.py), the pool requeues its messages.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec.structs import replace

from plesio.core.task_states import TaskState
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.schedule import may_start, rank
from plesio.pool.core.state import ClientRecord
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.transaction import MESSAGE_BYTES, PoolTransaction, ReceiverActivity

MAX_MESSAGES = 10_000  # the largest number of messages in one delivery
MAX_OBSERVED = 10_000  # for how many queues the pool remembers how clients use them
GRACE_S = 2.0  # after a client lost its connection, it keeps its messages and locks for this many seconds
CLIENT_PREFIX = "@"  # first character of the name under which a client leases messages; no slot's name begins with it
REJECTED = "rejected"  # the `kind` of an `AttemptFailed` when a client rejected a message


def owner_of(client: int) -> str:
    """Return the name under which a client leases messages."""
    return f"{CLIENT_PREFIX}{client}"


def take(tx: PoolTransaction, stimulus: s.TakeMessages) -> None:
    """Record a client's request for messages of a queue, or withdraw the request."""
    if stimulus.session not in tx.volatile.online:
        return
    requests = tx.volatile.message_requests.setdefault(stimulus.queue, {})
    key = (stimulus.session, stimulus.number)
    if stimulus.count > 0:
        requests[key] = min(stimulus.count, MAX_MESSAGES)
    elif requests.pop(key, None) is None:  # requeue at once, so that the client's next request gets the same messages
        client, numbers = tx.durable.clients[stimulus.session], tx.volatile.delivered_for.get(stimulus.session, {})
        requeue(tx, client, "unread", lambda id: numbers.get(id) == stimulus.number)
    if len(activities := tx.volatile.receivers.setdefault(stimulus.session, {})) > MAX_OBSERVED:
        activities.clear()
    activities[stimulus.queue] = ReceiverActivity(tx.now_s, stimulus.hold_s)


def client_lost(tx: PoolTransaction, session: str) -> None:
    """Withdraw the requests of a client that lost its connection. The client keeps its messages for GRACE_S."""
    tx.volatile.receivers.pop(session, None)
    tx.volatile.delivered_for.pop(session, None)
    for requests in tx.volatile.message_requests.values():
        for key in [key for key in requests if key[0] == session]:
            del requests[key]
    client = tx.durable.clients.get(session)
    if client is not None and tx.tasks.leases.get(owner_of(client.number)):
        tx.volatile.disconnected_s[session] = tx.now_s


def client_up(tx: PoolTransaction, client: ClientRecord, received: tuple[int, ...]) -> None:
    """Requeue the messages that were sent to a client but did not arrive. `received`: ids of messages that arrived."""
    tx.volatile.disconnected_s.pop(client.session, None)
    kept = set(received)
    requeue(tx, client, "never arrived", lambda id: id not in kept)


def requeue_abandoned(tx: PoolTransaction) -> None:
    """Requeue the messages of clients that did not reconnect within GRACE_S."""
    for session, since_s in list(tx.volatile.disconnected_s.items()):
        client = tx.durable.clients.get(session)
        if client is None or tx.now_s - since_s > GRACE_S:
            del tx.volatile.disconnected_s[session]
            if client is not None:
                requeue(tx, client, "lost")


def requeue(tx: PoolTransaction, client: ClientRecord, reason: str, which: Callable[[int], bool] = lambda id: True) -> None:
    """Requeue the messages that a client has. `which` selects them by their id."""
    owner = owner_of(client.number)
    ids = tuple(filter(which, tx.tasks.leases.get(owner, ())))
    _forget_requests(tx, client.session, ids)
    if ids:
        tx.emit(f.TasksReturned(owner, ids, reason))


def _forget_requests(tx: PoolTransaction, session: str, ids: tuple[int, ...]) -> None:
    numbers = tx.volatile.delivered_for.get(session, {})
    for id in ids:
        numbers.pop(id, None)


def deliver(tx: PoolTransaction) -> None:
    """Lease ready messages to the clients that requested them."""
    for queue, requests in list(tx.volatile.message_requests.items()):
        while requests:
            (session, number), count = next(iter(requests.items()))
            messages = _pop_messages(tx, queue, count)
            if not messages:
                break
            del requests[session, number]
            _end_pause(tx, session, queue)
            ids = tuple([message.id for message in messages])
            values = tuple([message.args for message in messages])
            tx.emit(f.TasksLeased(owner_of(tx.durable.clients[session].number), ids))
            tx.volatile.delivered_for.setdefault(session, {}).update(dict.fromkeys(ids, number))
            attempts = tuple([message.attempt + message.losses for message in messages])
            tx.order(e.DeliverMessages(session, number, ids, values, attempts))
        if not requests:
            del tx.volatile.message_requests[queue]


def _end_pause(tx: PoolTransaction, session: str, queue: str) -> float | None:
    """Record that a client uses a queue now. Return the seconds since its previous use, or None if they are unknown."""
    activity = tx.volatile.receivers.get(session, {}).get(queue)
    if activity is None:
        return None
    pause_s, activity.at_s = tx.now_s - activity.at_s, tx.now_s
    return pause_s


def _pop_messages(tx: PoolTransaction, queue: str, count: int) -> list[TaskRecord]:
    """Remove and return up to `count` messages of a queue. The pool's ordering policy decides which come first."""
    messages: list[TaskRecord] = []
    queues = [ready for ready in tx.tasks.ready_queues.values() if ready.queue == queue and not ready.for_slots]
    size_bytes = 0
    while len(messages) < count and size_bytes < MESSAGE_BYTES:
        queues = [ready for ready in queues if may_start(tx, ready)]
        if not queues:
            break
        ready = min(queues, key=lambda ready: rank(tx, ready)) if len(queues) > 1 else queues[0]
        message = ready.pop()
        assert message is not None, "may_start checked that the queue has a head"
        messages.append(message)
        size_bytes += len(message.args)
        if queue in tx.volatile.buckets:
            tx.volatile.buckets[queue].tokens -= 1
    return messages


def settle(tx: PoolTransaction, stimulus: s.SettleMessages) -> None:
    """Acknowledge or requeue messages, as their client asks. Ignore messages that the client no longer has."""
    client = tx.connected_client(stimulus.session)
    if client is None:
        return
    if stimulus.of_others:
        holders = {id: _unlimited_holder(tx, id, stimulus.queue) for id in stimulus.ids}
        tx.order(e.ConfirmSettled(client.session, stimulus.number, tuple(id for id in holders if holders[id] is None)))
        for id, holder in holders.items():
            if holder is not None:
                _settle_held(tx, holder, replace(stimulus, ids=(id,)))
        return
    held = tx.tasks.leases.get(owner_of(client.number), {})
    # A message that is done may have got this very ack before, because a client repeats its acks after a reconnection.
    others = [tx.tasks.records.get(id) for id in stimulus.ids if id not in held] if stimulus.ok else []
    requeued = tuple(x.id for x in others if x is not None and x.state not in (TaskState.DONE, TaskState.CANCELLED))
    tx.order(e.ConfirmSettled(client.session, stimulus.number, requeued))
    _settle_held(tx, client, stimulus)


def _unlimited_holder(tx: PoolTransaction, id: int, queue: str) -> ClientRecord | None:
    """Return the connected client that has this message, if it has taken it from `queue` with an infinite `hold_s`."""
    for session, activities in tx.volatile.receivers.items():
        client = tx.durable.clients.get(session)
        message = None if client is None else tx.tasks.leases.get(owner_of(client.number), {}).get(id)
        if message is None or queue not in ("", message.recipe.queue):
            continue
        activity = activities.get(message.recipe.queue)
        if activity is not None and activity.hold_s == math.inf:
            return client
    return None


def _settle_held(tx: PoolTransaction, client: ClientRecord, stimulus: s.SettleMessages) -> None:
    """Acknowledge or requeue those of the stimulus's messages that this client has."""
    owner = owner_of(client.number)
    held = tx.tasks.leases.get(owner, {})
    messages = [held[id] for id in dict.fromkeys(stimulus.ids) if id in held]
    _forget_requests(tx, client.session, stimulus.ids)
    if len(longest_s := tx.volatile.longest_hold_s) > MAX_OBSERVED:
        longest_s.clear()
    for queue in {message.recipe.queue for message in messages}:
        if (pause_s := _end_pause(tx, client.session, queue)) is not None:
            longest_s[queue] = max(pause_s, longest_s.get(queue, 0.0))
    if stimulus.ok and messages:
        tx.emit(f.TasksDone(owner, tuple(message.id for message in messages), (b"",) * len(messages), tx.now_s))
        tx.volatile.delivered.extend(message.id for message in messages)
    elif stimulus.is_unread and messages:
        tx.emit(f.TasksReturned(owner, tuple(message.id for message in messages), "unread"))
    elif messages:
        due_s = tx.now_s + stimulus.delay_s if 0 < stimulus.delay_s < 1e9 else 0.0
        for message in messages:
            tx.emit(f.AttemptFailed(message.id, owner, REJECTED, "", due_s))
