"""The state that a script registers for checkpointing survives a restart of its learner."""

from __future__ import annotations

import copy
import math
from collections import Counter, OrderedDict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import plesio
from plesio.errors import UserError
from plesio.training.core.effects import SetFirst
from plesio.training.learner.first import FirstRole
from plesio.training.prepared.kept import _written_into
from tests.unit.training.test_prepared_loader import Dealer, Learner
from tests.unit.training.test_prepared_surprises import loader_of


@pytest.fixture(autouse=True)
def run_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLESIO_RUN_DIR", str(tmp_path))
    monkeypatch.setattr("plesio.training.prepared.kept.PAUSE_AT_EPOCH", 0)  # these epochs are shorter than a save
    monkeypatch.setattr("plesio.training.prepared.kept.SAVE_S", math.inf)


def started(dealer: Dealer, base: int = 0, name: str = "learner-0", began_s: float = 1.0) -> Learner:
    learner = Learner(dealer, 0, loader_of(10), base=base)
    engine: Any = learner.script.engine
    engine.settings, engine.participant.first = SimpleNamespace(name=name), FirstRole(name)
    engine.arrivals.spec.started_unix_s = began_s
    return learner


def train(learner: Learner, epochs: int, state: dict[str, Any], ema: Any = None) -> None:
    for epoch in range(epochs):
        for _ in learner.loaders[0]:
            learner.train()
            state["step"] += 1
            if ema is not None:
                ema.bias.data += 1
        state["epochs"].append(epoch)


def new_state() -> dict[str, Any]:
    return {"step": 0, "epochs": [], "best": np.float64(math.inf), "sums": torch.ones(2, dtype=torch.bfloat16)}


def test_a_restarted_learner_continues_with_the_saved_state_and_its_replay_does_not_count(
    capsys: pytest.CaptureFixture[str],
) -> None:
    dealer, ema, state = Dealer(), torch.nn.Linear(1, 1), new_state()
    ema.bias.data.zero_()
    first = started(dealer)
    first.script.kept.register([ema, state])
    train(first, 2, state, ema)
    batches = iter(first.loaders[0])
    next(batches)  # the learner dies at the start of the third epoch, with one batch
    ema, state = torch.nn.Linear(1, 1), new_state()
    again = started(dealer, base=3)
    again.script.kept.register([ema, state])
    assert (state["step"], ema.bias.item()) == (20, 20)
    train(again, 4, state, ema)
    assert (state["step"], ema.bias.item(), state["epochs"]) == (39, 39, [0, 1, 2, 3])
    assert "a copy of its Linear" not in capsys.readouterr().err


@pytest.mark.parametrize("saves", [True, False])
def test_a_replay_that_ends_before_the_first_learners_save_gets_that_epoch_later(saves: bool, capsys: Any) -> None:
    dealer, first_state, state = Dealer(), new_state(), new_state()
    del first_state["epochs"], state["epochs"]
    (first := started(dealer)).script.kept.register([first_state])
    first_state["epochs"] = []
    train(first, 2, first_state)  # it saves the second epoch's entry only with its next batch
    (late := started(dealer, base=3, name="learner-1")).script.kept.register([state])
    epochs = state.setdefault("epochs", [])
    train(late, 2, state)
    for index, _ in enumerate(late.loaders[0]):
        late.train()
        if index == 2 and saves:
            next(iter(first.loaders[0]))
    assert state["epochs"] is epochs and epochs == ([0, 1] if saves else [0])
    next(iter(late.loaders[0]))
    assert ("may lack what the script has changed" in capsys.readouterr().err) != saves


@pytest.mark.parametrize("who", ["a restarted learner", "the next first learner"])
def test_deleted_entries_stay_deleted(who: str) -> None:
    dealer, first_state, state = Dealer(), new_state() | {"todo": 1}, new_state() | {"todo": 1, "added by an edit": 2}
    first, survivor = started(dealer), started(Dealer(), name="learner-1")
    first.script.kept.register([first_state])
    del first_state["todo"]
    train(first, 2, first_state)
    if who == "a restarted learner":
        started(dealer, base=3).script.kept.register([state])
    else:
        survivor.script.kept.register([state])
        survivor.script.engine.participant.first.on_arrival(SetFirst("learner-1", 1, True, died=True), False, False)
        survivor.script.kept.follow_role()
    assert state.keys() == {*new_state(), "added by an edit"} and state["step"] > 0


def test_a_restore_keeps_the_key_for_the_next_epoch_and_does_not_disturb_a_loop_over_the_dict() -> None:
    dealer = Dealer()
    for base, epochs in ((0, 2), (3, 4)):
        (learner := started(dealer, base)).script.kept.register([history := {}, phases := OrderedDict(a=0, b=0)])
        names = iter(phases)
        for epoch in range(epochs):
            history[epoch] = []
            for _ in learner.loaders[0]:
                learner.train()
                history[epoch].append(1)
        assert list(names) == ["a", "b"]
    assert len(history[2]) == len(history[3]) == 10


