"""What the pool's core does about tasks and receivers that hang."""

from __future__ import annotations

import itertools
import json
import os
import select
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from chaos.waiting import wait_for
from plesio.pool.core import coordinator as core
from plesio.pool.core import effects as e
from plesio.pool.core import facts as f
from plesio.pool.core import failures, hangs
from plesio.pool.core import stimuli as s
from plesio.pool.core.client_messages import ClientMessages
from plesio.pool.core.options import DEFAULT_QUEUE, MESSAGE, QueueChange, task_id
from plesio.pool.host_warnings import HostWarnings
from plesio.pool.protocol import Query
from plesio.pool.queries import answer
from plesio.pool.worker.culprits import StackFile
from plesio.pool.worker.slot_process import SlotProcess
from plesio.pool.worker.writing import WriteWatch
from plesio.values.shared_memory import memory_file
from tests.pool_by_hand import ANN, Bench, results, runs

BOB = "b" * 16


def live(bench: Bench, seconds: int) -> list[e.Effect]:
    """Let time pass while all slots send heartbeats."""
    effects = []
    for _ in range(2 * seconds):
        bench.handle(*(s.NodeUp(f"node of {slot}", ((slot, "1"),)) for slot in bench.state.durable.slots))
        effects += bench.wait(0.5)
    return effects


def stopped(effects: list[e.Effect]) -> list[str]:
    return [effect.slot for effect in effects if isinstance(effect, e.StopTask)]


def hung_task(longest_s: float = 0.1, **options: Any) -> Bench:
    """Return a pool in which slot a has just begun task 9, and slot b is idle."""
    bench = Bench("a")
    for n in range(1, 9):
        bench.submit(n)
        bench.finish("a", n, busy_s=longest_s if n == 1 else 0.1)
    bench.submit(9, **options)
    bench.slot_up("b")
    return bench


@pytest.mark.parametrize(("longest_s", "deadline_s"), [(0.1, 30), (6.0, 60)])
def test_a_hung_task_gets_a_copy_whose_result_counts(longest_s: float, deadline_s: int) -> None:
    bench = hung_task(longest_s)
    assert runs(live(bench, deadline_s - 1)) == {}
    assert runs(live(bench, 2)) == {"b": [9]}
    effects = bench.finish("b", 9)
    assert results(effects) == [9] and stopped(effects) == ["a"]


def test_each_call_of_a_finished_batch_counts_towards_the_eight_that_a_copy_needs() -> None:
    bench = Bench("a")
    for n in range(1, 14):
        bench.submit(n)
    bench.finish("a", 1, busy_s=0.001)
    bench.finish("a", *range(2, 13), busy_s=0.01)
    bench.slot_up("b")
    assert runs(live(bench, 31)) == {"b": [13]}


def test_a_slow_task_gets_no_copy_until_it_stops_writing_and_the_user_hears_of_the_copy() -> None:
    bench, effects = hung_task(), []
    for _ in range(100):
        writes = s.NodeUp("node of a", (("a", "1"),), (task_id(1, 9),), writing=("a",))
        effects += bench.handle(writes, s.NodeUp("node of b", (("b", "1"),))) + bench.wait(0.5)
    assert runs(effects) == {}
    assert ["second time" in text for _, text in hangs.explain_hung_tasks(bench.state)] == [False]
    assert runs(bench.handle(s.NodeUp("node of a", (("a", "1"),), (task_id(1, 9),))) + live(bench, 1)) == {"b": [9]}
    assert ["second time" in text for _, text in hangs.explain_hung_tasks(bench.state)] == [True]


