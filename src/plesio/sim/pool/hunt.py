"""One seed of a hunt in a pool: every task must end exactly once, and its client must receive the outcome (I3)."""

from __future__ import annotations

import dataclasses
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.core.failures import BY_CRASHES, BY_RETRIES
from plesio.pool.core.options import QueueChange, QueueSettings, Recipe
from plesio.pool.core.transaction import Policies
from plesio.pool.policies.aging import Aging
from plesio.pool.policies.speculation import Speculation
from plesio.sim.pool.peers import DECLINED, ONE_NODE, SimClient, TaskScript
from plesio.sim.pool.pool import SimPool
from plesio.sim.pool.reference import PoolReference

STEP_S = 1.0
BUSY_S = 2.5  # virtual seconds with submissions and faults
CALM_S = 90.0  # virtual seconds without faults, in which all tasks must end
ENDS = (
    (("",), 30),
    ((failures.RAISED,), 2),
    ((failures.RAISED, ""), 3),
    ((failures.RAISED, failures.RAISED, failures.TIMED_OUT, ""), 2),
    ((failures.CRASHED, ""), 2),
    ((failures.MEMORY, failures.CRASHED, ""), 1),
    ((failures.CRASHED,), 1),
    ((failures.LOST, ""), 1),
    ((failures.UNSENDABLE,), 1),
    ((failures.NOT_FOUND,), 1),
    ((ONE_NODE,), 2),
)


@dataclasses.dataclass
class SubmittedTask:
    """A task that a client submitted, with the script of its attempts."""

    client: SimClient
    id: int
    recipe: Recipe
    script: TaskScript
    key: str
    needs: tuple[int, ...]
    cancelled: bool = False


