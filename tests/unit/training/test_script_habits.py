"""A script can use its model and its loader in the same ways before and after `run.prepare`."""

from __future__ import annotations

import copy
import functools
import itertools
import multiprocessing
import os
import pickle
from collections import UserDict
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch.jit._script import script as jit_script  # its public name ended with torch 2.16
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from plesio.errors import UserError
from plesio.processes.launcher import check_supervised
from plesio.processes.logs import LOG_VARIABLE
from plesio.training.learner.last_rate import LastRate
from plesio.training.prepared.losses import GuessedLoss
from plesio.training.prepared.order import BatchOrder
from plesio.training.prepared.script import PreparedScript
from plesio.training.run import Run
from plesio.training.tensors.models import tensors_of
from tests.unit.training.test_prepared_loader import BATCH, Dealer, Engine, Learner, learners, numbers, trained


def test_a_prepared_loader_is_a_dataloader_for_the_script_but_not_for_libraries() -> None:
    (loader,) = Learner(Dealer(), 0, DataLoader(numbers(), BATCH)).loaders
    assert isinstance(loader, DataLoader)
    in_library, names = compile("isinstance(*pair)", "/lib/site-packages/x.py", "eval"), {"pair": (loader, DataLoader)}
    assert not eval(in_library, names) and eval(in_library, names | {"__name__": "speechbrain.core"})


@pytest.mark.parametrize("prepared", [True, False], ids=["of the prepared loader", "of the original"])
def test_a_new_collate_function_is_used_from_the_next_epoch_on(prepared: bool) -> None:
    learner = Learner(Dealer(), 0, original := DataLoader(numbers(), BATCH))
    assert len(set(trained(learner))) > 1
    (learner.loaders[0] if prepared else original).collate_fn = lambda _: [[-1]]
    assert set(trained(learner)) == {-1}


def test_a_copy_of_a_loader_has_its_own_collate_function() -> None:
    learner = Learner(Dealer(), 0, DataLoader(numbers(), BATCH))
    (other := copy.copy(learner.loaders[0])).collate_fn = lambda _: "other"
    with torch.no_grad():
        assert set(other) == {"other"}
    assert len(set(trained(learner))) > 1


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_torchscript_compiles_a_prepared_model_and_its_copy() -> None:
    learner, x = Learner(Dealer(), 0), torch.ones(1, 1)
    learner.script.loads = False
    for model in (learner.model, copy.deepcopy(learner.model)):
        assert jit_script(model)(x).shape == (1, 1)
    learner.model(x)
    assert learner.script.samples == 1


@pytest.mark.parametrize("kind", [dict, lambda loss: loss.expand(2)], ids=["dict", "vector"])
def test_a_prepared_model_compiles_into_one_graph(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    learner = Learner(Dealer(), 0)
    monkeypatch.setattr(learner.script.engine, "log", lambda _: os.getpid())  # like the real one, it cannot be compiled
    learner.model.forward = lambda x: kind(loss=(x * learner.model.weight).sum())
    torch.compile(learner.model, fullgraph=True, backend="eager")(torch.ones(1, 1))
    assert (learner.script._loss is not None) == (kind is dict)


@pytest.mark.parametrize(
    ("fullgraph", "penalty", "change", "shown"),
    [(True, 0, "", 6), (True, 4, "", 10), (True, 0, "loss /= 2", None), (False, 0, "loss *= 0.5", 6), (False, 4, "", 10)],
)
def test_the_loss_of_a_compiled_model_is_right_or_unknown(fullgraph: bool, penalty: int, change: str, shown: Any) -> None:
    def compute(x: torch.Tensor) -> Any:
        loss = learner.model(x)
        loss += penalty
        return loss

    torch.compiler.reset()
    learner = Learner(Dealer(), 0)
    torch.nn.init.ones_(learner.model.weight)
    learner.model.forward = lambda x: (x * learner.model.weight).sum()
    compiled = torch.compile(compute if penalty else learner.model, fullgraph=fullgraph, backend="aot_eager")
    loss = compiled(torch.full((1, 1), 6.0))
    exec(change, {"loss": loss})
    loss.backward()
    assert learner.script.guess.take() == shown


def test_make_graphed_callables_does_not_see_the_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    model = Learner(Dealer(), 0).model
    monkeypatch.setattr(torch.cuda, "CUDAGraph", mock.Mock(side_effect=OSError("the capture begins")))
    with pytest.raises(OSError, match="the capture begins"):  # torch checks the hooks before that
        torch.cuda.make_graphed_callables((model,), ((torch.ones(1, 1),),))
    assert model._forward_hooks


def test_a_logged_loss_may_be_overwritten() -> None:
    """A CUDA graph writes each loss into the same tensor."""
    script, loss = Learner(Dealer(), 0).script, torch.ones(())
    script.log({"loss": loss})
    loss.zero_()
    assert script._loss == 1


def test_a_pickled_model_takes_new_hooks_in_another_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.utils.hooks.RemovableHandle, "next_id", 0)
    model, calls = pickle.loads(pickle.dumps(Learner(Dealer(), 0).model)), []
    monkeypatch.setattr(torch.utils.hooks.RemovableHandle, "next_id", 0)
    for _ in range(20):
        model.register_forward_hook(lambda model, inputs, output: calls.append(1))
    model(torch.ones(1, 1))
    assert len(calls) == 20


