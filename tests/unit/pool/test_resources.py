"""The pool counts what tasks require, and lets spare slots work while tasks wait."""

from __future__ import annotations

import json

import pytest

from plesio.errors import UserError
from plesio.pool.client.requirements import RequirementWatch
from plesio.pool.core import effects as e
from plesio.pool.core import stimuli as s
from plesio.pool.core.hangs import explain_stuck
from plesio.pool.core.options import MESSAGE, QueueChange, id_of, slot_number, task_id
from plesio.pool.core.spares import MAX_SPARES
from plesio.pool.protocol import Query
from plesio.pool.queries import answer
from plesio.runs.storage import REQUESTS
from tests.pool_by_hand import ANN, FN, Bench, runs

GPU = (("gpu", 1.0),)


def node(*slots: str, gpu: float = 1.0) -> Bench:
    pool = Bench()
    for slot in slots:
        pool.slot_up(slot, node="n", gpu=gpu)
    return pool


def leased(pool: Bench) -> list[int]:
    return [n for n, task in enumerate(pool.state.durable.tasks.records.values(), 1) if task.owner]


def pass_time(pool: Bench, seconds: float, *waiting: str) -> list[e.Effect]:
    """Let the node report for this long that the tasks of these slots wait."""
    effects, slots = [], pool.state.volatile.slots
    for _ in range(round(seconds / 0.25)):
        running = tuple(next(iter(slot.tasks), 0) for slot in slots.values())
        effects += pool.handle(s.NodeUp("n", tuple((name, "1") for name in slots), running, waiting)) + pool.wait(0.25)
    return effects


@pytest.mark.parametrize("other", ["idle", "yields", "awaits it"])
def test_the_warning_of_stuck_slots_names_the_task_that_hangs(other: str) -> None:
    pool = node("a", "b")
    if other != "idle":
        pool.submit(1, fn="m:other", yields_s=5.0 if other == "yields" else 0.0)
    first = 1 + (other != "idle")
    pool.submit(first, 5, requires=GPU)
    parent = pool.state.durable.tasks.records[task_id(1, 1)].owner
    pass_time(pool, 125, *[parent] * (other == "awaits it"))
    assert [f"cancel 1-{first}`" in text for _, text in explain_stuck(pool.state)] == [True]


@pytest.mark.parametrize("concurrent", [False, True])
@pytest.mark.parametrize(("has", "each", "count"), [(1.0, 1.0, 1), (2.0, 1.0, 2), (0.3, 0.1, 3)])
def test_tasks_together_use_no_more_than_their_node_has(has: float, each: float, count: int, concurrent: bool) -> None:
    pool = node(*"abcd", gpu=has)
    if concurrent:
        pool.handle(s.DeclareConcurrent("a", "1", FN))
    pool.submit(1, 100, requires=(("gpu", each),))
    assert leased(pool) == list(range(1, count + 1))
    pool.finish(pool.task(1).owner, 1)
    assert leased(pool) == list(range(2, count + 2))


def test_resources_stay_in_use_after_a_restart() -> None:
    pool = node("a")
    pool.submit(1, 2, requires=GPU)
    pool.restart()
    assert not runs(pool.handle(s.SlotUp("b", "n", "1", GPU)))


def test_a_large_requirement_is_not_overtaken_by_small_ones_and_blocks_no_other_task() -> None:
    pool = node(*"abc", gpu=2.0)
    for n, requires in enumerate((GPU, (("gpu", 2.0),), GPU, ()), 1):
        pool.submit(n, requires=requires)
    assert leased(pool) == [1, 4]
    pool.finish(pool.task(1).owner, 1)
    assert leased(pool) == [2, 4]


def test_only_the_task_that_holds_the_resource_is_preempted() -> None:
    pool = node("a", "b")
    pool.submit(1, requires=GPU, yields_s=5.0)
    pool.submit(2, priority=-1, yields_s=5.0)
    pool.submit(3, priority=5, requires=GPU)
    assert {effect.id for effect in pass_time(pool, 7) if isinstance(effect, e.StopTask)} == {task_id(1, 1)}


def test_a_spare_slot_runs_children_and_only_while_the_parent_waits() -> None:
    pool = node("a", "a+")
    pool.submit(1, 2)
    pool.submit(3, 2, depth=1)
    assert leased(pool) == [1]
    assert runs(pass_time(pool, 5, "a")) == {"a+": [3]}
    pass_time(pool, 0.25)
    assert not runs(pool.finish("a+", 3))


def test_a_child_but_no_other_parent_gets_the_resources_of_a_waiting_task() -> None:
    pool = node("a", "a+")
    pool.submit(1, 2, requires=GPU)
    pool.submit(3, 2, requires=GPU, depth=1)
    assert runs(pass_time(pool, 5, "a")) == {"a+": [3]}


