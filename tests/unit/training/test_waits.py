"""What `plesio run` prints while it waits. The clock is virtual."""

from __future__ import annotations

from typing import Any
from unittest import mock

import msgspec
import pytest

from plesio.cli.table import describe
from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.core.facts import MemberEnded
from plesio.training.core.state import Member
from plesio.training.core.transaction import RunState
from plesio.training.launch import parts_wait
from plesio.training.launch.last_uploads import LastDownloads, LastUploads
from plesio.training.launch.waits import WaitReporter
from plesio.training.learner.bulk import BulkTransfer
from plesio.training.learner.connection import LearnerConnection
from plesio.training.learner.meter import Meter
from plesio.training.reports.status import StatusBoard

BOTH = ("learner-0", "learner-1")


def learner(number: int, state: str = "training", **counters: Any) -> m.LearnerStatus:
    row = m.LearnerStatus(f"learner-{number}", state, 1, 0.0, 0, 0.0, 0, 0.0, 0, 0)
    return msgspec.structs.replace(row, **counters)


def status(*learners: m.LearnerStatus, finished: str = "", round: int = 3, **more: Any) -> m.Status:
    version = Version(1, round)
    return m.Status(version, version, "sync", 0, 0, None, (0, 0), 2, 2, (), learners, finished, 0, **more)


class Waiting:
    """A run that stays as it is, while the clock runs."""

    def __init__(self) -> None:
        self.reporter = WaitReporter()
        self.now_s = 100.0

    def printed(self, for_s: float, *learners: m.LearnerStatus, **given: Any) -> list[tuple[float, str]]:
        """Let time pass. Returns (seconds since the start of this call, line) for each printed line."""
        lines, began_s = [], self.now_s
        starting, running = given.pop("starting", ()), given.pop("running", BOTH)
        prepared, age_s = given.pop("prepared", ()), given.pop("age_s", 0.0)
        known = status(*learners, **given) if learners or given else None
        while self.now_s < began_s + for_s:
            self.now_s += 0.5
            found = self.reporter.lines(self.now_s, starting, running, known, prepared, age_s)
            lines += [(self.now_s - began_s, line) for line in found]
        return lines


def test_the_import_of_torch_is_named_once_and_again_when_it_lasts() -> None:
    line = "learner-0 and learner-1 are importing torch"
    assert Waiting().printed(60.0, starting=BOTH, running=()) == [(5.5, line), (20.5, line)]


def test_a_learner_that_has_not_called_prepare_is_named() -> None:
    lines = Waiting().printed(10.0, learner(0, "waiting"))
    assert lines == [(5.5, "learner-1 has not called `run.prepare` yet")]


@pytest.mark.parametrize(
    ("busy", "line"),
    [
        (
            learner(1, steps=9, backwards=3, step_s=0.2),
            "learner-1 has called `backward` but not `optimizer.step` for 20 s; a step usually takes 0.2 s",
        ),
        (learner(1, steps=9, step_s=0.2), "learner-1 has taken no step for 10 s; a step usually takes 0.2 s"),
        (learner(1), "learner-1 has not finished the first step after 10 s"),
        (learner(1, "silent"), "nothing was heard from learner-1 for 5 s"),
        (learner(1, "joining"), "learner-1 has joined, and is waiting for the run's model"),
        (learner(1, "between epochs"), "learner-1 has ended an epoch, and not begun the next one for 10 s"),
    ],
)
def test_the_learner_for_which_the_others_wait_is_named_with_what_it_does(busy: m.LearnerStatus, line: str) -> None:
    assert [found for _, found in Waiting().printed(30.0, learner(0, "waiting"), busy)][:1] == [line]


def test_slow_steps_are_no_reason_to_print_something() -> None:
    assert Waiting().printed(60.0, learner(0, "waiting"), learner(1, steps=2, step_s=15.0)) == []


def test_nothing_is_printed_while_learners_take_steps() -> None:
    run = Waiting()
    for step in range(100):
        both = [learner(number, steps=step, step_s=0.9, backwards=step % 2) for number in range(2)]
        assert run.printed(1.0, *both) == []


