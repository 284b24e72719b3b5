"""A learner that missed the end of its run, was refused, or must join again. The real engine, without a network."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import torch

from plesio.codecs import parse
from plesio.errors import CodecError, UserError
from plesio.processes import logs
from plesio.records import Dataset, Span, Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core.spec import RunSpec
from plesio.training.learner import loop
from plesio.training.learner import participant as runtime
from plesio.training.learner.loop import LEAVE_S, LearnerEngine
from plesio.training.run import join
from plesio.training.strategies.presets import Decoupled, Sync
from plesio.training.strategies.schedule import Schedule
from plesio.training.tensors import frozen
from plesio.training.tensors.flat import pack_state, unpack_state
from plesio.training.tensors.optimizers import MeanStep
from plesio.training.tensors.updates import Values


class NoConnection:
    """Replaces LearnerConnection."""

    def __init__(self, coordinator: Any, token: str, identity: Any, *others: Any) -> None:
        self.identity = identity
        self.asked_to_leave = self.stopped = False

    def start(self) -> None: ...

    def connect_bulk(self) -> None: ...

    def rejoin(self, identity: Any) -> None:
        self.identity = identity

    def send(self, message: Any) -> None: ...

    def request_units(self, request: Any) -> None: ...

    def push(self, push: Any, data: bytes, fragment: Any) -> None: ...

    def acknowledge(self, seqs: list[int]) -> None: ...

    def bytes_moved(self) -> tuple[int, int]:
        return 0, 0

    def is_uploading(self) -> bool:
        return False

    def leave(self, farewell: Any) -> None:
        self.asked_to_leave = True

    def stop(self) -> None:
        self.stopped = True


class Learner:
    """A learner with version 86 of lineage 1, and one push in flight."""

    def __init__(self, start_rounds: int, has_frozen: bool = False) -> None:
        self.model = torch.nn.Linear(4, 1, bias=False)
        self.frozen = {"buffer.=scale": torch.ones(1)} if has_frozen else {}
        if has_frozen:
            self.model.scale = torch.nn.Parameter(torch.ones(1), requires_grad=False)
        where = runtime.Settings(("nowhere", 0), "", "a", "i")
        self.engine = LearnerEngine(where, [self.model], [torch.optim.SGD([self.model.weight], lr=0.1)], None)
        schedule = Schedule.of(Decoupled(every=1), Sync(), start_rounds)
        spec = RunSpec(run="r", learners=1, schedule=schedule, uplink="none", downlink="none")
        self.give(e.WelcomeLearner("a", 1, spec, 1))
        self.give_state(Version(1, 86), 1.0)
        self.engine.join()
        self.engine.push_log.add_step(1)
        self.engine.participant._push(Values.whole(torch.ones(4)), last=False)

    def give(self, message: Any) -> None:
        self.engine.participant._on_event(message, None)
        self.engine.participant.codec_thread.wait()

    def give_state(self, version: Version, value: float) -> None:
        data = pack_state(self.engine.participant.layout, torch.full((4,), value), self.frozen)
        self.engine.participant._on_event(m.VersionMade(version, "state", {}), memoryview(data))
        self.engine.participant.codec_thread.wait()


@pytest.fixture(params=[0, 1000], ids=["deltas", "gradients"])
def learner(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Learner]:
    monkeypatch.setattr(runtime, "LearnerConnection", NoConnection)
    learner = Learner(request.param)
    yield learner
    learner.engine.participant.codec_thread.stop()


@pytest.mark.parametrize("state_first", [True, False])
@pytest.mark.parametrize("number", [84, 87])
def test_a_learner_gets_the_final_model_even_if_it_missed_the_roll_back_before_it(
    learner: Learner, state_first: bool, number: int
) -> None:
    """The coordinator was killed, and the run was over before this learner reached the next coordinator."""
    messages = [
        lambda: learner.give_state(Version(2, number), 3.0),
        lambda: learner.give(e.EndRun(Version(2, number), "all")),
    ]
    for give in messages if state_first else reversed(messages):
        give()
        learner.engine.participant.handle_arrived()
    learner.engine._finish()
    assert learner.engine.push_log.base == Version(2, number)
    assert next(learner.model.parameters()).tolist() == [[3.0] * 4]


def test_a_refused_learner_exits_without_waiting_for_an_answer(learner: Learner) -> None:
    """Its script ends with the reason. Leaving at exit raises nothing, and stops the connection."""
    refusal = e.RefuseJoin("a", "i", "the name 'a' is taken by a learner that is alive")
    learner.give(refusal)
    with pytest.raises(UserError, match="taken"):
        learner.engine.participant.handle_arrived()
    learner.give(refusal)  # after a reconnection
    began_s = time.monotonic()
    learner.engine.leave()
    assert time.monotonic() - began_s < LEAVE_S / 2
    assert learner.engine.participant.connection.stopped  # type: ignore[attr-defined]


def test_a_learner_that_joins_again_ignores_states_for_its_former_generation(learner: Learner) -> None:
    """Otherwise it would continue from such a state, and lose its base when the new generation begins."""
    participant = learner.engine.participant
    learner.give(e.Rejoin("a", 1))
    learner.give_state(Version(1, 90), 2.0)
    learner.give(e.WelcomeLearner("a", 2, participant.arrivals.spec, 1))  # type: ignore[arg-type]
    learner.give_state(Version(1, 91), 4.0)
    participant.handle_next()
    assert participant.rejoins == 1 and learner.engine.push_log.generation == 2
    assert learner.engine.push_log.base == participant.connection.identity.base == Version(1, 91)
    assert next(learner.model.parameters()).tolist() == [[4.0] * 4]


@pytest.mark.parametrize("learner", [0], indirect=True, ids=["deltas"])
def test_a_delta_with_nan_is_an_error_even_if_the_run_rolls_back_before_it_is_encoded(learner: Learner) -> None:
    """The delta has no packet, so its changes cannot be returned to the model."""
    participant, version = learner.engine.participant, Version(2, 86)
    data = pack_state(participant.layout, torch.full((4,), 3.0), {})
    participant.events.put((e.RollBack("a", 1, 2, version, (), 0), None))
    participant.events.put((m.VersionMade(version, "state", {}), unpack_state(data)))
    learner.engine.push_log.add_step(1)
    participant._push(Values.whole(torch.full((4,), torch.nan)), last=False)
    with pytest.raises(CodecError, match="contains NaN"):
        participant.handle_arrived()


def test_a_preempted_learner_counts_the_step_that_its_model_contains(learner: Learner) -> None:
    engine = learner.engine
    engine.participant.units.begin((0, 7))
    engine.replica.optimizers.record_nothing()
    engine.request_exit()
    with pytest.raises(SystemExit):
        engine.step(8, None, ends_unit=True)
    work = [engine.push_log.unsent, *engine.push_log.in_flight.values()]
    assert [(part.tokens, part.ended) for part in work if part.ended] == [(8, {(0, 7)})]


@pytest.mark.parametrize("learner", [0], indirect=True, ids=["deltas"])
@pytest.mark.parametrize("fault", ["joins again", "has lost its unit"])
def test_a_preempted_learner_also_ends_if_it_discards_its_step(learner: Learner, fault: str) -> None:
    engine = learner.engine
    engine.participant.units.begin((0, 7))
    if fault == "joins again":
        learner.give(e.Rejoin("a", 1))
    engine.participant.units.lost = fault == "has lost its unit"
    engine.request_exit()
    with pytest.raises(SystemExit):
        engine.step(8, None, ends_unit=True)


def test_a_learner_that_leaves_before_the_step_of_a_unit_does_not_count_the_unit(learner: Learner) -> None:
    engine = learner.engine
    engine.participant.units.begin((0, 7))
    learner.give(e.Goodbye("a", 1))
    engine.leave()
    assert not any(work.ended for work in (engine.push_log.unsent, *engine.push_log.in_flight.values()))


@pytest.mark.parametrize("learner", [1000], indirect=True, ids=["gradients"])
@pytest.mark.parametrize("others", ["wait", "train"])
def test_a_late_learner_begins_its_loop_with_the_others(
    learner: Learner, others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It pushes nothing until a version contains a counted step, or until no learner has stepped."""
    engine, connection = learner.engine, learner.engine.participant.connection
    groups = ({"lr": 0.1},) if others == "train" else None

    def merge(push: Any, data: bytes, fragment: Any) -> None:
        seq = push.contribution.seq
        version, steps = Version(1, 85 + seq), seq // 4  # the fourth push is merged with a counted step
        made = m.VersionMade(
            version, "gradient", {"a": (1, seq)}, step=msgspec.msgpack.encode(MeanStep((groups,))), steps=steps
        )
        mean = parse("none").encode(torch.ones(4), None)[0].to_bytes()
        engine.participant._on_event(made, memoryview(mean))

    monkeypatch.setattr(connection, "push", merge)
    engine.push_log.advance(Version(1, 86), 1)
    engine.await_iteration()
    assert engine.push_log.seq == (4 if others == "train" else 2)
    assert next(learner.model.parameters()).tolist() == [[pytest.approx(0.7 if others == "train" else 1.0)] * 4]


