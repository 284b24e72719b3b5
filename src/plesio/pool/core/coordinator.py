"""The pure core of a pool: `handle(state, now, stimuli) -> (facts, effects)`.

Stimuli are inputs, such as messages from clients. Facts are events for the journal. Effects are outputs, such as
messages to send. The caller, pool/coordinator.py, does all input and output. All facts, applied in order, give the
durable state. A restart forgets the volatile state: connections, waiting requests and estimates.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from plesio.core.failure_detector import Heartbeats
from plesio.core.shared_facts import LeaderElected
from plesio.pool.core import (
    clients,
    counters,
    lock_leases,
    locks,
    messages,
    queues,
    retention,
    spares,
    submissions,
    workers,
)
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.hangs import (
    STALL_S,
    ask_about_new_functions,
    copy_hung_tasks,
    requeue_behind_absent,
    requeue_hung_messages,
)
from plesio.pool.core.preemption import ask_to_yield
from plesio.pool.core.schedule import rebalance, schedule, speculate
from plesio.pool.core.transaction import PoolState, PoolTransaction, VolatilePool

TICK_S = 0.1  # seconds between two checks for silent slots and clients
SWEEP_S = 600.0  # seconds between two searches for old tasks and barriers, which the pool then forgets
RATE_TICK_S = 0.02  # seconds until the next `Tick` while tasks wait in a queue with a rate limit
RETURN_S = 3.0  # after a restart, slots and clients get this many seconds more than usual to reconnect


def handle(state: PoolState, now_s: float, stimuli: Sequence[s.Stimulus]) -> tuple[list[f.AnyFact], list[e.Effect]]:
    """Handle a batch of stimuli. The caller must journal the returned facts before it carries out the effects."""
    tx = PoolTransaction(state, now_s)
    for stimulus in stimuli:
        _HANDLERS[type(stimulus)](tx, stimulus)
    tx.drop_moved_tasks()
    schedule(tx)
    messages.deliver(tx)
    retention.forget_delivered(tx)
    if state.volatile.postponed:
        submissions.invite_retries(tx)
    tx.finish()
    return tx.facts, tx.effects


def recover(state: PoolState, now_s: float) -> None:
    """Prepare the state after a restart. Slots and clients get RETURN_S more seconds than usual to reconnect.

    Tasks, results and messages that were on the way to a slot or client may be lost. The pool sends them again when the
    slot or client reconnects.
    """
    state.volatile = VolatilePool()
    state.durable.tasks.rebuild_ready_queues()
    return_s = max(now_s, state.durable.latest_s) + RETURN_S
    for slot in state.durable.slots.values():
        state.volatile.slot_heartbeats[slot.name] = Heartbeats(return_s)
    for client in state.durable.clients.values():
        if state.durable.tasks.leases.get(messages.owner_of(client.number)):
            state.volatile.disconnected_s[client.session] = return_s
    lock_leases.recover(state, now_s)


def wake_s(state: PoolState, now_s: float) -> float | None:
    """Return when the caller must send the next `Tick`. None: no `Tick` is needed until another stimulus arrives."""
    volatile, tasks = state.volatile, state.durable.tasks
    times = []
    if tasks.delayed:
        times.append(tasks.delayed[0][0])
    if any(ready.queue in volatile.buckets for ready in tasks.ready_queues.values()):
        times.append(now_s + RATE_TICK_S)
    may_hang = volatile.message_requests and any(tasks.leases.values())
    may_expire = volatile.disconnected_s or volatile.lease_ends_s
    if state.durable.slots or may_hang or may_expire or volatile.refusals.due_s() is not None:
        times.append(max(now_s, volatile.ticked_s + TICK_S))
    return min(times, default=None)


def _tick(tx: PoolTransaction, _: s.Tick) -> None:
    volatile = tx.volatile
    if 0 <= tx.now_s - volatile.ticked_s < TICK_S:
        return
    if tx.durable.slots and tx.now_s - volatile.ticked_s > STALL_S:
        volatile.resumed_s = tx.now_s
    volatile.ticked_s = tx.now_s
    for fact in volatile.refusals.take_due(tx.now_s):
        tx.emit(fact)
    workers.end_suspected(tx)
    workers.forget_failed_imports(tx)
    messages.requeue_abandoned(tx)
    lock_leases.end_expired(tx)
    rebalance(tx)
    spares.unblock(tx)
    ask_about_new_functions(tx)
    speculate(tx)
    copy_hung_tasks(tx)
    requeue_behind_absent(tx)
    requeue_hung_messages(tx)
    ask_to_yield(tx)
    if volatile.delivered_large:
        retention.forget_large(tx)
        retention.trim_for_dead_letters(tx)
    if tx.now_s - volatile.swept_s > SWEEP_S:
        volatile.swept_s = tx.now_s
        retention.forget_old(tx)
        counters.forget_barriers(tx)


_HANDLERS: dict[type, Callable[[PoolTransaction, Any], None]] = {
    s.TakeLead: lambda tx, stimulus: tx.emit(LeaderElected(stimulus.epoch)),
    s.StartNumbers: clients.start_numbers,
    s.ClientUp: clients.client_up,
    s.ClientLost: clients.client_lost,
    s.Submit: submissions.submit,
    s.AwaitTasks: clients.await_tasks,
    s.AckResults: retention.acknowledge_results,
    s.Cancel: clients.cancel,
    s.Revive: clients.once(clients.revive),
    s.SetQueue: clients.once(queues.set_queue),
    s.RemoveQueue: clients.once(queues.remove_queue),
    s.NodeUp: workers.node_up,
    s.NodeLost: workers.node_lost,
    s.SlotUp: workers.slot_up,
    s.SlotLost: workers.slot_lost,
    s.SlotExited: workers.slot_exited,
    s.Finished: workers.finished,
    s.Failed: workers.failed,
    s.ReportProgress: workers.report_progress,
    s.WarnOfTask: clients.pass_warning,
    s.DeclareConcurrent: workers.declare_concurrent,
    s.ReturnTasks: workers.return_tasks,
    s.SlotLeaves: workers.slot_leaves,
    s.TakeMessages: messages.take,
    s.SettleMessages: messages.settle,
    s.Publish: submissions.publish,
    s.SubscribeTopic: clients.once(queues.subscribe),
    s.Acquire: locks.acquire,
    s.Release: locks.release,
    s.AccessValue: counters.access_value,
    s.AckReplies: counters.acknowledge_replies,
    s.RenewLeases: lock_leases.renew,
    s.Refused: lambda tx, stimulus: tx.refuse(stimulus.who, stimulus.reason),
    s.Tick: _tick,
}