def test_an_idle_learner_waits_for_the_others_to_finish_the_epoch() -> None:
    run, lines = Waiting(), []
    for step in range(20):
        lines += run.printed(1.0, learner(0, "idle", epoch=3), learner(1, steps=step, epoch=3))
    assert [line for _, line in lines] == ["waiting for learner-1 to finish epoch 3"]


def test_a_merge_that_takes_long_and_a_script_that_goes_on_are_named() -> None:
    both = learner(0, "waiting"), learner(1, "waiting")
    late = "all learners have been waiting for the next version for 10 s"
    assert [line for _, line in Waiting().printed(12.0, *both)] == [late]
    assert late in [line for _, line in Waiting().printed(12.0, learner(0, "waiting"), learner(1, "silent"))]
    over = Waiting().printed(12.0, learner(0, "done"), finished="all scripts ended", running=["learner-0"])
    assert [line for _, line in over] == ["the run is over, but learner-0 still has work to do after the training loop"]


def test_a_long_wait_for_the_first_merge_names_the_compilation_of_the_codec() -> None:
    lines = Waiting().printed(12.0, learner(0, "waiting"), learner(1, "waiting"), round=0)
    assert ["compiles its codec" in line for _, line in lines] == [True]


@pytest.mark.parametrize(("rounds", "pushes", "named"), [(9, False, True), (9, True, False), (1, False, False)])
def test_a_learner_that_waits_while_the_run_merges_without_it_is_named(rounds: int, pushes: bool, named: bool) -> None:
    run, lines = Waiting(), []
    for step in range(9):
        stuck = learner(1, "waiting", steps=4, last_push_s=1.0 if pushes else 5.0 * step)
        lines += [line for _, line in run.printed(5.0, learner(0, steps=step), stuck, round=min(step, rounds))]
    assert len(lines) == named and all("learner-1 has delivered nothing" in x and "plesio doctor" in x for x in lines)


def test_learners_that_have_left_are_not_said_to_be_unprepared() -> None:
    gone = learner(0, "gone"), learner(1, "gone")
    saving = Waiting().printed(10.0, *gone, prepared=BOTH, saving=True)
    assert saving == [(5.5, "the training is over, and the run is writing its model")]
    assert [line for _, line in Waiting().printed(10.0, *gone, prepared=BOTH[:1])] == [
        "learner-0 has left the run; waiting for the end of the script", "learner-1 has not called `run.prepare` yet"
    ]  # fmt: skip


def test_a_learner_that_has_joined_again_is_not_blamed_for_its_former_pause() -> None:
    state, board = RunState(), StatusBoard()
    board.add_metrics(m.Metrics("a", 1, pause_s=300.0, stack="link is broken"))
    for generation, stack in ((1, "link is broken"), (2, "")):
        state.durable.members = {"a": Member("a", generation, "", live=True)}
        assert board._learner(state, "a", 0.0).stack == stack


def test_a_push_under_a_clock_that_was_ahead_has_no_negative_age() -> None:
    state, board = RunState(), StatusBoard()
    state.durable.members, board.pushed_unix_s = {"a": Member("a", 1, "", live=True)}, {"a": 1e12}
    assert board._learner(state, "a", 0.0).last_push_s == 0


def test_a_learner_that_the_run_has_removed_is_not_said_to_have_left() -> None:
    state, board = RunState(), StatusBoard()
    state.durable.members = {name: Member(name, 1, "", live=False) for name in BOTH}
    board.add_facts([MemberEnded(BOTH[0], 1, "silent", (), ()), MemberEnded(BOTH[1], 1, "left", (), ())], 0.0)
    rows = [board._learner(state, name, 0.0) for name in BOTH]
    assert [line for _, line in Waiting().printed(10.0, *rows, prepared=BOTH)] == [
        "the run has removed learner-0 after a fault; waiting for the script to join again or to end; if it hangs, kill it",
        "learner-1 has left the run; waiting for the end of the script",
    ]
    state.durable.members[BOTH[0]].generation = 2  # it has joined again, and then left
    assert not board._learner(state, BOTH[0], 0.0).removed