def test_a_key_that_only_replayed_epochs_have_added_is_removed() -> None:
    dealer = Dealer()
    for base, epochs in ((0, 4), (3, 6)):
        (learner := started(dealer, base)).script.kept.register([state := {"best": 0}])
        state |= {"added by an edit": 1} if base else {}
        for _ in range(epochs):
            for _ in learner.loaders[0]:
                learner.train()
            if learner.script.replaying:  # as a loss that does not improve
                state["bad"] = state.get("bad", 0) + 1
    assert state == {"best": 0, "added by an edit": 1}


def test_a_restored_counter_does_not_add_its_counts() -> None:
    dealer = Dealer()
    for base in (0, 3):
        (learner := started(dealer, base)).script.kept.register([counts := Counter(step=1)])
        if not base:
            train(learner, 2, new_state())
    assert counts == {"step": 1}


@pytest.mark.parametrize("saver", [{"name": "learner-1"}, {"began_s": 2.0}], ids=["another learner", "another run"])
def test_a_late_learner_says_once_that_it_has_no_saved_state(saver: Any, capsys: pytest.CaptureFixture[str]) -> None:
    other, state = started(Dealer(), **saver), new_state()
    other.script.kept.register([state])
    train(other, 2, state)
    late, state = started(Dealer(), base=3), new_state()
    late.script.kept.register([state])
    assert state["step"] == 0
    train(late, 2, state)
    assert capsys.readouterr().err.count("begins anew, because this machine has no saved state") == 1