@pytest.mark.parametrize("spans", [(Span(0, 3, 4),), ()])
def test_a_learner_does_not_take_a_late_answer_for_the_end_of_its_data(
    learner: Learner, spans: tuple[Span, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = 0

    def answer_late() -> None:
        nonlocal waits
        waits += 1
        if waits == 3:
            learner.give(e.GrantUnits("a", 1, 1, spans))

    monkeypatch.setattr(loop, "ANSWER_S", 0.01)
    handle_until = learner.engine.participant.handle_until
    monkeypatch.setattr(learner.engine.participant, "handle_until", lambda *args: (answer_late(), handle_until(*args)))
    assert learner.engine.has_next(Dataset(8, 1, 1), 0) is bool(spans)
    assert waits >= 3


def test_a_run_logs_a_dict_and_refuses_a_number_without_a_name(learner: Learner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run := join(), "_engine", learner.engine)
    run.log({"val/score": 1.0}, numbers=2)
    assert learner.engine.meter.logged.newest == {"val/score": 1.0, "numbers": 2.0}
    with pytest.raises(UserError, match="name each number"):
        run.log(1.0)  # type: ignore[arg-type]


def test_logging_in_a_forked_process_warns(learner: Learner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(logs.LOG_VARIABLE, str(log := tmp_path / "a.log"))
    learner.engine.log({"score": 1.0})
    assert logs.take_warnings(log) == []
    for worker in (-1, -1, -2):
        with mock.patch("os.getpid", return_value=worker):
            learner.engine.log({"loss": 1.0})
    (warning,) = logs.take_warnings(log)
    assert "DataLoader's worker, so its values are lost" in warning


@pytest.mark.parametrize(("stopped", "uploads"), [(False, False), (True, False), (True, True)])
def test_a_learner_stays_while_the_coordinator_asks_for_its_model(
    learner: Learner, stopped: bool, uploads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow link or a full disk delays the last snapshot. In synchronous rounds, only the learners have this model."""
    participant, now_s = learner.engine.participant, [0.0]
    answers = [e.Goodbye("a", 1), *[e.DonateState("a", 1, False)] * 9]

    def upload(_: object) -> None:
        now_s[0] += LEAVE_S / 2
        participant.events.put((answers.pop(), None))

    monkeypatch.setattr(time, "monotonic", lambda: now_s[0])
    monkeypatch.setattr(participant, "_upload", upload)
    monkeypatch.setattr(participant.connection, "leave", upload)
    monkeypatch.setattr(participant.connection, "is_uploading", lambda: uploads)
    learner.engine.push_log.in_flight.clear()
    learner.engine.exit_requested = stopped
    learner.engine.leave()
    assert participant.may_exit == (uploads or not stopped)


def slow_link(learner: Learner, monkeypatch: pytest.MonkeyPatch, stalls_s: float) -> None:
    """Let the version that contains the learner's push arrive after 100 virtual seconds. Data move until `stalls_s`."""
    participant, now_s = learner.engine.participant, [0.0]
    handle_next, data = participant.handle_next, pack_state(participant.layout, torch.full((4,), 7.0), {})

    def wait_a_second(timeout_s: float | None = None) -> None:
        now_s[0] += 1
        if now_s[0] == 100:
            participant._on_event(m.VersionMade(Version(1, 87), "state", {"a": (1, 1)}), memoryview(data))
            participant.codec_thread.wait()
        handle_next(0.0)

    monkeypatch.setattr(time, "monotonic", lambda: now_s[0])
    monkeypatch.setattr(participant, "handle_next", wait_a_second)
    monkeypatch.setattr(participant.connection, "bytes_moved", lambda: (int(min(now_s[0], stalls_s)) << 16,) * 2)


@pytest.mark.parametrize("stalls_s", [30, 100])
def test_a_learner_does_not_leave_while_it_sends_its_last_push(
    learner: Learner, stalls_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_link(learner, monkeypatch, stalls_s)
    learner.engine.leave()
    assert bool(learner.engine.push_log.in_flight) == (stalls_s < 100)


@pytest.mark.parametrize(("stalls_s", "weight", "warnings"), [(30, 1.0, 1), (100, 7.0, 0)])
def test_a_learner_waits_while_the_final_version_arrives_and_warns_if_it_does_not(
    learner: Learner, stalls_s: float, weight: float, warnings: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv(logs.LOG_VARIABLE, str(tmp_path / "log"))
    slow_link(learner, monkeypatch, stalls_s)
    learner.give(e.EndRun(Version(1, 87), "all"))
    learner.engine.settle()
    assert learner.model.weight[0, 0].item() == weight and len(logs.take_warnings(tmp_path / "log")) == warnings


@pytest.mark.parametrize("steps", [1, frozen.REPEAT_STEPS])
@pytest.mark.parametrize(
    ("changes", "lineage", "warns"), [("once", 2, 1), ("always", 2, 0), ("never", 2, 0), ("once", 1, 0)]
)
def test_a_learner_warns_if_a_roll_back_undoes_a_single_change_of_frozen_parameters(
    changes: str, lineage: int, warns: int, steps: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runtime, "LearnerConnection", NoConnection)
    learner = Learner(1000, has_frozen=True)
    participant, mean = learner.engine.participant, parse("none").encode(torch.ones(4), None)[0].to_bytes()
    learner.model.scale.data += changes != "never"
    learner.give(e.Rejoin("a", 1))
    learner.give(e.WelcomeLearner("a", 2, participant.arrivals.spec, lineage))  # type: ignore[arg-type]
    learner.give_state(Version(lineage, 87), 1.0)
    participant.handle_arrived()
    assert learner.model.scale.item() == 1
    for number in range(88, 88 + steps):
        learner.model.scale.data += changes == "always"
        step = msgspec.msgpack.encode(MeanStep((({"lr": 0.1},),)))
        made = m.VersionMade(Version(lineage, number), "gradient", {}, step=step)
        participant._on_event(made, memoryview(mean))
        participant.codec_thread.wait()
        with participant.edits.stepping():
            participant.handle_arrived()
    warning = "has changed the frozen parameter 'scale', and then a fault"
    assert capsys.readouterr().err.count(warning) == warns * (steps > 1)
    learner.give(e.Goodbye("a", 2))
    learner.engine.leave()
    assert capsys.readouterr().err.count(warning) == warns * (steps == 1)