def test_a_hung_coordinator_is_named_instead_of_the_learners_in_its_last_status() -> None:
    lines = Waiting().printed(30.0, learner(0, steps=9), learner(1, steps=9), age_s=3.0)
    assert lines == [(10.5, "nothing was heard from the run's coordinator for 10 s")]


def test_a_journal_that_does_not_answer_is_named_instead_of_the_learners() -> None:
    lines = Waiting().printed(10, learner(0, "silent"), learner(1, "silent"), journal_wait_s=9.0)
    assert ["check its database" in line for _, line in lines] == [True]


def test_a_synchronizer_that_is_always_busy_with_new_work_is_not_named() -> None:
    run = Waiting()
    for number in range(20):
        assert run.printed(5.0, running=(), synchronizer=m.SynchronizerStatus("merging a round", number, 7)) == []


@pytest.mark.parametrize(("quiet_s", "again"), [(30.0, False), (400.0, True)])
def test_an_outage_is_named_even_if_a_longer_one_was_named_long_ago(quiet_s: float, again: bool) -> None:
    run = Waiting()
    assert run.printed(100.0, learner(0, "silent"), running=())
    assert run.printed(quiet_s, learner(0, "done"), running=()) == []
    assert bool(run.printed(10.0, learner(0, "silent"), running=())) is again


def test_without_a_status_the_coordinator_is_named_and_not_the_script() -> None:
    assert Waiting().printed(30.0) == [(10.5, "nothing was heard from the run's coordinator for 10 s")]


@pytest.mark.parametrize(("cut_s", "named"), [(0.0, False), (20.0, False), (70.0, True)])
def test_a_learner_that_reaches_only_the_coordinator_is_named(cut_s: float, named: bool) -> None:
    connection = mock.Mock(meter=Meter(), _bulk=mock.Mock(cut_s=lambda: cut_s))
    pause_s, stack = LearnerConnection.standstill(connection)
    lines = Waiting().printed(1, learner(0), learner(1, "hangs", pause_s=pause_s, stack=stack))
    assert any("learner-1" in line and "synchronizer is broken" in line for _, line in lines) == named


@pytest.mark.parametrize(("live", "limit_s"), [(False, parts_wait.VACANT_S), (True, parts_wait.PAUSED_S)])
def test_the_wait_for_a_streams_part_ends_with_a_warning_after_a_time_without_progress(live: bool, limit_s: float) -> None:
    wait = parts_wait.PartsWait(BOTH)
    for steps, now_s in ((1, 0), (1, limit_s), (2, limit_s + 1), (2, 2 * limit_s + 1)):
        shown = status(parts=(("learner-0", True, 9), ("laptop", live, steps)))
        assert ("on laptop" if live else "1 part(s) of the data are unfinished") in wait.update(shown, now_s)
    assert wait.warnings == [parts_wait.LATER_PARTS]
    assert not wait.update(shown, 2 * limit_s + 2)
    assert "no learner has finished 1 part(s)" in wait.warnings[-1]


def test_a_guest_that_leaves_without_a_further_step_causes_no_warning() -> None:
    wait = parts_wait.PartsWait(BOTH)
    assert wait.update(status(parts=(("laptop", True, 5),)), 0.0)
    assert not wait.update(status(), 1.0) and not wait.warnings


def test_a_second_stall_is_named_as_early_as_the_first_although_learners_often_wait_briefly() -> None:
    run, both = Waiting(), (learner(0, "waiting"), learner(1, "waiting"))
    first = run.printed(100.0, *both, round=1)[0][1]
    for number in range(2, 400):
        run.printed(1.0, *both, round=number)
    assert first in [line for _, line in run.printed(12.0, *both, round=400)]