@pytest.mark.parametrize(("step", "writes"), [("echo x >&5", True), ("echo x >&2", False), ("read x <&6", False)])
def test_a_node_sees_that_a_child_of_a_task_writes_a_file(step: str, writes: bool, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("x\n" * 9)
    script = f"(exec 2>log 5>out 6<in; while read _; do {step}; echo; done); exit"
    with subprocess.Popen(["sh", "-c", script], cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as task:
        assert task.stdin is not None and task.stdout is not None
        watch, found = WriteWatch(), []
        for now_s in (0.0, 10.0, 20.0):
            task.stdin.write(b"\n"), task.stdin.flush()
            assert select.select([task.stdout], [], [], 60)[0] and task.stdout.readline()
            found.append(watch.has_written(task.pid, 9, now_s))
        assert found == [False, False, writes]
        assert not watch.has_written(task.pid, 9, 60.0)


def test_a_log_that_a_slot_shares_with_its_node_does_not_count_as_written(tmp_path: Path) -> None:
    watch, log = WriteWatch(), (tmp_path / "log").open("wb", buffering=0)
    with log, subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[log.fileno()]) as task:
        for now_s in (100.0, 110.0, 120.0):
            log.write(b"a line of another slot")
            assert not watch.has_written(task.pid, 9, now_s)


def test_an_outage_of_the_coordinator_does_not_count_as_a_hang() -> None:
    bench = hung_task()
    live(bench, 1)
    bench.now_s += 50
    assert runs(live(bench, 29)) == {}
    assert runs(live(bench, 3)) == {"b": [9]}


@pytest.mark.parametrize("copy_ends", [True, False])
def test_a_hung_task_gets_one_copy_although_its_slot_has_not_reconnected_after_a_restart(copy_ends: bool) -> None:
    bench = hung_task()
    core.recover(bench.state, bench.now_s)
    bench.slot_up("b")
    bench.state.volatile.measured_calls[fn := bench.state.durable.tasks.records[task_id(1, 9)].recipe.fn] = 8
    bench.state.volatile.costs_s[fn] = bench.state.volatile.longest_task_s[fn] = 0.1
    effects = []
    for _ in range(80 if copy_ends else 400):
        bench.handle(s.NodeUp("node of a", (("a", "1"),), (task_id(1, 9),)), s.NodeUp("node of b", (("b", "1"),)))
        effects += bench.wait(0.5)
    assert runs(effects) == {"b": [9]}
    assert stopped(bench.finish("b", 9) if copy_ends else effects) == (["a"] if copy_ends else ["b"])


def test_tasks_behind_a_long_one_are_requeued_if_their_slot_has_not_reconnected() -> None:
    bench = Bench("a")
    for n in range(1, 9):
        bench.submit(n)
        bench.finish("a", n, busy_s=0.001)
    assert runs(bench.submit(9) + bench.submit(10)) == {"a": [9, 10]}
    core.recover(bench.state, bench.now_s)
    effects = bench.slot_up("b")
    for _ in range(80):
        bench.handle(s.NodeUp("node of a", (("a", "1"),), (task_id(1, 9),)), s.NodeUp("node of b", (("b", "1"),)))
        effects += bench.wait(0.5)
    assert runs(effects) == {"b": [10]}


def test_a_slot_that_stays_stopped_is_killed(tmp_path: Path) -> None:
    slot = SlotProcess("w.0", (), 0, tmp_path / "log", lambda _: None)
    with subprocess.Popen(["sleep", "600"]) as process:
        try:
            slot.process.pid, seconds = process.pid, itertools.count()
            process.send_signal(signal.SIGSTOP)
            wait_for(lambda: slot.enforce_limits(float(next(seconds))) or process.poll(), "the slot is killed", 60)
        finally:
            process.kill()
    assert next(seconds) >= 60 and slot.ended(-9)[0] == failures.LOST


@pytest.mark.parametrize("exit_first", [False, True])
def test_an_idle_slot_that_ends_in_order_has_not_crashed(tmp_path: Path, exit_first: bool) -> None:
    bench, slot = Bench("a+"), SlotProcess("a+", (), 0, tmp_path / "log", lambda _: None)
    stimuli = [s.SlotLost("a+", "1"), s.SlotExited("a+", "1", 0, *slot.ended(0))]
    bench.handle(*(reversed(stimuli) if exit_first else stimuli))
    assert bench.journal[-1] == f.SlotEnded("a+", "1", "left")
    slot.status.begin(task_id(1, 1))
    assert slot.ended(0)[0] == failures.CRASHED, "the task has called os._exit(0)"


def test_a_task_that_always_hangs_blocks_only_one_slot_and_is_named() -> None:
    bench = hung_task()
    effects = live(bench, 200)
    assert runs(effects) == {"b": [9]} and stopped(effects) == ["b"]
    assert runs(bench.submit(10)) == {"b": [10]}
    assert b"`plesio tasks cancel 1-9`" in answer(bench.state, Query(1, "unmet"), False).body


@pytest.mark.parametrize("case", ["stuck", "timeout", "usual", "nothing waits", "paused"])
def test_the_clients_and_the_host_are_told_if_new_functions_keep_all_slots(case: str) -> None:
    def said() -> list[str]:
        rows = json.loads(answer(bench.state, Query(1, "unmet", "1"), False).body)
        return [text for text in (*(text for _, text in rows), *host.of_stuck_slots(bench.state)) if "finished no" in text]

    bench, host = Bench("a"), HostWarnings()
    bench.submit(1)
    bench.finish("a", 1, busy_s=100.0 if case == "usual" else 5.0)
    for n in range(2, 3 if case == "nothing waits" else 8):
        bench.submit(n, timeout_s=500.0 if case == "timeout" else 0.0)
    if case == "paused":
        bench.handle(s.SetQueue(DEFAULT_QUEUE, QueueChange(paused=True)))
    live(bench, 90)
    assert said() == []
    live(bench, 40)
    assert ["`plesio tasks cancel 1-2`" in text for text in said()] == [True] * 2 * (case == "stuck")
    assert len(said()) == (case == "stuck")  # the host does not repeat it


def test_the_host_names_a_task_that_runs_a_second_time() -> None:
    bench, host = hung_task(), HostWarnings()
    assert list(host.take(bench.state.volatile)) == []
    assert runs(live(bench, 100)) == {"b": [9]}
    [said] = host.take(bench.state.volatile)
    assert "task 1-9 takes far longer" in said and "a second time, on b;" in said


def test_a_task_counts_as_stuck_once_its_reports_of_progress_have_ended() -> None:
    bench = Bench("a")
    for n in range(1, 8):
        bench.submit(n)
    for n in range(3):
        bench.handle(s.ReportProgress(slot="a", id=task_id(1, 1), value=b"%d" % n))
        live(bench, 90)
        assert list(hangs.explain_stuck(bench.state)) == []
    live(bench, 40)
    assert ["`plesio tasks cancel 1-1`" in text for _, text in hangs.explain_stuck(bench.state)] == [True]


def test_a_task_with_a_timeout_or_with_progress_gets_no_copy() -> None:
    assert runs(live(hung_task(timeout_s=500.0), 100)) == {}
    bench = hung_task()
    bench.handle(s.ReportProgress(slot="a", id=task_id(1, 9), value=b"1"))
    assert runs(live(bench, 100)) == {}


def receivers(effects: list[e.Effect]) -> list[str]:
    return [effect.session for effect in effects if isinstance(effect, e.DeliverMessages)]


def hung_receiver(usual_s: int = 1, hold_s: float = 0.0) -> Bench:
    """Return a pool in which Ann holds a message, and Bob waits for one."""
    bench = Bench()
    bench.submit(1, 2, fn=MESSAGE)
    bench.handle(s.TakeMessages(ANN, 1, DEFAULT_QUEUE, 2, hold_s))
    live(bench, usual_s)
    bench.handle(s.SettleMessages(ANN, 2, (task_id(1, 1),), True))
    bench.handle(s.ClientUp(BOB), s.TakeMessages(BOB, 1, DEFAULT_QUEUE, 1))
    return bench


@pytest.mark.parametrize(("usual_s", "hold_s", "deadline_s"), [(1, 0.0, 30), (6, 0.0, 60), (1, 90.0, 90)])
def test_the_messages_of_a_hung_receiver_go_to_another_one(usual_s: int, hold_s: float, deadline_s: int) -> None:
    bench = hung_receiver(usual_s, hold_s)
    assert receivers(live(bench, deadline_s - 1)) == []
    assert receivers(live(bench, 2)) == [BOB]
    bench.handle(s.TakeMessages(ANN, 3, DEFAULT_QUEUE, 1))
    assert receivers(live(bench, 9 * deadline_s)) == [], "the second receiver gets more time"


def test_a_receiver_that_waits_for_more_messages_keeps_its_messages() -> None:
    bench = hung_receiver()
    bench.handle(s.TakeMessages(ANN, 3, DEFAULT_QUEUE, 1))
    assert receivers(live(bench, 100)) == []


def test_a_receiver_keeps_its_messages_while_it_sends_heartbeats() -> None:
    bench, client = hung_receiver(), ClientMessages(ANN)
    for number in (1, 2):
        client.receive(e.DeliverMessages(ANN, client.request(DEFAULT_QUEUE, 1).number, (task_id(1, number),), (b"",), (0,)))
    for _ in range(10):
        assert receivers([*bench.handle(*client.heartbeats()), *live(bench, 10)]) == []
    assert receivers(live(bench, 31)) == [BOB]


def test_a_late_ack_is_named_but_a_repeated_one_is_not() -> None:
    bench, acked, taken_away = hung_receiver(), task_id(1, 1), task_id(1, 2)
    assert receivers(live(bench, 31)) == [BOB]
    assert e.ConfirmSettled(ANN, 3, (taken_away,)) in bench.handle(s.SettleMessages(ANN, 3, (acked, taken_away), True))
    assert e.ConfirmSettled(ANN, 4) in bench.handle(s.SettleMessages(ANN, 4, (taken_away,), False))
    for _ in range(2):
        assert e.ConfirmSettled(BOB, 2) in bench.handle(s.SettleMessages(BOB, 2, (taken_away,), True))


def test_a_slot_needs_no_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("os.memfd_create", raising=False)
    assert StackFile().take() == ""
    with open(memory_file("probe"), "rb") as file:  # a full disk must not matter
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:") and not os.get_inheritable(file.fileno())


def test_an_ending_slot_is_woken_until_its_task_has_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A signal that another thread has got does not interrupt the task's `time.sleep`."""
    slot, sent = SlotProcess("w.0", (), 0, tmp_path / "log", lambda _: None), list[int]()
    monkeypatch.setattr("plesio.pool.worker.slot_process.UNWIND_S", 1e6)
    monkeypatch.setattr(slot, "signal", sent.append)
    slot.status.begin(7)
    slot.end(unwind=True)
    sent.clear()
    slot.end(unwind=True)
    slot.status.begin(0)
    slot.end(unwind=True)
    assert sent == [signal.SIGUSR1]