@pytest.mark.parametrize(("seed", "warns"), [(0, True), (1, False)])
def test_a_restarted_learner_warns_if_it_gets_the_same_inputs_again(
    seed: int, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "learner-0.log"))
    for base, own_seed in ((0, 0), (9, seed)):
        engine: Any = Engine(Dealer(), base)
        engine.arrivals.spec.learners, model = 1, torch.nn.Linear(1, 1)
        script = PreparedScript(engine, [model], [optimizer := torch.optim.SGD(model.parameters())], 0, False)
        for x in torch.randn(6, 1, 1, generator=torch.Generator().manual_seed(own_seed)):
            model(x).sum().backward()
            script._after_step(optimizer, None)
    assert ("trains on the same batches again" in capsys.readouterr().err) == warns


def test_the_iterator_of_a_prepared_loader_has_a_length() -> None:
    learner = Learner(Dealer(), 0, original := DataLoader(numbers(), BATCH))
    (loader,) = learner.loaders
    assert len(iter(loader)) == len(loader) < len(original)
    with torch.no_grad():
        assert len(iter(loader)) == len(original)
    learner.model.eval()
    assert len(iter(loader)) == len(original)


def test_the_checksum_of_the_data_does_not_depend_on_the_samplers_epoch() -> None:
    sampler, found = DistributedSampler(numbers(), 1, 0), set()
    for epoch in (0, 3):
        sampler.set_epoch(epoch)
        found.add(BatchOrder(DataLoader(numbers(), BATCH, sampler=sampler)).checksum())
        assert sampler.epoch == epoch
    assert len(found - {0}) == 1


def test_a_loss_that_the_script_divides_in_place_is_shown_undivided() -> None:
    guess = GuessedLoss()
    guess.offer(loss := 6 * torch.ones((), requires_grad=True))
    loss /= 2
    loss.backward()
    assert guess.take() == 6
    guess.offer(loss := 6 * torch.ones((), requires_grad=True))
    loss += 1  # a penalty
    loss.backward()
    assert guess.take() == 7


def test_a_sparse_buffer_is_refused_with_the_mend() -> None:
    model = torch.nn.Linear(1, 1)
    model.register_buffer("edges", torch.eye(2).to_sparse())
    with pytest.raises(UserError, match="'edges' is a sparse tensor.*persistent=False"):
        tensors_of([model], model.parameters())