@pytest.mark.parametrize("is_own", [True, False])
def test_while_an_unrelated_task_works_a_task_lends_only_to_its_own_child(is_own: bool) -> None:
    pool = node("a", "a+", "b", "b+")
    pool.submit(1, requires=GPU)
    pool.submit(2, 2)
    parent, other = pool.task(1).owner, pool.task(2).owner
    pool.submit(4, requires=GPU, depth=1, parent_slot=slot_number(parent if is_own else other))
    assert runs(pass_time(pool, 5, parent)) == ({parent + "+": [4]} if is_own else {})


@pytest.mark.parametrize(("parent_slot", "starts"), [(1, False), (2, True)])
def test_while_an_unrelated_task_works_children_start_only_for_another_parent(parent_slot: int, starts: bool) -> None:
    pool = node("a", "a+", "b", "b+")
    pool.submit(1, depth=1, parent_slot=1)
    pool.submit(2)
    pool.submit(3, depth=1, parent_slot=1)
    pool.submit(4, depth=1, parent_slot=parent_slot)
    assert bool(runs(pass_time(pool, 5, pool.task(1).owner))) == starts


def test_a_child_gets_the_resources_of_two_waiting_parents() -> None:
    pool = node("a", "a+", "b", "b+")
    pool.submit(1, 2, requires=(("gpu", 0.5),))
    pool.submit(3, 2, requires=GPU, depth=1)
    assert not runs(pass_time(pool, 5, "a"))
    assert list(runs(pass_time(pool, 5, "a", "b")).values()) == [[3]]


def test_a_child_gets_its_parents_resources_while_its_sibling_waits() -> None:
    pool = node("a", "a+", "a++")
    pool.submit(1, requires=GPU)
    pool.submit(2, depth=1)
    pass_time(pool, 0.5, "a")
    pool.submit(3, requires=GPU, depth=1)
    assert runs(pass_time(pool, 5, "a", "a+")) == {"a++": [3]}


def test_a_task_uses_its_resources_until_it_ends_even_if_the_pool_has_removed_its_slot() -> None:
    pool, slots = node("a"), (("a", "1"), ("b", "1"))
    pool.submit(1, requires=GPU)
    pool.handle(s.NodeLost("n"), s.SlotLost("a", "1"))
    assert not runs(pool.handle(s.NodeUp("n", slots, (task_id(1, 1), 0)), s.SlotUp("b", "n", "1", GPU)))
    assert runs(pool.handle(s.NodeUp("n", slots, (0, 0)))) == {"b": [1]}


def test_a_removed_slot_that_joins_again_has_freed_its_resources() -> None:
    pool = node("a")
    pool.submit(1, requires=GPU)
    pool.handle(s.NodeLost("n"), s.SlotLost("a", "1"), s.NodeUp("n", (("a", "1"),), (task_id(1, 1),)))
    assert runs(pool.handle(s.SlotUp("a", "n", "2", GPU))) == {"a": [1]}


def test_a_spare_slot_runs_an_unrelated_task_only_if_all_tasks_wait() -> None:
    pool = node("a", "a+", "b")
    pool.submit(1, 3)
    assert not runs(pass_time(pool, 5, "a"))
    assert runs(pass_time(pool, 5, "a", "b")) == {"a+": [3]}


def test_spare_slots_for_unrelated_tasks_have_a_limit_that_the_pool_reports() -> None:
    slots = ["a" + "+" * n for n in range(MAX_SPARES + 2)]
    pool = node(*slots)
    pool.submit(1, 100)
    for count in range(1, len(slots)):
        assert answer(pool.state, Query(1, "unmet"), False).body == b"[]"
        pass_time(pool, 2, *slots[:count])
    assert len(leased(pool)) == 1 + MAX_SPARES and b"add workers" in answer(pool.state, Query(1, "unmet"), False).body


def test_a_client_hears_that_the_pool_has_no_worker_or_that_nobody_empties_a_full_queue() -> None:
    def heard(client: int = 1) -> bytes:
        return answer(pool.state, Query(1, "unmet", str(client)), False).body

    pool = Bench()
    pool.submit(1)
    assert b"the pool has no worker" in heard() and heard(2) == b"[]"
    pool.slot_up("x")
    pool.handle(s.SetQueue("q", QueueChange(capacity=1)))
    pool.submit(2, fn=MESSAGE, queue="q")
    assert heard() == b"[]"
    pool.submit(3, fn=MESSAGE, queue="q")
    assert b"waiting for room in queue 'q'; no program has taken message 1-2" in heard() and heard(2) == b"[]"


def printed_for(pool: Bench, queue: str, capsys: pytest.CaptureFixture[str], client: int = 1) -> str:
    """Return what a client that uses this queue prints within 20 seconds."""
    watch = RequirementWatch()
    watch.watch_queue(queue)
    for now_s in range(20):
        for query in watch.due(now_s, client, False):
            watch.receive(answer(pool.state, query, False).body)
    return capsys.readouterr().err


