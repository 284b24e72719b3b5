"""The pure state of a client's submissions and messages: nothing is lost, and everything is sent in order."""

from __future__ import annotations

import contextlib
import itertools
import sys
from functools import partial
from unittest import mock

from hypothesis import given, settings
from hypothesis import strategies as st

from plesio.pool.client.future import DueCallbacks, Future
from plesio.pool.core.client_messages import ClientMessages
from plesio.pool.core.client_submissions import GROUP, ClientSubmissions, Group, is_message
from plesio.pool.core.effects import ConfirmSettled, DeliverMessages
from plesio.pool.core.options import MESSAGE, TOPIC, Recipe, task_id
from plesio.pool.core.stimuli import Publish, Submit, TakeMessages

PLAIN, OTHER = Recipe("m:f"), Recipe("m:g")


def numbers(groups: list[Group]) -> list[int]:
    return [group.first + i for group in groups for i in range(len(group.args))]


def test_consecutive_tasks_with_the_same_recipe_form_a_group() -> None:
    box = ClientSubmissions("s")
    box.number = 7
    ids = [box.add(PLAIN, b"a"), box.add(PLAIN, b"b"), box.add(OTHER, b"c"), box.add(OTHER, b"d", key="k")]
    assert ids == [task_id(7, n) for n in (1, 2, 3, 4)]
    assert box.take_unsent() == [
        Submit("s", 1, PLAIN, (b"a", b"b")),
        Submit("s", 3, OTHER, (b"c",)),
        Submit("s", 4, OTHER, (b"d",), key="k"),
    ]
    assert box.unconfirmed == 4 and box.take_unsent() == []


def test_the_size_of_a_group_is_limited() -> None:
    box = ClientSubmissions("s")
    for _ in range(2 * GROUP + 1):
        box.add(PLAIN, b"")
    assert [len(group.args) for group in box.take_unsent()] == [GROUP, GROUP, 1]


def test_messages_are_told_from_tasks() -> None:
    box = ClientSubmissions("s")
    box.add(Recipe(TOPIC, "news", 3), b"x")
    box.add(Recipe(MESSAGE, "q"), b"y")
    box.add(PLAIN, b"z")
    topic, message, task = box.take_unsent()
    assert topic == Publish("s", 1, "news", (b"x",), 3)
    assert [is_message(group) for group in (topic, message, task)] == [True, True, False]


def test_after_a_partial_confirmation_the_rest_is_sent_again() -> None:
    box = ClientSubmissions("s")
    for args in (b"a", b"b", b"c"):
        box.add(PLAIN, args)
    box.take_unsent()
    assert box.confirm(1, 1) == Submit("s", 1, PLAIN, (b"a",)) and box.confirm(1, 1) is None
    assert box.resend() == [Submit("s", 2, PLAIN, (b"b", b"c"))] and list(box.unconfirmed_ids()) == [2, 3]


def test_a_postponed_group_is_due_at_its_time_or_when_the_pool_has_room() -> None:
    box = ClientSubmissions("s")
    box.add(PLAIN, b"a")
    box.add(OTHER, b"b")
    box.take_unsent()
    box.postpone(1, 5.0)
    box.postpone(2, 9.0)
    assert box.has_postponed and box.next_retry_s() == 5.0 and box.take_due(4.9) == []
    box.retry_now(2)
    assert numbers(box.take_due(4.9)) == [2] and numbers(box.take_due(5.0)) == [1] and not box.has_postponed


steps = st.lists(
    st.one_of(
        st.tuples(st.just("add"), st.sampled_from([PLAIN, OTHER]), st.booleans()),
        st.tuples(st.just("send"), st.none(), st.none()),
        st.tuples(st.just("confirm"), st.integers(0, 30), st.integers(1, 4)),
        st.tuples(st.just("postpone"), st.integers(0, 30), st.integers(0, 3)),
        st.tuples(st.just("time"), st.none(), st.none()),
        st.tuples(st.just("connect"), st.none(), st.none()),
    ),
    max_size=60,
)


@settings(max_examples=300)
@given(steps)
def test_each_task_is_sent_once_in_order_and_kept_until_it_is_confirmed(
    steps: list[tuple[str, object, object]],
) -> None:
    box, now_s = ClientSubmissions("s"), 0.0
    added, sent, confirmed = 0, [], set()
    for what, first, second in steps:
        if what == "add":
            added += 1
            box.add(first, b"", key="k" if second else "")
        elif what == "send":
            sent += numbers(box.take_unsent())
        elif what == "confirm":
            group = box.confirm(first, second)
            if group is not None:
                assert len(group.args) <= second
                assert not confirmed & set(numbers([group]))
                confirmed |= set(numbers([group]))
        elif what == "postpone":
            box.postpone(first, now_s + second)
        elif what == "time":
            now_s += 1.0
            assert not set(numbers(box.take_due(now_s))) & confirmed
        else:
            assert numbers(box.resend()) == [n for n in sent if n not in confirmed]
        assert box.unconfirmed == len(sent) - len(confirmed)
        assert sorted(box.unconfirmed_ids()) == [n for n in range(1, added + 1) if n not in confirmed]
    assert sent + numbers(box.take_unsent()) == list(range(1, added + 1))