def test_a_sampler_may_count_its_epochs_from_one() -> None:
    class Curriculum(DistributedSampler[int]):
        def __iter__(self) -> Any:
            return iter(range(8 // self.epoch))

    (sampler := Curriculum(numbers(), 1, 0)).set_epoch(1)
    assert BatchOrder(DataLoader(numbers(), BATCH, sampler=sampler)).checksum()


@pytest.mark.parametrize("kind", [range, np.arange, torch.arange])
def test_a_samplers_batch_need_not_be_a_list(kind: Any) -> None:
    own, listed = (BatchOrder(DataLoader([*"abcd"], batch_sampler=[batch])) for batch in (kind(1, 3), [1, 2]))
    assert own.checksum() == listed.checksum() != 0


def test_the_checksum_asks_a_data_set_only_in_ways_that_it_supports() -> None:
    class Batched(torch.utils.data.Dataset[Any]):
        def __getitems__(self, keys: list[int]) -> list[int]:
            return keys

    assert BatchOrder(DataLoader({("file", 3): 1.0}, batch_size=None, sampler=[("file", 3)])).checksum()
    assert BatchOrder(DataLoader(Batched(), batch_sampler=[[0, 1]])).checksum() == 0


@pytest.mark.parametrize(
    "wrap",
    [UserDict, lambda x: SimpleNamespace(**x), lambda x: SimpleNamespace(_store=SimpleNamespace(_mapping=x))],
    ids=["BatchEncoding", "dataclass", "PyTorch Geometric"],
)
def test_the_checksum_sees_the_tensors_of_a_sample_that_is_an_object(wrap: Any) -> None:
    def checksum(first: float, pid: int) -> int:
        return BatchOrder(DataLoader([wrap({"x": torch.tensor([first]), "pid": pid})])).checksum()

    assert checksum(1, pid=1) == checksum(1, pid=2) != checksum(2, pid=1)


def test_the_checksum_ignores_what_a_sample_has_cached() -> None:
    class Sample:
        @functools.cached_property
        def mask(self) -> torch.Tensor:
            return torch.ones(2)

    before = (order := BatchOrder(DataLoader([sample := Sample()]))).checksum()
    assert sample.mask.any() and order.checksum() == before


def test_a_resumed_script_may_list_its_batches_in_a_later_epochs_order() -> None:
    assert not BatchOrder(DataLoader(numbers(), batch_sampler=[[1], [0]])).checksum(resumed=True)
    assert not BatchOrder(DataLoader(numbers(), batch_sampler=BatchSampler([1, 0], 1, False))).checksum(resumed=True)
    assert BatchOrder(DataLoader(numbers(), shuffle=True)).checksum(resumed=True)


@pytest.mark.parametrize(("every", "follows_steps", "end"), [(1, True, 100), (1, False, None), (10, True, None)])
def test_a_decay_has_ended_when_its_rate_stays_constant(every: int, follows_steps: bool, end: int | None) -> None:
    optimizer, last = torch.optim.SGD([torch.zeros(1)]), LastRate()
    for calls in range(100):
        optimizer.param_groups[0]["lr"] = 100 - min(calls, 50) // every
        found = last.end(SimpleNamespace(optimizer=optimizer), 2 * calls, calls, follows_steps)
    assert found == end


@pytest.mark.parametrize("kind", [DistributedSampler, type("Own", (DistributedSampler,), {})], ids=["torch's", "own"])
def test_set_epoch_in_short_loops_costs_no_sample_or_gets_a_warning(kind: Any, capsys: pytest.CaptureFixture[str]) -> None:
    both, seen = learners(lambda: [DataLoader(numbers(), 4, sampler=kind(numbers(), 1, 0))]), []
    for epoch, learner in itertools.product(range(1, 6), both):
        learner.loaders[0].sampler.set_epoch(epoch)
        seen += itertools.islice(trained(learner), 12)
        assert learner.loaders[0].sampler.epoch == epoch
    is_even, has_warned = sorted(seen) == sorted([*range(40)] * 3), "were trained twice" in capsys.readouterr().err
    assert (is_even, has_warned) == ((True, False) if kind is DistributedSampler else (False, True))


def test_a_worker_that_imports_an_unguarded_script_again_gets_the_same_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.15's fork server ignores the first error, and its workers inherit the run."""
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    run, model = Run(mock.Mock(), first=True), torch.nn.Linear(1, 1)
    run._make_engine = lambda *_: mock.Mock(join=check_supervised)
    for _ in range(2):
        with pytest.raises(UserError, match="put the training under"):
            run.learner(model, torch.optim.SGD(model.parameters()))
