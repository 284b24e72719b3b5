"""The router and the batcher, without processes: whatever replicas are lost, an answer has each part once."""

from __future__ import annotations

from collections import defaultdict

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from plesio.serving import router as r
from plesio.serving.batching import AGE_S, WaitingRecord, next_batch
from plesio.serving.messages import CancelRequest, RequestOutput, ServeRequest

LENGTH = 4
POISON, LATE_POISON = b"poison", b"late"  # these kill a replica at once, or after their first part


class Replicas:
    """A router, and replicas whose answer to a request consists of LENGTH parts: the version and the part's number."""

    def __init__(self, *names: str) -> None:
        self.router = r.RequestRouter()
        self.work: dict[str, dict[int, tuple[ServeRequest, str, int]]] = {}  # replica -> id -> (request, version, done)
        self.answers: dict[int, list[RequestOutput]] = defaultdict(list)
        for name in names:
            self.start(name)

    def start(self, name: str, version: str = "a") -> None:
        self.router.on_lost(name)
        self.work[name] = {}
        self.router.on_status(name, (version,))
        self.deliver()

    def submit(self, id: int, body: bytes = b"1", **options: object) -> None:
        self.router.submit(ServeRequest(id, "predict", body, **options))  # type: ignore[arg-type]
        self.deliver()

    def deliver(self) -> None:
        self.router.dispatch()
        for name, message in self.router.sends:
            if isinstance(message, ServeRequest):
                (version,) = self.router.replicas[name].versions
                assert message.version in ("", version)
                self.work[name][message.id] = message, version, len(message.tokens)
            elif isinstance(message, CancelRequest):
                del self.work[name][message.id]
        for output in self.router.answers:
            self.answers[output.id].append(output)
        self.router.sends, self.router.answers = [], []

    def step(self, name: str) -> None:
        work, outputs = self.work[name], []
        if any(request.body == POISON or (request.body == LATE_POISON and done) for request, _, done in work.values()):
            return self.start(name)
        for id, (request, version, done) in list(work.items()):
            work[id] = request, version, done + 1
            end = "stop" if done + 1 == LENGTH else ""
            outputs.append(RequestOutput(id, version, f"{version}{done}".encode(), (done,), end))
            if end:
                del work[id]
        self.router.on_outputs(name, outputs)
        self.deliver()

    def finish(self) -> None:
        for _ in range(400):
            for name in list(self.work):
                self.step(name)
            self.router.tick(1.0)
            self.deliver()
            if not self.router.requests:
                return
        raise AssertionError("requests wait for ever")

    def text(self, id: int) -> bytes:
        return b"".join(output.data for output in self.answers[id])


NAME = st.sampled_from(["x", "y"])
ACTIONS = st.one_of(
    st.tuples(st.just("submit"), st.booleans()), st.tuples(st.just("step"), NAME),
    st.tuples(st.just("start"), NAME, st.sampled_from("aab")), st.tuples(st.just("cancel"), st.integers(0, 5)),
)  # fmt: skip


@settings(max_examples=200)
@given(st.lists(ACTIONS, max_size=40))
def test_an_answer_has_each_part_once_and_one_version_whichever_replicas_are_lost(actions: list[tuple]) -> None:
    world, streams, cancelled = Replicas("x", "y"), [], set()
    for action, *values in actions:
        if action == "submit":
            world.submit(len(streams), stream=values[0])
            streams.append(values[0])
        elif action == "cancel" and values[0] < len(streams):
            cancelled.add(values[0])
            world.router.cancel(values[0])
            world.deliver()
        elif action != "cancel":
            getattr(world, action)(*values)
    world.finish()
    starts = [action for action in actions if action[0] == "start"]
    for id in set(range(len(streams))) - cancelled:
        *parts, last = world.answers[id]
        assert not any(part.end for part in parts) and (streams[id] or not parts)
        if last.end == "stop":
            assert world.text(id) in (b"a0a1a2a3", b"b0b1b2b3")
        elif last.end == "unavailable":
            assert parts and any(version == "b" for _, _, version in starts)
        else:
            assert last.end == "failed" and len(starts) >= r.GIVE_UP
    assert not any(world.work.values()) and not any(replica.load for replica in world.router.replicas.values())


def test_only_the_request_that_kills_its_replicas_fails() -> None:
    world = Replicas("x")
    for id in range(9):
        world.submit(id, POISON if id == 4 else b"1")
    world.finish()
    assert [world.answers[id][-1].end for id in range(9)] == ["stop"] * 4 + ["failed"] + ["stop"] * 4


@given(st.lists(st.sampled_from([b"1", POISON, LATE_POISON]), max_size=6), st.sampled_from(["x", "xy", "xyz"]))
@example([POISON, LATE_POISON, b"1"], "x")
def test_no_mix_of_crashing_requests_and_streams_fails_a_harmless_one(bodies: list[bytes], names: str) -> None:
    world = Replicas(*names)
    for id, body in enumerate(bodies):
        world.submit(id, body, stream=body == LATE_POISON)
    world.finish()
    assert [world.answers[id][-1].end for id in range(len(bodies))] == ["stop" if x == b"1" else "failed" for x in bodies]