def test_messages_count_as_unsettled_until_their_settlement_is_durable() -> None:
    box = ClientMessages("s")
    request = box.request("q", 2)
    assert request == TakeMessages("s", 1, "q", 2) and not box.arrived(1) and box.resend() == [request]
    delivery = DeliverMessages("s", 1, (5, 6), (b"a", b"b"), (0, 0))
    assert box.receive(delivery) is None and box.arrived(1)
    assert box.end_request(1) == (delivery, None) and set(box.unsettled()) == {5, 6}
    settlement = box.settle([5], True)
    assert box.settling(settlement.number) and box.resend() == [settlement]
    box.confirm(ConfirmSettled("s", settlement.number))
    assert not box.settling() and box.unsettled() == (6,)


def test_messages_of_a_withdrawn_request_are_requeued() -> None:
    box = ClientMessages("s")
    request = box.request("q", 2)
    assert box.end_request(request.number) == (None, TakeMessages("s", 1, "q", 0))
    assert box.receive(DeliverMessages("s", 1, (5,), (b"a",), (0,))) == TakeMessages("s", 1, "", 0)
    assert box.unsettled() == () and not box.arrived(1)  # so a reconnection requeues the message, too


@given(st.lists(st.tuples(st.sampled_from(["get", "put", "ack", "answer"]), st.integers(0, 5)), min_size=20, max_size=80))
def test_an_ack_is_sent_once_the_submissions_since_its_message_are_answered(actions: list[tuple[str, int]]) -> None:
    box, held, senders, needs, sent = ClientMessages("s"), list[int](), dict[int, int](), dict[int, set[int]](), list[int]()
    for now, (action, choice) in enumerate(actions):
        if action == "get":
            box.receive(DeliverMessages("s", box.request("q", 1).number, (now,), (b"",), (0,)))
            held.append(now)
        elif action == "put":
            box.add_submission(now, senders.setdefault(now, choice % 2))
        elif action == "ack" and held:
            ack = box.settle([arrived := held.pop(choice % len(held))], True)
            needs[ack.number] = {id for id in senders if id > arrived}
            sent += [] if box.defer(ack) else [ack.number]
            assert set(box.needed_by(ack.number, [1])) == {id for id in needs[ack.number] if senders[id] == 1}
        elif action == "answer" and senders:
            del senders[id := list(senders)[choice % len(senders)]]
            sent += [ack.number for ack in box.answer_submissions([id])]
        assert sorted(sent) == [number for number, ids in needs.items() if not ids & senders.keys()]
        assert sorted(sent) == [x.number for x in box.resend()]
    box.lose_submissions()
    assert {x.number: x.ok for x in box.resend()} == {number: number in sent for number in needs}


def test_ctrl_c_at_any_point_loses_no_other_task_and_shifts_no_number() -> None:
    def interrupt(_: object, event: str, __: object) -> None:
        if event in ("call", "c_return") and next(events) == point:  # where Python handles signals
            raise KeyboardInterrupt

    def add(args: bytes, recipe: Recipe = PLAIN, key: str = "") -> None:
        added[box.add(recipe, args, key=key)] = args

    def confirm_first() -> None:
        if box.resend():
            held.update({(group := box.resend()[0]).first: group.args[0]})
            box.confirm(group.first, 1)

    for point in itertools.count(1):
        box, events = ClientSubmissions("s"), itertools.count(1)
        added: dict[int, bytes] = {}
        held: dict[int, bytes] = {}  # by the pool
        steps = [partial(add, b"a"), partial(add, b"b"), partial(add, b"c"), partial(add, b"d", OTHER)]
        steps += [partial(add, b"e", key="k"), partial(add, b"f"), box.take_unsent, confirm_first, partial(add, b"g")]
        for step in steps:
            with contextlib.suppress(KeyboardInterrupt):
                sys.setprofile(interrupt)
                step()
                sys.setprofile(None)
        box.take_unsent()
        assert box.unconfirmed == len(numbers(box.resend()))
        held.update({group.first + i: args for group in box.resend() for i, args in enumerate(group.args)})
        assert sorted(held) == list(range(1, box.next_number))
        assert added.items() <= {task_id(0, n): args for n, args in held.items()}.items()
        if next(events) <= point:
            break
    assert point > 20


def test_a_second_thread_does_not_take_the_later_callbacks_of_a_future() -> None:
    due, future, ran = DueCallbacks(), Future(mock.Mock(), 1), list[str]()

    def first(_: Future) -> None:
        due.run()  # as the thread that downloads large results may do now
        ran.append("first")

    future.callbacks = first, lambda _: ran.append("second")
    due.take_from(future)
    due.run()
    assert ran == ["first", "second"]