def test_a_client_hears_that_a_lender_goes_on_while_its_child_has_the_gpu(capsys: pytest.CaptureFixture[str]) -> None:
    pool = node("a", "a+")
    pool.submit(1, requires=GPU)
    pool.submit(2, requires=GPU, depth=1)
    assert runs(pass_time(pool, 5, "a")) == {"a+": [2]} and not printed_for(pool, "default", capsys)
    pass_time(pool, 0.25)
    assert printed_for(pool, "default", capsys).count("the tasks on n use more 'gpu'") == 1
    assert not printed_for(pool, "default", capsys, client=2)
    pool.finish("a+", 2)
    assert not printed_for(pool, "default", capsys)


def test_a_client_hears_that_its_queue_has_the_name_of_a_topic(capsys: pytest.CaptureFixture[str]) -> None:
    pool = Bench("a")
    pool.submit(1, fn=MESSAGE, queue="news")
    assert not printed_for(pool, "news", capsys)
    pool.handle(s.SubscribeTopic("news", "mail"))
    assert "client.topic('news').publish" in printed_for(pool, "news", capsys)
    assert not printed_for(pool, "news", capsys, client=2)


def test_a_client_hears_that_a_removed_slot_still_has_the_gpu(capsys: pytest.CaptureFixture[str]) -> None:
    pool = node("a")
    pool.submit(1, requires=GPU)
    pool.handle(s.NodeLost("n"), s.SlotLost("a", "1"))
    pool.handle(s.NodeUp("n", (("a", "1"), ("b", "1")), (task_id(1, 1), 0)), s.SlotUp("b", "n", "1", GPU))
    assert "n still runs a task from before its link failed" in printed_for(pool, "default", capsys)


def test_a_publisher_hears_which_subscription_is_full(capsys: pytest.CaptureFixture[str]) -> None:
    pool, watch = Bench(), RequirementWatch()
    pool.handle(s.SubscribeTopic("t", "old"), s.SubscribeTopic("t", "new"), s.SetQueue("t/old", QueueChange(capacity=1)))
    pool.handle(s.Publish(ANN, 1, "t", (b"x", b"y")))
    watch.watch_room()
    for now_s in range(20):
        for query in watch.due(now_s, 1, False):
            watch.receive(answer(pool.state, query, False).body)
    assert "waiting for room in queue 't/old'" in (printed := capsys.readouterr().err) and "t/new" not in printed


def test_the_list_of_tasks_omits_the_answered_questions_about_runs() -> None:
    pool = Bench("x")
    for number, queue in enumerate(("default", REQUESTS), 1):
        pool.submit(number, queue=queue)
        pool.finish("x", number)
    assert [row["queue"] for row in json.loads(answer(pool.state, Query(1, "tasks"), False).body)] == ["default"]


def test_a_client_hears_that_replicas_or_learners_have_all_slots() -> None:
    pool = Bench()
    pool.slot_up("x")
    pool.submit(1, yields_s=5.0)
    assert answer(pool.state, Query(1, "unmet", "1"), False).body == b"[]"
    pool.submit(2)
    for client in "12":  # the task of client 2 would wait behind that of client 1
        assert b"have all slots" in answer(pool.state, Query(1, "unmet", client), False).body
    pool.slot_up("y")
    pool.submit(3, 1000)
    assert answer(pool.state, Query(1, "unmet", "1"), False).body == b"[]"


def test_the_children_of_a_task_run_although_the_pool_has_removed_its_silent_slot() -> None:
    bench, parent = Bench(), task_id(1, 1)
    bench.slot_up("w.0", node="w")
    bench.submit(1)
    for _ in range(120):
        bench.wait(0.5)
    assert not bench.state.durable.slots
    bench.submit(2, depth=1)
    heartbeat = s.NodeUp("w", (("w.0", "1"), ("w.0+", "1")), (parent, 0), ("w.0",))
    assert runs(bench.handle(heartbeat, s.SlotUp("w.0+", "w", "1"), heartbeat)) == {"w.0+": [2]}
    bench.handle(s.SlotLost("w.0+", "1"), s.NodeLost("w"))
    assert not bench.state.volatile.waiting


def test_a_task_with_very_many_tags_is_refused() -> None:
    pool = Bench("x")
    [refusal] = pool.submit(1, requires=tuple((f"tag{n}", 1.0) for n in range(20_000)))
    assert isinstance(refusal, e.DeclineTasks) and "requires 20000 tags" in refusal.reason


def test_a_huge_number_in_a_name_does_not_mean_another_task() -> None:
    with pytest.raises(UserError, match="is not the name of a task"):
        id_of(f"1-{2**40 + 1}")