def test_a_second_stall_of_the_synchronizer_is_named_as_early_as_the_first() -> None:
    run = Waiting()
    first = run.printed(70.0, running=(), synchronizer=m.SynchronizerStatus(m.STORAGE_FULL, 1, 7))[0]
    run.printed(400.0, learner(0, "done"), running=())
    assert run.printed(12.0, running=(), synchronizer=m.SynchronizerStatus(m.STORAGE_FULL, 2, 7)) == [first]


def test_a_learner_that_gets_no_version_is_named_while_the_others_are_idle() -> None:
    ((_, line),) = Waiting().printed(40.0, learner(0, "idle"), learner(1, "waiting"))
    assert line.startswith("learner-1 has waited for a version")


def test_a_learner_that_still_waits_for_an_earlier_epoch_is_named_and_the_healthy_one_is_not() -> None:
    rows = learner(0, epoch=7, steps=9, step_s=60.0), learner(1, "idle", epoch=3, staleness=39)
    ((_, line),) = Waiting().printed(40.0, *rows)
    assert line.startswith("learner-1 has delivered nothing")


def test_connections_that_keep_breaking_count_as_one_cut_until_one_lasts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{BulkTransfer.__module__}.time", clock := mock.Mock())
    bulk, found = BulkTransfer(mock.Mock(), mock.Mock(return_value=None), mock.Mock()), []
    for now_s in (0, 30, 60, 90):
        clock.monotonic.return_value = now_s
        bulk.on_lost()
        bulk.on_connected(mock.Mock())
        found.append(bulk.cut_s())
    clock.monotonic.return_value = 200
    assert [*found, bulk.cut_s()] == [0, 0, 0, 60, 0]


def test_a_learner_that_has_trained_its_batches_but_gets_no_version_is_named() -> None:
    ((_, line),) = Waiting().printed(40.0, learner(0, "idle"), learner(1, "idle", staleness=2))
    assert line.startswith("learner-1 has waited for a version")


def test_a_run_says_why_all_its_learners_are_idle() -> None:
    ((_, line),) = Waiting().printed(60.0, learner(0, "idle"), learner(1, "idle"))
    assert "the epoch's last updates" in line


def test_a_learner_whose_last_push_keeps_all_others_idle_is_named() -> None:
    ((_, line),) = Waiting().printed(60.0, learner(0, "idle"), learner(1, "idle", owes_push=True))
    assert "last update from learner-1." in line


@pytest.mark.parametrize(("sends_s", "rounds_per_s", "ends_s"), [(0, 0, 10), (40, 0, 55), (10_000, 0, 910), (40, 1, 12)])
def test_a_stop_waits_while_a_learner_uploads_but_not_while_it_trains(sends_s: int, rounds_per_s: int, ends_s: int) -> None:
    uploads = LastUploads()
    statuses = (status(learner(0, up_bytes=(min(t, sends_s) << 20) + t), round=rounds_per_s * t) for t in range(1000))
    assert next(now_s for now_s, shown in enumerate(statuses) if not uploads.may_wait(shown, now_s, 10)) == ends_s


def test_a_stop_says_once_why_it_waits_beyond_its_deadline() -> None:
    uploads = LastUploads()
    assert [bool(uploads.notice(now_s, 10)) for now_s in (5, 12, 13)] == [False, True, False]


def test_a_stop_remembers_the_tokens_that_a_roll_back_has_undone() -> None:
    uploads = LastUploads()
    for tokens in (96, 0):
        uploads.may_wait(msgspec.structs.replace(status(), merged_tokens=tokens), 0, 10)
    assert uploads.merged_tokens == 96


@pytest.mark.parametrize(("sends_s", "steps_per_s", "ends_s"), [(0, 0, 10), (40, 0, 55), (40, 1, 12)])
def test_a_command_that_leaves_a_run_waits_only_for_its_own_uploads(sends_s: int, steps_per_s: int, ends_s: int) -> None:
    uploads = LastUploads(["learner-0"])
    statuses = (
        status(learner(0, up_bytes=min(t, sends_s) * 9000, steps=steps_per_s * t), learner(1, up_bytes=t << 20), round=t)
        for t in range(1000)
    )
    assert next(now_s for now_s, shown in enumerate(statuses) if not uploads.may_wait(shown, now_s, 10)) == ends_s