def test_a_request_is_not_blamed_for_a_cancelled_one_and_blocks_nobody_while_it_waits_for_a_new_replica() -> None:
    world = Replicas("x")
    world.submit(0)
    world.start("x")
    for id, name in enumerate("yz", 1):  # each gets a deadly request, whose client then disconnects
        world.start(name)
        world.submit(id, POISON)
    for id, name in enumerate("xy", 1):
        world.router.cancel(id)
        world.deliver()
        world.router.on_lost(name)
        del world.work[name]
        world.deliver()
    world.submit(3)
    assert not world.answers[0] and list(world.work["z"]) == [3]
    world.finish()  # no new replica comes
    assert world.text(0) == world.text(3) == b"a0a1a2a3"


def test_requests_spread_by_their_tokens_and_wait_by_their_priority() -> None:
    world = Replicas("x", "y")
    for id, size in enumerate((4000, 40, 40, 40)):
        world.submit(id, b"1" * size)
    assert sorted(map(list, world.work.values())) == [[0], [1, 2, 3]]
    world = Replicas()
    for id in range(r.MAX_REQUESTS + 1):
        world.submit(id, priority=id)
    world.start("x")
    assert list(world.work["x"]) == list(range(r.MAX_REQUESTS, 0, -1))


def test_a_request_waits_while_the_link_to_its_replica_is_congested() -> None:
    world = Replicas("x")
    world.router.submit(ServeRequest(1, "predict", b"1"))
    world.router.dispatch(congested=["x"])
    assert not world.router.sends
    world.deliver()
    assert list(world.work["x"]) == [1]


def test_an_idle_replica_that_is_silent_gets_requests_only_if_no_other_is_left() -> None:
    world = Replicas("x", "y")
    world.router.tick(r.IDLE_SILENT_S + 1)
    world.router.on_status("y", ("a",))
    world.submit(1)
    assert list(world.work["y"]) == [1]
    world.router.on_lost("y")
    world.deliver()
    assert list(world.work["x"]) == [1]


def test_a_busy_replica_that_is_silent_for_long_gets_no_further_request() -> None:
    world = Replicas("x", "y")
    world.submit(1)
    world.submit(2, b"1" * 400)
    assert not world.router.tick(r.SILENT_S + 1)
    world.step("y")
    world.submit(3)
    assert list(world.work["y"]) == [2, 3]


def test_a_silent_replica_hangs_after_a_deadline_that_follows_its_slowest_step() -> None:
    world = Replicas("x")
    world.submit(0)
    assert not world.router.tick(r.FIRST_SILENT_S - 1), "a model's first call may compile it"
    world.step("x")
    assert not world.router.tick(5.0)
    world.step("x")
    assert not world.router.tick(5.0 * r.SILENT_FACTOR - 1) and world.router.tick(2.0) == ["x"]
    world = Replicas("x")
    world.submit(0)
    world.step("x")
    world.start("x")
    assert not world.router.tick(4 * r.SILENT_S - 1), "a request that was only slow gets more time"
    assert world.router.tick(2.0) == ["x"], "this model's first call is known to be fast"


def test_requests_fail_with_a_reason_if_no_replica_comes() -> None:
    world = Replicas()
    world.submit(0)
    world.router.tick(r.NO_REPLICA_S + 1)
    world.deliver()
    assert b"no replica is ready" in world.text(0)


@given(st.lists(st.tuples(st.integers(1, 300), st.integers(0, 1)), min_size=1), st.sampled_from([0.0, AGE_S]))
def test_a_batch_keeps_its_budget_and_has_the_most_urgent_records(records: list[tuple[int, int]], now_s: float) -> None:
    waiting = [WaitingRecord(tokens, id, 0, priority, 0.0, {}) for id, (tokens, priority) in enumerate(records)]
    batch = next_batch(waiting, now_s, 256, 8)
    urgent = [record for record in waiting if record.priority == max(priority for _, priority in records)]
    assert 1 <= len(batch) <= 8 and all(record in urgent for record in batch)
    assert len(batch) == 1 or len(batch) * max(record.tokens for record in batch) <= 256
    assert not now_s or urgent[0] in batch


def test_records_of_similar_length_share_a_batch() -> None:
    waiting = [WaitingRecord(tokens, id, 0, 0, 0.0, {}) for id, tokens in enumerate((200, 10, 210, 12, 9))]
    assert [record.tokens for record in next_batch(waiting, 0.0, 2048, 64)] == [9, 10, 12]


def test_a_request_without_a_stream_outlives_its_version_while_all_replicas_are_full() -> None:
    world = Replicas("x")
    world.submit(0)
    world.step("x")
    world.router.on_lost("x")
    for id in range(1, r.MAX_REQUESTS + 1):
        world.submit(id, priority=1)
    world.start("x", "b")
    world.router.tick(r.VERSION_S + 1)
    world.finish()
    assert world.text(0) == b"b0b1b2b3"


def test_a_stream_avoids_a_replica_that_waits_to_switch_its_version() -> None:
    pool = Replicas("x", "y")
    pool.router.on_status("x", ("a",), True)
    for id in range(3):
        pool.submit(id, stream=True)
    pool.router.on_status("y", ("a",), True)
    pool.submit(3, stream=True)
    assert {name: list(work) for name, work in pool.work.items()} == {"x": [3], "y": [0, 1, 2]}


@pytest.mark.parametrize("warms_up", [False, True])
def test_a_model_whose_calls_are_all_slow_is_not_replaced_again_and_again(warms_up: bool) -> None:
    world, replaced = Replicas("x"), 0
    if warms_up:
        world.submit(9)
        world.finish()
    for id in range(5):
        world.submit(id)
        if world.router.tick(2 * r.SILENT_S):
            replaced += 1
            world.start("x")
            assert not world.router.tick(2 * r.SILENT_S)
        world.step("x")
    assert replaced == warms_up
