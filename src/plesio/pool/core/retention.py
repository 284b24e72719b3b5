"""Decides how long the pool keeps tasks that have ended. Pure.

The pool keeps an ended task for at most a day, but always while an unfinished task needs its result. A dead letter
keeps the results that it needs, too, but large dropped ones only up to DEAD_LETTER_BYTES.
A value of `Client.put` stays for longer, while its client has the Future.
Among the tasks whose clients have dropped the results, only the newest KEPT stay. Older dead letters stay, too, until they
exceed OLD_LETTER_BYTES. Those with large arguments are counted apart, so that a few of them cannot displace all others.

Dropped results without a key also have a limit in bytes, and the oldest go first. The limit is NAMED_BYTES if a program has
read the task's name, and otherwise UNNAMED_BYTES. So a loop over many results cannot displace the named ones. A large
result, which lies in a segment, is freed at once if it has neither a key nor a known name.
"""

from __future__ import annotations

from collections import Counter

import msgspec

from plesio.core.task_states import TaskState
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import LARGE_VALUE, client_of, name_of
from plesio.pool.core.tasks import TaskRecord
from plesio.pool.core.transaction import PoolTransaction, VolatilePool

KEPT = 10_000  # how many tasks the pool keeps although their clients no longer need the results
BATCH = 1000  # `forget_delivered` forgets at least this many tasks at once, so that the pool journals few facts
NAMED_BYTES = 256 << 20  # the limit for the results of tasks whose names a program knows
UNNAMED_BYTES = 16 << 20  # the limit for the other results without a key
DEAD_LETTER_BYTES = 256 << 20  # the limit for large dropped results that only dead letters need
OLD_LETTER_BYTES = 256 << 20  # the limit for dead letters that are not among the newest KEPT tasks
RECORD_BYTES = 1 << 10  # what a task costs besides its values and its error
COUNTED_BYTES = 1 << 10  # smaller results do not count towards these limits, because KEPT bounds them
RETENTION_S = 86_400.0  # the pool deletes a task this many seconds after its end, even if no client received the result
RECONNECT_S = 3600.0  # how long an older value of `Client.put` outlasts its client's connection
PUT = "plesio.pool.noop:identity"  # the function of `Client.put`
DISPLACED = (
    f"the pool has more than {OLD_LETTER_BYTES >> 20} MiB of dead letters, so it now deletes the oldest ones; "
    "see why the tasks fail with `plesio tasks dead`, and run them again with `plesio tasks retry --all`"
)
FREED = (
    f"dead letters need more than {DEAD_LETTER_BYTES >> 20} MiB of large values, so the pool now frees those of the oldest "
    "ones, and cannot retry these tasks. See why the tasks fail with `plesio tasks dead`, or pause their queue"
)
_HEAD_AT = 9  # where the head of an encoded value begins; see values/layout.py, which the core must not import


class _BuffersInHead(msgspec.Struct, array_like=True):
    version: int
    refs: msgspec.Raw
    segment: str
    buffers: list[tuple[bool, int, int]]  # (whether the buffer is in the segment, offset, length)


_read_head = msgspec.msgpack.Decoder(_BuffersInHead).decode


def segment_bytes(value: bytes) -> int:
    """Return how many bytes of an encoded value are in a segment. Return 0 for an invalid value."""
    if value[:1] != LARGE_VALUE:
        return 0
    try:
        head = _read_head(value[_HEAD_AT : _HEAD_AT + int.from_bytes(value[1:5], "little")])
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return 0
    return sum(max(0, length) for in_segment, _, length in head.buffers if in_segment)


def explain_missing(id: int) -> str:
    """Return the message for a user who asks for a task that the pool does not have."""
    return (
        f"no task {name_of(id)} exists, or the pool no longer keeps it; the pool deletes a result after a day, or after "
        f"{KEPT:,} newer tasks or messages; without a `key`, it also does so after {NAMED_BYTES >> 20} MiB of newer "
        "results, or sooner if the program never read the `name` of the task's Future; a restore from a backup loses "
        "later tasks, too, and so can a failover of the database"
    )


def acknowledge_results(tx: PoolTransaction, stimulus: s.AckResults) -> None:
    """Record that a client no longer needs the results of its tasks. Ignore the tasks of other clients."""
    client, records = tx.connected_client(stimulus.session), tx.tasks.records
    if client is None:
        return
    ended = [
        records[id] for id in stimulus.ids if client_of(id) == client.number and id in records and records[id].ended
    ]
    volatile, named = tx.volatile, set(stimulus.named)
    for task in ended:
        if not task.key and (len(task.result) >= COUNTED_BYTES or task.result[:1] == LARGE_VALUE):
            _count_bytes(volatile, task, task.id in named or task.id in volatile.named_results)
    volatile.delivered.extend([task.id for task in ended if task.id not in volatile.delivered_large])
    volatile.delivered_large.update(volatile.named_results.trim(NAMED_BYTES), volatile.unnamed_results.trim(UNNAMED_BYTES))
    forget_large(tx)