@pytest.mark.parametrize(("stalls_s", "arrives_s", "ends_s"), [(0, 0, 0), (80, 80, 80), (40, 999, 55), (999, 999, 901)])
def test_the_end_of_a_run_waits_while_a_guest_downloads_the_model(stalls_s: int, arrives_s: int, ends_s: int) -> None:
    downloads = LastDownloads(["learner-1"], 0)
    guests = (learner(1, "idle", staleness=int(t < arrives_s), down_bytes=min(t, stalls_s) << 20) for t in range(1000))
    statuses = (status(learner(0, staleness=1), guest, round=5) for guest in guests)
    assert next(now_s for now_s, shown in enumerate(statuses) if not downloads.receivers(shown, now_s)) == ends_s


def test_the_end_of_a_run_does_not_wait_for_the_versions_of_a_guest_that_trains_on() -> None:
    downloads = LastDownloads(["learner-1"], 0)
    found = [downloads.receivers(status(learner(1, staleness=1, down_bytes=t << 20), round=5 + t), t) for t in range(2)]
    assert found == [["learner-1"], []]


@pytest.mark.parametrize(("state", "committed", "ends_s"), [("waiting", 4, 55), ("waiting", 5, 10), ("joining", 4, 10)])
def test_a_stop_waits_while_a_learner_downloads_an_uncommitted_step(state: str, committed: int, ends_s: int) -> None:
    uploads, versions = LastUploads(), {"version": Version(1, 5), "committed": Version(1, committed)}
    rows = (learner(0, state, down_bytes=min(t, 40) << 20) for t in range(99))
    statuses = (msgspec.structs.replace(status(row), **versions) for row in rows)
    assert next(now_s for now_s, shown in enumerate(statuses) if not uploads.may_wait(shown, now_s, 10)) == ends_s


def test_the_end_of_a_run_waits_through_a_short_outage_but_not_for_a_dead_guest() -> None:
    downloads = LastDownloads(["learner-0", "learner-1"], 0)
    for now_s, state in enumerate(("between epochs", "silent", "idle")):
        rows = learner(0, "silent", staleness=1), learner(1, state, staleness=1)
        assert downloads.receivers(status(*rows, round=5), now_s) == ["learner-1"]


def test_an_upload_still_counts_as_moving_on_a_new_connection_whose_counter_begins_at_zero() -> None:
    uploads = LastUploads()
    assert all(uploads.may_wait(status(learner(0, up_bytes=t % 50 << 20)), t, 10) for t in range(100))


def test_a_wait_at_an_epochs_end_is_reported_even_if_its_reason_keeps_changing() -> None:
    run, lines = Waiting(), []
    for steps in range(3):  # on a very slow link, a learner waits for each version, and then for its push's answer
        for state in ("waiting", "idle"):
            lines += run.printed(10, learner(0, "idle", steps=90), learner(1, state, steps=steps))
    [(_, line)] = lines
    assert line.startswith("learner-0 has had no batches for 50 s") and "plesio doctor" in line


@pytest.mark.parametrize("others", [0, 1])
def test_a_long_replay_is_not_blamed_on_the_links(others: int) -> None:
    run = Waiting()
    for epoch in range(1, 100):
        rows = learner(0, "idle", epoch=epoch), *[learner(1, steps=epoch, epoch=300)] * others
        assert run.printed(2, *rows, running=BOTH[: len(rows)]) == []


def test_the_status_line_says_that_the_run_waits_for_its_journal() -> None:
    assert "journal" not in describe(status(learner(0), journal_wait_s=0.5))
    assert "waiting for its journal for over 20 s" in describe(status(learner(0, "silent"), journal_wait_s=20))
