"""Arbitrary stimuli to a pool, also invalid, repeated, reordered and outdated ones: its invariants always hold."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from plesio.core.task_states import TaskState
from plesio.pool import protocol as m
from plesio.pool.core import clients, failures, lock_table, retention
from plesio.pool.core import coordinator as core
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import stimuli as s
from plesio.pool.core.options import QueueChange, Recipe, client_of, task_id
from plesio.pool.core.state import DurablePool, SavedPool, apply, freeze, thaw
from plesio.pool.core.tasks import FAILED, PENDING
from plesio.pool.core.transaction import Policies, PoolState
from plesio.pool.policies.speculation import Speculation

NAN, INF = float("nan"), float("inf")
SESSIONS = ("ann " * 4, "ben " * 4, "cyd " * 4)
SLOTS, NODES = ("x", "y", "z"), ("n", "o")

encode = msgspec.msgpack.Encoder(order="deterministic").encode
decode_facts = msgspec.msgpack.Decoder(list[f.AnyFact]).decode
decode_saved = msgspec.msgpack.Decoder(SavedPool).decode

sessions = st.sampled_from((*SESSIONS, *SESSIONS, "short"))
slots, nodes, incarnations = st.sampled_from(SLOTS), st.sampled_from(NODES), st.sampled_from(("1", "1", "2"))
ids = st.builds(task_id, st.integers(1, 3), st.integers(1, 5)) | st.sampled_from((0, -1, 1 << 62))
some_ids = st.lists(ids, max_size=3).map(tuple)
tags = st.sampled_from(((), (("gpu", 1.0),), (("gpu", NAN),), (("gpu", 0.5), ("gpu", 2.0))))
kinds = st.sampled_from((*sorted(failures.KINDS), "", "nonsense"))
queues = st.sampled_from(("default", "q", "r", ""))
data = st.sampled_from((b"", b"a"))
recipes = st.builds(
    Recipe,
    st.sampled_from(("m:f", "m:f", "m:g", "")),
    queues,
    st.sampled_from((0, 0, 0, 1, -3, 5000)),
    st.sampled_from((0.0, 0.0, 1.0, NAN, -1.0, INF)),
    st.sampled_from((0, 1, 1, 1 << 40, -1)),
    tags,
)
plain = st.builds(Recipe, st.sampled_from(("m:f", "m:g")), st.sampled_from(("default", "q")), retries=st.integers(0, 1))
args = st.lists(data, max_size=3).map(tuple)
delays = st.sampled_from((0.0, 0.0, 0.0, 0.5, -1.0, NAN, INF))
keys = st.sampled_from(("", "", "k"))
limits = st.builds(
    QueueChange,
    st.sampled_from((None, 1, 2, 100, 0, -5)),
    st.sampled_from((None, 0.0, 5.0, NAN, INF, -1.0)),
    st.none() | st.booleans(),
)
numbers = st.integers(1, 5) | st.sampled_from((0, -1, 1 << 63))
amounts = st.sampled_from((0, 1, -1, 1 << 62, 1 << 63))
kinds_of_lock = st.sampled_from((*lock_table.HELD, lock_table.COUNTER, lock_table.EVENT, lock_table.BARRIER, ""))
lives = st.tuples(slots, incarnations)
seconds = st.sampled_from((0.0, 0.001, 1.0, NAN, INF, -1.0, 1e300))
stimuli = st.one_of(
    st.builds(s.ClientUp, sessions),
    st.builds(s.ClientLost, sessions),
    st.builds(s.Submit, sessions, st.integers(-1, 5) | st.just(1 << 32), recipes, args, delays, keys, some_ids),
    st.builds(s.Submit, sessions, st.integers(1, 5), plain, args, st.just(0.0), keys, some_ids),
    st.builds(s.Submit, sessions, st.integers(1, 5), plain, args),
    st.builds(s.AwaitTasks, sessions, some_ids),
    st.builds(s.AckResults, sessions, some_ids),
    st.builds(s.Cancel, some_ids),
    st.builds(s.Revive, some_ids),
    st.builds(s.SetQueue, queues, limits),
    st.builds(s.RemoveQueue, queues),
    st.builds(s.NodeUp, nodes, st.lists(lives, max_size=3).map(tuple), some_ids),
    st.builds(s.NodeLost, nodes),
    st.builds(s.SlotUp, slots, nodes, incarnations, tags, some_ids),
    st.builds(s.SlotUp, slots, nodes, st.just("1")),
    st.builds(s.SlotLost, slots, incarnations),
    st.builds(s.SlotExited, slots, incarnations, ids, kinds, st.just("it")),
    st.builds(s.Finished, slots, incarnations, some_ids, args, seconds),
    st.builds(s.Failed, slots, incarnations, ids, kinds, st.just("it"), st.integers(-1, 2)),
    st.builds(s.DeclareConcurrent, slots, incarnations, st.sampled_from(("m:f", "none"))),
    st.builds(s.WarnOfTask, slots, ids, st.just("it")),
    st.builds(s.ReturnTasks, slots, incarnations, some_ids),
    st.builds(s.SlotLeaves, slots, incarnations),
    st.builds(
        s.Acquire,
        sessions,
        numbers,
        kinds_of_lock,
        queues,
        slots,
        st.booleans(),
        st.sampled_from((0, 1, 2, -1)),
        st.booleans(),
    ),
    st.builds(s.Acquire, sessions, numbers, st.just(lock_table.LOCK), queues, slots),
    st.builds(s.Release, sessions, numbers, numbers),
    st.builds(
        s.AccessValue,
        sessions,
        numbers,
        kinds_of_lock,
        queues,
        st.sampled_from(("add", "put", "get", "check", "")),
        amounts,
        st.none() | amounts,
        st.integers(0, 2),
    ),  # fmt: skip
    st.builds(s.AckReplies, sessions, numbers, some_ids),
    st.builds(s.RenewLeases, sessions),
    st.builds(s.Refused, st.sampled_from(("a", "\x00")), st.just("why")),
    st.just(s.Tick()),
    st.builds(s.TakeLead, st.integers(0, 9)),
)
batches = st.lists(stimuli, min_size=1, max_size=4)


@pytest.fixture(autouse=True, scope="module")
def few_tasks_are_kept() -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(retention, "KEPT", 2)
        patch.setattr(retention, "BATCH", 1)
        patch.setattr(clients, "CLIENTS_KEPT", 2)
        yield


class AnyOrder(RuleBasedStateMachine):
    """Drives `handle`, and folds the facts beside it."""

    def __init__(self) -> None:
        super().__init__()
        self.policies = Policies(speculation=Speculation(0.5))
        self.state = PoolState(policies=self.policies)
        self.folded = DurablePool()
        self.journal: list[bytes] = []
        self.now_s = 0.0
        self.ended: Counter[int] = Counter()
        self.lives: Counter[int] = Counter()
        self.last: list[Any] = []
        self.handle(s.TakeLead(1), s.ClientUp(SESSIONS[0]), *(s.SlotUp(slot, "n", "1") for slot in SLOTS[:2]))

    def handle(self, *batch: s.Stimulus) -> None:
        self.last = [m.decode("to", m.encode(stimulus)) for stimulus in batch]
        facts, effects = core.handle(self.state, self.now_s, self.last)
        for effect in effects:
            assert m.decode("from", m.encode(effect)) is not None
            assert not isinstance(effect, e.RunTasks) or effect.batches
        self.journal.append(encode(facts))
        for fact in decode_facts(self.journal[-1]):
            apply(self.folded, fact)
            self.check_ends(fact)
        wake_s = core.wake_s(self.state, self.now_s)
        assert wake_s is None or wake_s == wake_s

    def check_ends(self, fact: Any) -> None:
        """Check I3: a task ends once, and once more each time it is revived."""
        if isinstance(fact, f.TasksSubmitted):
            for i in range(len(fact.args)):
                self.lives[task_id(fact.client, fact.first + i)] += 1
                assert self.lives[task_id(fact.client, fact.first + i)] == 1
        elif isinstance(fact, f.TaskRevived):
            self.lives[fact.id] += 1
        elif isinstance(fact, (f.TasksDone, f.TasksCancelled)):
            self.ended.update(fact.ids)
        elif isinstance(fact, f.TaskDied):
            self.ended[fact.id] += 1
        assert all(self.ended[id] <= self.lives[id] for id in getattr(fact, "ids", ())), "I3: a task ended twice"

    @rule(batch=batches)
    def anything(self, batch: list[s.Stimulus]) -> None:
        self.handle(*batch)

    @rule()
    def repeat(self) -> None:
        self.handle(*self.last)

    @rule(seconds=st.sampled_from((-5.0, 0.01, 0.06, 0.2, 1.0, 1.5, 3.0, 100.0, 1e5)))
    def advance_clock(self, seconds: float) -> None:
        self.now_s = max(0.0, self.now_s + seconds)
        self.handle(s.Tick())

    @rule(index=st.integers(0, 1), skip=st.sampled_from((0, 0, 0, 2)), count=st.integers(1, 4), recipe=plain, key=keys,
          needs=st.lists(st.integers(0, 9), max_size=2), delay_s=st.sampled_from((0.0, 0.0, 0.5)))  # fmt: skip
    def submit(
        self, index: int, skip: int, count: int, recipe: Recipe, key: str, needs: list[int], delay_s: float
    ) -> None:
        client, known = self.state.durable.clients.get(SESSIONS[index]), list(self.state.durable.tasks.records)
        if client is None:
            self.handle(s.ClientUp(SESSIONS[index]))
        else:
            first = client.holes[0][0] if client.holes and not skip else client.known + 1 + skip
            needed = tuple(known[pick % len(known)] for pick in needs) if known else ()
            self.handle(s.Submit(client.session, first, recipe, (b"a",) * (1 if key else count), delay_s, key, needed))

    @rule(pick=st.integers(0, 9), what=st.sampled_from(("cancel", "await", "acknowledge", "revive", "revive")))
    def request(self, pick: int, what: str) -> None:
        dead = [task.id for task in self.state.durable.tasks.records.values() if task.state is TaskState.DEAD]
        known = dead if what == "revive" and dead else list(self.state.durable.tasks.records)
        for id in known[pick % len(known) :][:1] if known else ():
            session = self.state.durable.sessions.get(client_of(id), SESSIONS[0])
            requests = {
                "cancel": s.Cancel((id,)),
                "await": s.AwaitTasks(session, (id,)),
                "acknowledge": s.AckResults(session, (id,)),
            }
            self.handle(requests.get(what, s.Revive((id, *dead[: pick % 4]))))

    @rule(slot=slots, node=nodes, incarnation=incarnations, pick=st.lists(st.integers(0, 9), max_size=2))
    def connect_slot(self, slot: str, node: str, incarnation: str, pick: list[int]) -> None:
        known = list(self.state.durable.tasks.records)
        holds = tuple(known[i % len(known)] for i in pick) if known else ()
        self.handle(s.SlotUp(slot, node, incarnation, (), holds))

    @rule()
    def send_heartbeats(self) -> None:
        known = self.state.durable.slots.values()
        self.handle(*(s.NodeUp(n, tuple((x.name, x.incarnation) for x in known if x.node == n)) for n in NODES))

    def leased_task(self, pick: int) -> Any:
        tasks = [task for held in self.state.durable.tasks.leases.values() for task in held.values()]
        return tasks[pick % len(tasks)] if tasks else None

    @rule(pick=st.integers(0, 9))
    def return_task(self, pick: int) -> None:
        task = self.leased_task(pick)
        if task is not None:
            self.handle(s.ReturnTasks(task.owner, self.state.durable.slots[task.owner].incarnation, (task.id,)))

    @rule(pick=st.integers(0, 9), busy_s=st.sampled_from((0.0001, 0.01)), copy=st.booleans())
    def finish(self, pick: int, busy_s: float, copy: bool) -> None:
        task = self.leased_task(pick)
        if task is not None:
            slot = self.state.volatile.copies.get(task.id, task.owner) if copy else task.owner
            self.handle(s.Finished(slot, self.state.durable.slots[slot].incarnation, (task.id,), (b"r",), busy_s))

    @rule(pick=st.integers(0, 9), kind=kinds)
    def fail(self, pick: int, kind: str) -> None:
        task = self.leased_task(pick)
        if task is not None:
            incarnation = self.state.durable.slots[task.owner].incarnation
            self.handle(s.Failed(task.owner, incarnation, task.id, kind, "it", task.attempt))

    @rule(pick=st.integers(0, 9), kind=kinds)
    def crash(self, pick: int, kind: str) -> None:
        task = self.leased_task(pick)
        if task is not None:
            self.handle(s.SlotExited(task.owner, self.state.durable.slots[task.owner].incarnation, task.id, kind, "it"))

    def refolded(self) -> DurablePool:
        durable = DurablePool()
        for blob in self.journal:
            for fact in decode_facts(blob):
                apply(durable, fact)
        return durable

    @rule(batch=batches, snapshot=st.booleans())
    def a_restart_from_facts_or_from_a_snapshot_is_the_same(self, batch: list[s.Stimulus], snapshot: bool) -> None:
        a = PoolState(self.refolded(), self.policies)
        b = PoolState(thaw(decode_saved(encode(freeze(self.state.durable)))), self.policies)
        for state in (a, b):
            core.recover(state, self.now_s)
        greetings = [s.ClientUp(session) for session in SESSIONS[:2]]
        greetings += [s.SlotUp(x.name, x.node, x.incarnation, x.tags) for x in self.state.durable.slots.values()]  # type: ignore[misc]
        for each in (greetings, [s.Tick()], batch):
            first, second = (core.handle(state, self.now_s, each) for state in (a, b))
            assert encode(first) == encode(second)
        self.state = PoolState(thaw(decode_saved(encode(freeze(self.state.durable)))) if snapshot else self.refolded())
        self.state.policies = self.policies
        core.recover(self.state, self.now_s)
        self.handle(*greetings)

    @invariant()
    def the_state_is_the_fold_of_its_facts(self) -> None:
        assert encode(freeze(self.state.durable)) == encode(freeze(self.folded))

    @invariant()
    def indexes_match_the_records(self) -> None:
        for table in (self.state.durable.tasks, self.folded.tasks):
            tasks = table.records.values()
            waiting = Counter(task.recipe.queue for task in tasks if task.state in PENDING)
            assert {name: queue.waiting for name, queue in table.queues.items() if queue.waiting} == waiting
            leases = {(slot, id) for slot, held in table.leases.items() for id in held}
            assert leases == {(task.owner, task.id) for task in tasks if task.state is TaskState.LEASED}
            assert all(slot in self.folded.slots for slot, _ in leases)
            assert all((task.owner != "") == (task.state is TaskState.LEASED) for task in tasks)
            assert table.pins == Counter(need for task in tasks if task.may_run for need in task.needs)
            dead = [task for task in tasks if task.ended and task.may_run]
            assert table.dead_pins == Counter(need for task in dead for need in task.needs)
            assert table.dead_needs == {task.id: task.needs for task in dead if task.needs}
            assert all(need in table.records for need in table.pins)
            with_key = [task for task in tasks if task.key and task.state not in FAILED]
            assert table.keys == {(task.recipe.queue, task.key): task.id for task in with_key}
            assert len(table.keys) == len(with_key), "only one task has a key"
            assert all(table.records[id].key == key for (_, key), id in table.failed_keys.items())
            for task in tasks:
                unmet = sum(table.records[need].state is not TaskState.DONE for need in set(task.needs) if not task.ended)
                if task.state is TaskState.WAITING:
                    assert task.unmet == unmet > 0
                    assert all(task.id in table.dependents.get(x, ()) for x in task.needs if not table.records[x].ended)
                elif not task.ended:
                    assert not unmet, "a task is ready before those that it needs are done"

    @invariant()
    def a_ready_task_is_in_one_queue(self) -> None:
        table = self.state.durable.tasks
        where = Counter(id for due_s, id in table.delayed if table.records.get(id) and table.records[id].due_s == due_s)
        for ready in table.ready_queues.values():
            where.update(task.id for task in (*ready._new, *(task for _, task in ready._requeued)))
        for task in table.records.values():
            assert task.state is not TaskState.READY or where[task.id] == 1

    @invariant()
    def schedules_match_the_leases(self) -> None:
        volatile, table = self.state.volatile, self.state.durable.tasks
        for name, slot in volatile.slots.items():
            assert name in self.state.durable.slots
            leased = set(table.leases.get(name, ()))
            copies = {id for id, slot in volatile.copies.items() if slot == name}
            assert leased <= set(slot.tasks) <= leased | copies
            assert slot.backlog_s >= -1e-9 and 0.09 < slot.speed < 11
        assert all(id in table.records and not table.records[id].ended for id in (*volatile.copies, *volatile.watchers))
        assert volatile.postponed.keys() | volatile.online <= self.state.durable.clients.keys()


TestAnyOrder = AnyOrder.TestCase
TestAnyOrder.settings = settings(max_examples=120, stateful_step_count=50)
