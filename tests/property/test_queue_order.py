"""A bounded queue keeps the order of each producer. The test drives the real cores of the pool and of its clients."""

from __future__ import annotations

import asyncio
from collections import deque
from unittest.mock import Mock

from hypothesis import given, settings
from hypothesis import strategies as st

from plesio.core.task_states import TaskState
from plesio.pool import protocol
from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.core.client_messages import ClientMessages
from plesio.pool.core.client_submissions import ClientSubmissions, Group
from plesio.pool.core.options import MESSAGE, TOPIC, QueueChange, Recipe, queue_of, task_id
from plesio.pool.outbox import Outbox
from tests.pool_by_hand import ANN, Bench, runs

BEN, READER = "b" * 16, "r" * 16
RECIPES = (Recipe(MESSAGE, "a"), Recipe(MESSAGE, "b"), Recipe(TOPIC, "a"))
QUEUES = ("a", "b", queue_of("a", "all"))


class Network:
    """Two producers, a consumer and a pool. The test decides when each group and each answer arrives."""

    def __init__(self, capacity: int) -> None:
        self.pool = Bench()
        self.pool.handle(s.ClientUp(BEN), s.ClientUp(READER), s.SubscribeTopic("a", "all"))
        self.pool.handle(*(s.SetQueue(queue, QueueChange(capacity=capacity)) for queue in QUEUES))
        self.clients = {session: ClientSubmissions(session) for session in (ANN, BEN)}
        self.up: dict[str, deque[Group]] = {ANN: deque(), BEN: deque()}
        self.down: dict[str, deque[e.Effect]] = {ANN: deque(), BEN: deque()}
        self.put_values: dict[tuple[str, str], list[bytes]] = {(c, q): [] for c in self.clients for q in QUEUES}
        self.got: dict[tuple[str, str], list[bytes]] = {key: [] for key in self.put_values}
        self.number = 0

    def handle(self, *stimuli: s.Stimulus) -> list[e.Effect]:
        effects = self.pool.handle(*stimuli)
        for effect in effects:
            if isinstance(effect, (e.AcceptTasks, e.DeclineTasks, e.InviteRetry)):
                self.down[effect.session].append(effect)
        return effects

    def put(self, session: str, n: int) -> None:
        values = self.put_values[session, QUEUES[n % 3]]
        for _ in range(1 + n // 3):
            values.append(f"{session} {len(values)}".encode())
            self.clients[session].add(RECIPES[n % 3], values[-1])
        self.up[session] += self.clients[session].take_unsent()

    def arrive(self, session: str, n: int) -> None:
        self.handle(*[self.up[session].popleft() for _ in range(min(n + 1, len(self.up[session])))])

    def answer(self, session: str, n: int) -> None:
        client = self.clients[session]
        for _ in range(min(n + 1, len(self.down[session]))):
            effect = self.down[session].popleft()
            if isinstance(effect, e.AcceptTasks):
                client.confirm(effect.first, effect.count)
            elif isinstance(effect, e.DeclineTasks):
                assert effect.retry_s > 0
                client.postpone(effect.first, self.pool.now_s + effect.retry_s)
            elif isinstance(effect, e.InviteRetry):
                client.retry_now(effect.first)
        self.up[session] += client.take_due(self.pool.now_s)

    def wait(self, _: str, n: int) -> None:
        self.pool.now_s += 0.01 * 3**n

    def get(self, _: str, n: int) -> None:
        queue, self.number = QUEUES[n % 3], self.number + 2
        for effect in self.handle(s.TakeMessages(READER, self.number, queue, 1 + n // 3)):
            if isinstance(effect, e.DeliverMessages):
                for value in effect.values:
                    self.got[value.decode().split()[0], queue].append(value)
                self.handle(s.SettleMessages(READER, self.number + 1, effect.ids, True))
        self.handle(s.TakeMessages(READER, self.number, queue, 0))

    def reconnect(self, session: str, n: int) -> None:
        if n == 0:
            self.pool.restart()
            self.handle(s.ClientUp(READER))
        for each in self.clients if n == 0 else (session,):
            self.handle(s.ClientUp(each))
            self.up[each], self.down[each] = deque(self.clients[each].resend()), deque()


ACTIONS = ["put"] * 4 + ["arrive", "answer", "get"] * 3 + ["wait", "reconnect"]
steps = st.tuples(st.sampled_from(ACTIONS), st.sampled_from([ANN, ANN, BEN]), st.integers(0, 8))


@settings(max_examples=100, deadline=None)
@given(st.integers(1, 3), st.lists(steps, min_size=20, max_size=60))
def test_each_message_arrives_once_in_its_producers_order(capacity: int, steps: list[tuple[str, str, int]]) -> None:
    network = Network(capacity)
    for action, session, n in steps:
        getattr(network, action)(session, n)
    for _ in range(400):  # The clock stands still now, so the pool's invitations must bring all other messages.
        if network.got == network.put_values:
            break
        for session in network.clients:
            network.answer(session, 1000)
            network.arrive(session, 1000)
        for n in (6, 7, 8):
            network.get("", n)
    assert network.got == network.put_values
    assert not any(network.pool.state.volatile.postponed.values())


class Poller:
    """A consumer whose requests may end at any moment. The test decides when each request and each answer arrives."""

    def __init__(self, count: int) -> None:
        self.pool, self.client = Bench(), ClientMessages(ANN)
        self.pool.submit(1, count, fn=MESSAGE, queue="a")
        self.up: deque[s.Stimulus] = deque()
        self.down: deque[e.Effect] = deque()
        self.got: list[tuple[int, int]] = []  # (id, attempts)
        self.request = self.client.request("a", 1)
        self.up.append(self.request)

    def arrive(self, n: int) -> None:
        self.down += self.pool.handle(*[self.up.popleft() for _ in range(min(n, len(self.up)))])

    def answer(self, n: int) -> None:
        for effect in [self.down.popleft() for _ in range(min(n, len(self.down)))]:
            if isinstance(effect, e.ConfirmSettled):
                self.client.confirm(effect)
            elif isinstance(effect, e.DeliverMessages) and (reply := self.client.receive(effect)):
                self.up.append(reply)

    def get(self, n: int, is_cancelled: bool = False) -> None:
        delivery, withdrawal = self.client.end_request(self.request.number)
        if delivery is not None and not is_cancelled:
            self.got += zip(delivery.ids, delivery.attempts, strict=True)
        self.up.append(withdrawal or self.client.settle(delivery.ids, not is_cancelled, is_unread=is_cancelled))
        self.request = self.client.request("a", n)
        self.up.append(self.request)

    def cancel(self, n: int) -> None:
        self.get(n, is_cancelled=True)

    def reconnect(self, n: int) -> None:
        if n == 1:
            self.pool.restart()
        self.up, self.down = deque([s.ClientLost(ANN), s.ClientUp(ANN, self.client.unsettled())]), deque()
        self.arrive(2)
        self.up += self.client.resend()


@settings(max_examples=200)
@given(st.lists(st.tuples(st.sampled_from(["arrive", "answer", "get"] * 3 + ["cancel", "reconnect"]), st.integers(1, 3))))
def test_timeouts_and_cancellations_neither_reorder_messages_nor_count_as_attempts(steps: list[tuple[str, int]]) -> None:
    poller = Poller(12)
    for action, n in steps + [("arrive", 1000), ("answer", 1000), ("get", 3)] * 6:
        getattr(poller, action)(n)
    assert poller.got == [(task_id(1, number), 0) for number in range(1, 13)]
    assert not poller.pool.state.volatile.delivered_for.get(ANN)


def test_a_group_that_its_client_will_not_repeat_does_not_delay_later_groups() -> None:
    pool = Bench()
    pool.handle(s.ClientUp(ANN, resubmits=False), s.SetQueue("small", QueueChange(capacity=1)))
    pool.submit(1, queue="small")
    assert isinstance(pool.submit(2, queue="small")[0], e.DeclineTasks)
    pool.handle(s.Cancel((task_id(1, 1),)))
    assert isinstance(pool.submit(3, queue="small")[0], e.AcceptTasks)
    assert not pool.state.volatile.postponed


@given(st.sets(st.integers(2, 6)), st.integers(2, 7))
def test_a_task_that_is_cancelled_while_it_waits_for_room_never_starts(cancelled: set[int], capacity: int) -> None:
    pool, client, recipe = Bench(*"uvwxyz"), ClientSubmissions(ANN), Recipe("m:f", "small")
    started: set[int] = set()

    def send(*stimuli: s.Stimulus) -> None:
        for stimulus in stimuli:  # the pool can start tasks between any two messages
            effects = pool.handle(stimulus)
            started.update(*runs(effects).values())
            for effect in effects:
                if isinstance(effect, e.AcceptTasks):
                    client.confirm(effect.first, effect.count)

    client.begin(1, 0)
    for _ in range(6):
        client.add(recipe, b"x")
    send(s.SetQueue("small", QueueChange(capacity=1, paused=True)), *client.take_unsent())
    client.cancel([task_id(1, n) for n in cancelled])
    send(*client.with_cancellations(client.resend()))
    assert 2 not in cancelled or pool.task(2).state is TaskState.CANCELLED  # although the queue is still full
    for room in (capacity, 10):
        send(s.SetQueue("small", QueueChange(capacity=room, paused=False)), *client.with_cancellations(client.resend()))
    assert started == set(range(1, 7)) - cancelled
    assert all(pool.task(n).state is TaskState.CANCELLED for n in cancelled)


@given(st.lists(st.lists(st.booleans())))
def test_no_answer_overtakes_a_delayed_one(batches: list[list[bool]]) -> None:
    sent: list[bytes] = []
    put: list[e.AcceptTasks] = []

    async def answer() -> None:
        outbox, channel = Outbox(Mock()), Mock(unsent_bytes=0, send_many=sent.extend)
        for batch in (*batches, [False]):
            for is_delayed in batch:
                put.append(e.AcceptTasks(ANN, len(put), 1))
                (outbox.put_delayed if is_delayed else outbox.put)(channel, put[-1])
            outbox.send()

    asyncio.run(answer())
    assert sent == [*map(protocol.encode, put)]


def test_queued_parents_do_not_keep_children_out_of_their_queue() -> None:
    pool = Bench()
    pool.handle(s.SetQueue("small", QueueChange(capacity=2)))
    pool.submit(1, 2, queue="small")
    accepted, declined = pool.submit(3, 5, queue="small", depth=1)
    assert (type(accepted), accepted.count, declined.count) == (e.AcceptTasks, 2, 3)
    assert e.InviteRetry(ANN, 5) in pool.handle(s.Cancel((task_id(1, 3),))) + pool.wait(1.0)


def test_a_task_that_needs_a_postponed_one_is_invited_and_does_not_poll() -> None:
    pool = Bench()
    pool.handle(s.SetQueue("small", QueueChange(capacity=1)))
    pool.submit(1, 3, queue="small")
    [declined] = pool.submit(4, needs=(task_id(1, 3),))
    assert declined.retry_s > 1
    for number in (2, 3):
        pool.handle(s.SetQueue("small", QueueChange(capacity=number)))
        assert (e.InviteRetry(ANN, 4) in pool.submit(number, 4 - number, queue="small")) == (number == 3)