def _count_bytes(volatile: VolatilePool, task: TaskRecord, named: bool) -> None:
    in_segment = segment_bytes(task.result)
    if named:
        volatile.unnamed_results.discard(task.id)
        volatile.delivered_large.discard(task.id)
        volatile.named_results.add(task.id, len(task.result) + in_segment)
    elif in_segment:
        volatile.delivered_large.add(task.id)
    else:
        volatile.unnamed_results.add(task.id, len(task.result))


def forget_delivered(tx: PoolTransaction) -> None:
    """Forget tasks whose clients no longer need the results, except the newest KEPT and the dead letters."""
    volatile, tasks = tx.volatile, tx.tasks
    if (count := len(volatile.delivered) - KEPT) < BATCH:
        return
    old = []
    for task in filter(None, [tasks.records.get(volatile.delivered.popleft()) for _ in range(count)]):
        if task.state is TaskState.DEAD or task.id in tasks.dead_pins:
            in_segments = segment_bytes(task.args) + segment_bytes(task.result)
            size_bytes = RECORD_BYTES + in_segments + sum(map(len, (task.args, task.result, task.message, task.exception)))
            (volatile.old_large_letters if in_segments else volatile.old_letters).add(task.id, size_bytes)
        else:
            old.append(task.id)
    old += volatile.old_letters.trim(OLD_LETTER_BYTES) + volatile.old_large_letters.trim(OLD_LETTER_BYTES)
    letters = [id for id in old if id in tasks.records and tasks.records[id].state is TaskState.DEAD]
    _forget(tx, old)
    volatile.displaced_letters |= any(id not in tasks.records for id in letters)


def forget_large(tx: PoolTransaction) -> None:
    """Forget each task whose result takes too much room, unless a task that may still run needs it."""
    free = [id for id in tx.volatile.delivered_large if id not in tx.tasks.pins]
    tx.volatile.delivered_large.difference_update(free)
    _forget(tx, free)


def trim_for_dead_letters(tx: PoolTransaction) -> None:
    """Limit the large results that only dead letters need. Keep those of the newest dead letters.

    The newest dead letter keeps all its results. If these alone exceed the limit, they do not count towards it.
    """
    tasks = tx.tasks
    only_dead = [id for id in tx.volatile.delivered_large if 0 < tasks.dead_pins[id] == tasks.pins[id]]
    sizes = {x.id: len(x.result) + segment_bytes(x.result) for x in map(tasks.records.get, only_dead) if x}
    if sum(sizes.values()) <= DEAD_LETTER_BYTES:
        return
    kept_bytes, is_newest = 0, True
    for letter in sorted(tasks.dead_needs, key=lambda id: (-tasks.records[id].ended_s, -tasks.records[id].order)):
        more = sizes.keys() & tasks.dead_needs[letter]
        if more and (is_newest or kept_bytes + sum(sizes[id] for id in more) <= DEAD_LETTER_BYTES):
            more_bytes, is_newest = sum(sizes.pop(id) for id in more), False
            kept_bytes += more_bytes if more_bytes <= DEAD_LETTER_BYTES else 0
    if sizes:
        tx.volatile.delivered_large.difference_update(sizes)
        tx.volatile.freed_inputs = True
        tx.emit(f.TasksForgotten(tuple(sorted(sizes))))


def forget_old(tx: PoolTransaction) -> None:
    """Forget all tasks that ended more than a day ago, except values of `Client.put` that their clients may still use."""
    old_s, volatile = tx.now_s - RETENTION_S, tx.volatile
    volatile.first_sweep_s = volatile.first_sweep_s or tx.now_s
    old = [task for task in tx.tasks.records.values() if task.ended and task.ended_s < old_s] if old_s > 0 else []
    held = {task.id for task in old if task.recipe.fn == PUT and _may_be_alive(tx, client_of(task.id))}
    held.difference_update(volatile.delivered, volatile.delivered_large)
    _forget(tx, [task.id for task in old if task.id not in held])


def _may_be_alive(tx: PoolTransaction, client: int) -> bool:
    left_s = tx.volatile.left_s.get(client, tx.volatile.first_sweep_s)
    return tx.durable.sessions.get(client) in tx.volatile.online or tx.now_s - left_s < RECONNECT_S


def _forget(tx: PoolTransaction, ids: list[int]) -> None:
    """Forget these tasks, except those whose results another task may still need. `forget_old` forgets those later."""
    records, pins = tx.tasks.records, tx.tasks.pins
    ended = [id for id in dict.fromkeys(ids) if id in records and records[id].ended]
    released: Counter[int] = Counter()  # the pins of the dead letters that are forgotten now
    for task in sorted((records[id] for id in ended if pins and records[id].needs), key=lambda task: -task.order):
        if task.may_run and pins.get(task.id, 0) == released[task.id]:
            released.update(task.needs)
    gone = tuple([id for id in ended if id not in pins or pins[id] == released[id]])
    if gone:
        tx.emit(f.TasksForgotten(gone))