def test_a_damaged_state_is_not_restored(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, state = started(Dealer()), new_state() | {"text": "1000"}
    first.script.kept.register([state])
    train(first, 2, state)
    [path] = (tmp_path / "script-state").iterdir()
    path.write_bytes(path.read_bytes().replace(b"1000", b"9000"))
    late, state = started(Dealer(), base=3), new_state() | {"text": ""}
    late.script.kept.register([state])
    assert state["text"] == "" and "does not match its checksum" in capsys.readouterr().err


def test_training_goes_on_if_the_state_cannot_be_saved(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "script-state").touch()
    learner, state = started(Dealer()), new_state()
    learner.script.kept.register([state])
    train(learner, 2, state)
    assert (state["step"], capsys.readouterr().err.count("could not be saved")) == (20, 1)


def test_objects_that_follow_the_run_are_not_set_back() -> None:
    for base in (0, 3):
        learner = started(Dealer(), base)
        scheduler = torch.optim.lr_scheduler.StepLR(learner.optimizer, 1)
        before = copy.deepcopy(learner.model.state_dict())
        learner.script.kept.register([learner.model, learner.optimizer, scheduler])
        train(learner, 1, new_state())
        torch.testing.assert_close(learner.model.state_dict(), before)


def test_a_module_that_contains_the_model_gets_back_only_its_other_entries() -> None:
    dealer = Dealer()
    for base in (0, 3):
        learner = started(dealer, base)
        learner.model.bias.data.fill_(base)
        wrapper = torch.nn.ModuleDict({"online": learner.model, "average": copy.deepcopy(learner.model)})
        learner.script.kept.register([wrapper])
        if not base:
            train(learner, 2, new_state(), wrapper["average"])
            next(iter(learner.loaders[0]))
    assert (wrapper["average"].bias.item(), learner.model.bias.item()) == (20, 3)
    learner = started(dealer, 3)
    with pytest.raises(UserError, match="create all its entries"):
        learner.script.kept.register([torch.nn.ModuleDict({"online": learner.model})])


def test_a_state_that_cannot_be_restored_is_refused() -> None:
    learner = started(Dealer())
    with pytest.raises(UserError, match="only the copy of the model"):
        learner.script.kept.register([learner.model.state_dict()])
    learner.script.kept.register([state := new_state()])
    train(learner, 1, state)
    with pytest.raises(UserError, match=r"cannot save the state of the script's dict: state\['function'\]: .* be saved"):
        learner.script.kept.register([{"function": lambda: 0}])
    with pytest.raises(UserError, match="as an argument of its own"):
        learner.script.kept.register([{"ema": torch.nn.Linear(1, 1)}])
    with pytest.raises(UserError, match="has saved a dict where the script now registers a Linear"):
        started(Dealer(), base=3).script.kept.register([torch.nn.Linear(1, 1)])


def test_a_script_that_trains_alone_learns_of_its_mistakes_too() -> None:
    run, model = plesio.join(), torch.nn.Linear(1, 1)
    with pytest.raises(UserError, match="swap the two calls"):
        run.register_for_checkpointing({})
    run.prepare(model, torch.optim.SGD(model.parameters()))
    with pytest.raises(UserError, match="cannot restore a float"):
        run.register_for_checkpointing(0.5)


class Best:
    def __init__(self) -> None:
        self.files: list[str] = []

    def state_dict(self) -> dict[str, Any]:
        return {"files": self.files}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.files = state["files"]


@pytest.mark.parametrize("then", ["reads run.first", "trains", "ends"])
def test_the_next_first_learner_gets_what_only_the_dead_one_has_changed(then: str) -> None:
    def registered(learner: Learner) -> tuple[dict[str, Any], Best]:
        learner.script.kept.register(objects := (new_state() | {"losses": {"best": math.inf, "last": 0}}, Best()))
        return objects

    dead, survivor = started(Dealer()), started(Dealer(), name="learner-1")
    (first_state, first_best), (state, best) = registered(dead), registered(survivor)
    first_state.update(best=1.0, new=2, losses={"best": 1.0, "last": 5})
    first_best.files.append("a.pt")
    train(dead, 2, first_state)
    train(survivor, 3, state)
    state["losses"]["last"] = 7
    run = plesio.join()
    run.script, run._engine = survivor.script, survivor.script.engine
    assert not run.first and state["best"] == math.inf
    run._engine.participant.first.on_arrival(SetFirst("learner-1", 1, True, died=True), False, False)
    if then == "reads run.first":
        assert run.first
    elif then == "trains":
        next(iter(survivor.loaders[0]))
    else:
        run._engine.exit_requested = True
        survivor.script.kept.at_exit()
    assert (state["best"], state["new"], state["losses"], best.files) == (1.0, 2, {"best": 1.0, "last": 7}, ["a.pt"])
    assert state["step"] == 30
    state["best"] = math.inf
    assert run.first and state["best"] == math.inf  # only once


def test_other_names_of_a_dicts_entries_get_the_saved_values_unless_the_script_has_replaced_the_entry() -> None:
    dealer = Dealer()
    for base in (0, 3):
        ema, state, constant = torch.nn.Linear(1, 1), new_state(), torch.zeros(1)
        ema.bias.data.zero_()
        epochs, state["center"] = state["epochs"], constant
        (learner := started(dealer, base)).script.kept.register([ema.state_dict(), state])
        if not base:
            state["center"] = constant + 1
            train(learner, 2, state, ema)
            next(iter(learner.loaders[0]))
    assert (ema.bias.item(), epochs, state["center"].item(), constant.item()) == (20, [0, 1], 1, 0)


@pytest.mark.parametrize("make", [torch.tensor, np.array])
def test_a_saved_float_is_not_rounded_to_the_integer_with_which_the_script_begins(make: Any) -> None:
    assert _written_into({"/best": make(10**9)}, "/best", make(0.75)) == 0.75
    assert _written_into({"/best": (own := make(1.0))}, "/best", make(2.0)) is own and own == 2


def test_tensors_in_a_tuple_get_the_saved_values_in_place() -> None:
    dealer = Dealer()
    for base in (0, 3):
        ema = torch.nn.Linear(1, 1).requires_grad_(False)
        ema.bias.zero_()
        state = new_state() | {"shadow": tuple(ema.state_dict().values())}
        (learner := started(dealer, base)).script.kept.register([state])
        if not base:
            train(learner, 2, state, ema)
            next(iter(learner.loaders[0]))
    assert ema.bias.item() == state["shadow"][1].item() == 20


def test_a_replay_does_not_count_if_no_batch_is_left_after_it() -> None:
    dealer = Dealer()
    for base in (0, 3):  # the first script fails after its training
        (learner := started(dealer, base)).script.kept.register([state := new_state()])
        history = state.setdefault("history", [])
        train(learner, 4, state)
    assert history is state["history"]
    assert state["epochs"] == [0, 1, 2, 3]


@pytest.mark.parametrize(("snapshot", "is_lost"), [(5, True), (15, False)])
@pytest.mark.parametrize("is_buffer", [False, True])
def test_a_roll_back_behind_a_change_of_the_model_warns(is_buffer: bool, snapshot: int, is_lost: bool, capsys: Any) -> None:
    learner = started(Dealer())
    engine: Any = learner.script.engine
    engine.replica.layout.names, engine.replica.layout.untrained, engine.push_log.base.number = ("weight", "bias"), (), 10
    engine.replica.buffers["mask"] = engine.replica.base_buffers["mask"] = mask = torch.ones(2, dtype=torch.cfloat).conj()
    train(learner, 1, new_state())
    torch.nn.init.constant_(mask if is_buffer else learner.model.bias, 100)
    train(learner, 1, new_state())
    engine.push_log.base = SimpleNamespace(lineage=2, number=snapshot)
    train(learner, 1, new_state())
    assert capsys.readouterr().err.count("may lack that change") == is_lost


def test_a_registered_sum_is_not_empty_after_a_replayed_epoch() -> None:
    dealer = Dealer()
    for base in (0, 3):
        (learner := started(dealer, base)).script.kept.register([state := new_state()])
        for _ in range(3):
            state["step"] = 0
            train(learner, 1, state)
            assert state["step"] > 0
