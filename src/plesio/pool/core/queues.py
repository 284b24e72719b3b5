"""Handles requests to create, change and remove queues, and to subscribe to topics. Pure."""

from __future__ import annotations

import re
from os.path import commonprefix

from msgspec.structs import asdict, replace

from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.clients import cancel
from plesio.pool.core.options import MAX_NAME, QueueSettings, queue_of
from plesio.pool.core.transaction import PoolTransaction

MAX_SUBSCRIPTIONS = 256  # the largest number of subscriptions of one topic
MAX_REMOVED = 10_000  # how many removed subscriptions the pool remembers, to tell their receivers
MAX_TOPIC_NAME = 300  # the largest number of characters in the names of a topic and a subscription together


def set_queue(tx: PoolTransaction, stimulus: s.SetQueue) -> None:
    """Create a queue or change its settings."""
    queue = tx.tasks.queues.get(stimulus.name)
    changes = {key: value for key, value in asdict(stimulus.change).items() if value is not None}
    settings = replace(queue.settings if queue is not None else QueueSettings(), **changes)
    if not 0 < len(stimulus.name) <= MAX_NAME:
        tx.refuse("a client", f"the name of a queue must have 1 to {MAX_NAME} characters, not {len(stimulus.name)}")
    elif settings.capacity < 1 or not 0 <= settings.rate_per_s < 1e9:
        tx.refuse("a client", f"queue {stimulus.name!r} needs a capacity of 1 or more, and a rate_per_s from 0 to 1e9")
    elif queue is None or queue.settings != settings:
        tx.emit(f.QueueSet(stimulus.name, settings))


def remove_queue(tx: PoolTransaction, stimulus: s.RemoveQueue) -> None:
    """Remove a queue and cancel its tasks."""
    if stimulus.name in tx.tasks.queues:
        _cancel_all(tx, stimulus.name)
        tx.volatile.buckets.pop(stimulus.name, None)
        tx.emit(f.QueueRemoved(stimulus.name))


def _cancel_all(tx: PoolTransaction, queue: str) -> None:
    cancel(tx, s.Cancel(tuple(task.id for task in tx.tasks.records.values() if task.recipe.queue == queue)))


def subscribe(tx: PoolTransaction, stimulus: s.SubscribeTopic) -> None:
    """Add a subscription to a topic, or remove it and cancel the messages in its queue."""
    names, queue = tx.durable.topics.get(stimulus.topic, ()), queue_of(stimulus.topic, stimulus.name)
    if not stimulus.topic or not stimulus.name or len(stimulus.topic) + len(stimulus.name) > MAX_TOPIC_NAME:
        rules = f"must not be empty, and may have {MAX_TOPIC_NAME} characters in total"
        tx.refuse("a client", f"the names of a topic and its subscription {rules}")
    elif stimulus.on and stimulus.name not in names:
        if len(names) >= MAX_SUBSCRIPTIONS:
            tx.refuse("a client", f"topic {stimulus.topic!r} has {MAX_SUBSCRIPTIONS} subscriptions, which is the limit")
        else:
            tx.emit(f.TopicSet(stimulus.topic, (*names, stimulus.name)))
            tx.volatile.unsubscribed.discard(queue)
    elif not stimulus.on and stimulus.name in names:
        tx.emit(f.TopicSet(stimulus.topic, tuple(name for name in names if name != stimulus.name)))
        _cancel_all(tx, queue)
        if queue in tx.tasks.queues and tx.tasks.queues[queue].settings == QueueSettings():
            tx.emit(f.QueueRemoved(queue))  # a queue with its own settings stays, for a later subscription
        if len(tx.volatile.unsubscribed) >= MAX_REMOVED:
            tx.volatile.unsubscribed.clear()
        tx.volatile.unsubscribed.add(queue)


def is_misspelt(name: str, other: str) -> bool:
    """Return whether two names differ by one typo. Digits and short words do not count, as in 'reply-7' or 'jobs-gpu'."""
    own, theirs = (re.split(r"[\W_]", x.lower()) for x in (name, other))
    if len(own) != len(theirs) or len(pairs := [pair for pair in zip(own, theirs, strict=True) if pair[0] != pair[1]]) > 1:
        return False
    if not pairs:  # only the case or the separators differ
        return True
    a, b = (word[len(commonprefix(pairs[0])) :] for word in pairs[0])
    is_slip = a[1:] in (b, b[1:]) or a == b[1:] or a == b[1::-1] + b[2:]
    return is_slip and "".join(pairs[0]).isalpha() and max(map(len, pairs[0])) > 3