class PoolHunt:
    """A simulated pool whose clients, nodes, tasks and faults follow from one seed."""

    def __init__(self, seed: int, faults: int | None = None) -> None:
        rng = self.rng = random.Random(seed)
        policies = Policies(order=Aging(STEP_S), speculation=Speculation(rng.choice((0.0, 0.1, 0.5))))
        self.pool = SimPool(seed, policies)
        self.world = self.pool.world
        self.reference = PoolReference(STEP_S, frozenset({"m:scarce"}))
        self.pool.committed = self.reference.committed
        self.pool.handled = self.reference.handled
        self.pool.start_coordinator()
        self.pool.slow = rng.choice((0.1, 1.0, 10.0))
        self.submitted: list[SubmittedTask] = []
        self.faults = rng.choice((0, 5, 15)) if faults is None else faults
        self.faults_made: Counter[str] = Counter()
        self._say: Callable[[str], None] = lambda text: None
        self.machines = [
            (f"n{i}", rng.randint(1, 3), (("cpu", 4.0), ("gpu", float(i % 2)))) for i in range(rng.randint(1, 3))
        ]
        for machine in self.machines:
            self.pool.start_node(*machine)
        self.offers_gpu = len(self.machines) > 1
        for i in range(rng.randint(1, 2)):
            client = SimClient(self.pool, f"session of client {i}")
            client.connect()
            self.pool.clients.append(client)
        self.settings = {
            "default": QueueSettings(),
            "small": QueueSettings(capacity=rng.randint(1, 8)),
            "slow": QueueSettings(rate_per_s=rng.choice((2.0, 20.0))),
        }
        self.world.at(0.1, self.set_queues)
        for _ in range(rng.randint(3, 10)):
            self.world.at(rng.uniform(0.1, BUSY_S), self.submit)
        for _ in range(self.faults):
            self.world.at(rng.uniform(0.2, BUSY_S), self.make_fault)
        if self.faults and rng.random() < 0.3:
            self.world.at(rng.uniform(0.2, BUSY_S), self.make_deadly, rng.choice((0.002, 0.02)))
        if seed % 4 == 0:  # only then are slots suspected that are alive
            self.world.at(0.6, self.silence_node)
        self.world.at(BUSY_S, self.calm)
        self.world.at(rng.uniform(0.3, BUSY_S), self.pause)

    def narrate(self, say: Callable[[str], None]) -> None:
        """Let `say` get a line for each fault and each journaled fact."""

        def committed(now_s: float, facts: list[Any]) -> None:
            for fact in facts:
                say(repr(fact))
            self.reference.committed(now_s, facts)

        self._say, self.pool.committed = say, committed

    # -- requests of clients

    def set_queues(self) -> None:
        for name, settings in self.settings.items():
            self.pool.clients[0].send(s.SetQueue(name, QueueChange(*msgspec.structs.astuple(settings))))

    def pause(self) -> None:
        self.pool.clients[0].send(s.SetQueue("small", QueueChange(paused=True)))

    def submit(self) -> None:
        rng, client = self.rng, self.rng.choice(self.pool.clients)
        if not client.submissions.number:
            self.world.at(0.1, self.submit)
            return
        ends = rng.choices([ends for ends, _ in ENDS], [weight for _, weight in ENDS])[0]
        fn = "m:scarce" if ONE_NODE in ends or failures.NOT_FOUND in ends else rng.choice(("m:f", "m:f", "m:g"))
        requires = (("gpu", 1.0),) if self.offers_gpu and rng.random() < 0.15 and fn != "m:scarce" else ()
        recipe = Recipe(
            fn, rng.choices(tuple(self.settings), (6, 2, 1))[0], rng.choice((0, 0, 0, 1, 3, -2)),
            rng.choice((0.0, 0.0, 2.0)), rng.choice((0, 0, 1, 3)), requires,
        )  # fmt: skip
        forever = rng.random() < 0.04
        count, key, needs, delay_s = rng.choice((1, 1, 2, 4, 15)), "", tuple[int, ...](), 0.0
        if rng.random() < 0.4:
            count = 1
            key = rng.choice(("", "k", "l"))
            delay_s = rng.choice((0.0, 0.0, 0.5))
            if self.submitted and not key:
                needs = tuple(x.id for x in rng.sample(self.submitted, min(len(self.submitted), rng.randint(1, 3))))
        seconds = rng.choice((0.0001, 0.001, 0.001, 0.01, 0.2, 1.5) if count < 9 else (0.0001, 0.001, 0.05))
        scripts = [
            TaskScript(1e6 if forever else seconds * rng.uniform(0.5, 2.0), ends, rng.random() < 0.3)
            for _ in range(count)
        ]
        names = tuple(f"task {len(self.submitted) + i}".encode() for i in range(count))
        self.pool.scripts.update(zip(names, scripts, strict=True))
        more = {"key": key, "needs": needs, "delay_s": delay_s} if key or needs or delay_s else {}
        ids = client.submit(recipe, names, **more)
        for id, script in zip(ids, scripts, strict=True):
            self.submitted.append(SubmittedTask(client, id, recipe, script, key, needs))
        if forever or rng.random() < 0.1:
            self.world.at(rng.uniform(0.001, 1.0), self.cancel, client, ids)

    def cancel(self, client: SimClient, ids: list[int]) -> None:
        """Cancel tasks again and again until they have ended, because a message can be lost."""
        if any(id in client.open for id in ids):
            for task in self.submitted:
                task.cancelled |= task.id in ids
            client.send(s.Cancel(tuple(ids)))
            self.world.at(1.0, self.cancel, client, ids)

    # -- faults

    def make_deadly(self, probability: float) -> None:
        self.pool.deadly = probability

    def make_fault(self) -> None:
        pool, rng = self.pool, self.rng
        kinds: list[Callable[[], bool | None]] = [  # False: nothing was there to break
            self.break_connection, self.break_connection, self.break_connection, pool.kill_coordinator, self.kill_slot,
            self.kill_node, self.shift_clock, self.revive, self.retire_slot,
        ]  # fmt: skip
        kind = rng.choice(kinds)
        if kind == pool.kill_coordinator:
            self.check_fold()
        if (kind != pool.kill_coordinator or pool.coordinator is not None) and kind() is not False:
            self.faults_made[name := kind.__name__.replace("_", " ")] += 1
            self._say(f"fault: {name}")

    def break_connection(self) -> bool:
        connections = [peer.connection for peer in self.pool.peers() if peer.connection is not None]
        if connections:
            self.rng.choice(connections).cut()
        return bool(connections)

    def kill_slot(self) -> bool:
        if slots := self.pool.slots():
            slot = self.rng.choice(slots)
            slot.node.slot_died(slot, failures.CRASHED)
        return bool(slots)

    def kill_node(self) -> bool:
        machine = self.rng.choice(self.machines)
        if alive := self.pool.nodes[machine[0]].alive:
            self.pool.nodes[machine[0]].end()
            self.world.at(self.rng.choice((0.05, 3.0)), self.pool.start_node, *machine)
        return alive

    def silence_node(self) -> None:
        self.pool.nodes["n0"].silent_until_s = self.world.now_s + 4.0

    def shift_clock(self) -> None:
        self.pool.skew_s += self.rng.choice((-1.0, -0.05, 0.5, 5.0, 100.0))

    def retire_slot(self) -> bool:
        if slots := self.pool.slots():
            slot = self.rng.choice(slots)
            slot.send(s.SlotLeaves(slot.name, slot.incarnation))
            self.world.at(self.rng.uniform(0.0, 0.5), slot.node.slot_died, slot, failures.LOST)
        return bool(slots)

    def revive(self) -> bool:
        dead = [task.id for task in self.reference.tasks.values() if task.state == "dead"]
        if dead:
            self.pool.clients[0].send(s.Revive((self.rng.choice(dead),)))
        return bool(dead)

    def calm(self) -> None:
        self.pool.deadly = 0.0
        self.pool.start_coordinator()
        self.world.at(0.5, self.resume)

    def resume(self) -> None:
        client = self.pool.clients[0]
        client.send(s.SetQueue("small", QueueChange(paused=False)))
        if self.reference.settings.get("small", QueueSettings()).paused:
            self.world.at(0.5, self.resume)

    # -- checks

    def check_fold(self) -> None:
        coordinator = self.pool.coordinator
        if coordinator is not None:
            self.reference.compare(coordinator.state.durable)

    def has_ended(self) -> bool:
        if self.world.now_s < BUSY_S + 1.0 or any(client.open for client in self.pool.clients):
            return False
        return not any(task.state in ("waiting", "leased") for task in self.reference.tasks.values())

    def run(self) -> PoolHunt:
        ended = self.world.run(BUSY_S + CALM_S, self.has_ended)
        self.check_fold()
        coordinator = self.pool.coordinator
        assert ended and coordinator is not None, (
            f"tasks that did not end: {[vars(a) for a in self.submitted if a.id in a.client.open]}"
        )
        self.check_outcomes()
        until_s = self.world.now_s + 20.0
        while True:
            self.world.run(self.world.now_s + 0.5, lambda: False)
            try:
                self.check_quiet()
                return self
            except AssertionError:
                if self.world.now_s > until_s:
                    raise

    def check_outcomes(self) -> None:
        tasks = self.reference.forgotten | self.reference.tasks
        for task in self.submitted:
            kind, result = task.client.outcomes[task.id]
            known = tasks.get(task.id)
            assert (known is not None) or task.id not in task.client.accepted, "I3: an accepted task is lost"
            if known is None:
                sharing = {other.recipe.fn for other in self.submitted if task.key and other.key == task.key}
                assert kind == DECLINED and (task.needs or len(sharing) > 1), f"{task} was {kind}"
                continue
            assert known.state in ("done", "dead", "cancelled") and known.ends == known.lives
            if known.lives == 1:
                assert (kind, result) == (known.kind, known.result), f"{task} got {kind}, but the facts say {known}"
            failed = known.failures + (known.state == "dead" and kind in BY_RETRIES | BY_CRASHES)
            assert failed <= task.script.attempts or task.key, "a failure was counted twice"
            if kind == "":
                assert result.startswith(b"result of ")
            elif task.needs or task.key:
                continue
            elif kind == failures.CANCELLED:
                assert task.cancelled
            elif kind == failures.RAISED:
                ends = task.script.ends
                assert ends.count(kind) + ends.count(failures.TIMED_OUT) > task.recipe.retries or ends[-1] == kind
            elif kind == failures.NOT_FOUND:
                assert failures.NOT_FOUND in task.script.ends or task.recipe.fn == "m:scarce"
            elif kind not in (failures.LOST, failures.CRASHED, failures.MEMORY, failures.TIMED_OUT):
                assert kind in task.script.ends, f"{task} ended as {kind}"

    def check_quiet(self) -> None:
        """No lease, copy or wait is left over, and all slots are connected and idle."""
        assert self.pool.coordinator is not None
        state = self.pool.coordinator.state
        volatile, table = state.volatile, state.durable.tasks
        assert not any(table.leases.values()) and not volatile.copies and not volatile.watchers
        assert table.pins == Counter(need for task in table.records.values() if task.may_run for need in task.needs)
        assert not any(queue.waiting for queue in table.queues.values())
        assert not any(slot.tasks for slot in volatile.slots.values())
        alive = {slot.name: slot for slot in self.pool.slots()}
        assert set(volatile.slots) == set(alive) == set(state.durable.slots), "a living slot is not connected"
        assert len(alive) == sum(slots for _, slots, _ in self.machines)
        for slot in alive.values():
            assert not slot.current and not slot.todo and not slot.done, f"{slot.name} still runs {slot.current}"
