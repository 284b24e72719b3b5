"""The run's files do not pass for a model that they are not, such as one that the script prunes after `run.prepare`."""

from __future__ import annotations

import copy
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.jit._script import script as jit_script  # its public name ended with torch 2.16
from torch.nn.utils import parametrizations, prune
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import BertConfig, BertForSequenceClassification, BertModel

from plesio.errors import UserError
from plesio.torch_modules import attributes, copy_version
from plesio.training.learner.replica import Replica
from plesio.training.prepared.changes import ModelChanges
from plesio.training.prepared.kept import KeptObject, KeptState
from plesio.training.prepared.order import load
from plesio.training.prepared.restarts import StaleCopies
from plesio.training.prepared.script import PreparedScript
from plesio.training.protocol import NOT_IN_MODEL
from plesio.training.tensors import buffers
from plesio.training.tensors.models import config_files
from tests.unit.training.test_prepared_loader import Dealer, Engine, Learner, trained
from tests.unit.training.test_prepared_surprises import loader_of


def test_a_script_that_prunes_between_epochs_is_warned_once(capsys: pytest.CaptureFixture[str]) -> None:
    learner = Learner(Dealer(), 0, loader_of(4))
    list(trained(learner))
    assert "after run.prepare" not in capsys.readouterr().err
    prune.l1_unstructured(learner.model, "weight", 1)
    for _ in range(2):
        list(trained(learner))
    assert capsys.readouterr().err.count("added or replaced 'weight_mask'") == 1


CHANGES = {
    "pruned further": (lambda model: prune.l1_unstructured(model[0], "weight", 1), "'0.weight_mask'"),
    "other dtype": (lambda model: setattr(model[1], "running_mean", torch.ones(2).double()), "'1.running_mean'"),
    "all names": (lambda model: [prune.identity(x, "bias") for x in model[1:]], "'1.bias_orig', '2.bias_mask'"),
    "parameter": (lambda model: setattr(model[1], "bias", nn.Parameter(torch.ones(2))), "'1.bias'"),
    "parametrized": (lambda model: parametrizations.weight_norm(model[1], dim=None), "'1.parametrizations"),
    "trained": (lambda model: model(torch.randn(3, 2)), None),
    "cached": (lambda model: model.register_buffer("cache", torch.ones(1), persistent=False), None),
    "moved back": (lambda model: model[2].double().float(), None),
}


@pytest.mark.parametrize(("change", "name"), CHANGES.values(), ids=CHANGES)
def test_only_tensors_that_the_run_would_lack_are_named(change: Any, name: Any, capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Sequential(prune.identity(nn.Linear(2, 2), "weight"), nn.BatchNorm1d(2), nn.BatchNorm1d(2))
    changes = ModelChanges([model])
    change(model)
    changes.check()
    said = capsys.readouterr().err
    assert name in said and NOT_IN_MODEL in said if name else not said


def test_values_that_the_script_assigns_reach_the_runs_tensors(capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.BatchNorm1d(2)
    replica = Replica([model], [torch.optim.SGD(model.parameters())], None)
    changes = ModelChanges([model])
    for _ in range(2):
        model.running_mean, model.running_var = model.running_var + 1, model.running_mean
        changes.check()
        run = replica.state_tensors()
        assert all(torch.equal(x, run.get(f"param.{k}", run.get(f"buffer.{k}"))) for k, x in model.state_dict().items())
    assert (model.running_mean[0], model.running_var[0]) == (1.0, 2.0)
    model.running_mean = torch.full((2,), 9.0)
    changes.undo()  # as in a replay
    assert model.running_mean is replica.buffers["running_mean"] and model.running_mean[0] == 1.0
    said = capsys.readouterr().err
    assert NOT_IN_MODEL not in said and said.count("persistent=False") == 1


@pytest.mark.parametrize("tied", [False, True])
def test_a_buffer_stays_replaced_if_it_is_tied_or_belongs_to_a_replaced_parameter(tied: bool, capsys: Any) -> None:
    model, new = nn.BatchNorm1d(1), torch.full((1,), 5.0)
    model.running_var = model.running_mean if tied else model.running_var
    changes = ModelChanges([model])
    model.running_mean, model.bias = new, model.bias if tied else nn.Parameter(torch.ones(1))
    changes.check()
    assert model.running_mean is new and model.running_var != 5.0
    assert f"replaced 'running_mean'{'' if tied else ', ' + repr('bias')} in" in capsys.readouterr().err


def test_a_buffer_that_changes_its_shape_is_refused_with_the_mend() -> None:
    model, mend = nn.BatchNorm1d(1), r"'running_var' .* \(1,\) to \(8,\).* call the model on a batch before"
    changes, replica = ModelChanges([model]), Replica([model], [torch.optim.SGD(model.parameters())], None)
    model.running_var.resize_(8)  # as the observers of quantization-aware training do
    for use in (replica.take_gradient, replica.check_frozen, replica.reset_buffers):
        with pytest.raises(UserError, match=mend):
            use()
    model.running_var.resize_(1)
    model.running_var = torch.ones(8)
    with pytest.raises(UserError, match=mend):
        changes.check()


def test_a_model_that_only_contains_one_of_transformers_gets_no_config_json() -> None:
    inner = BertModel(BertConfig(vocab_size=4, hidden_size=2, num_hidden_layers=0, num_attention_heads=1))
    outer: Any = nn.Sequential(inner)
    outer.config = inner.config  # as in sentence-transformers; `from_pretrained` would find none of the weights
    assert (list(config_files([inner])), list(config_files([outer]))) == (["file.config.json"], ["file.inner_config.json"])


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_the_samples_of_a_scripted_model_are_counted() -> None:
    model = jit_script(nn.Linear(2, 1))
    script = PreparedScript(Engine(Dealer(), 0), [model], [torch.optim.SGD(model.parameters())], 0, False)  # type: ignore
    model(torch.ones(3, 2))
    assert script.samples == 3


def test_the_configuration_names_the_trained_class_and_not_that_of_its_checkpoint() -> None:
    class Own(BertForSequenceClassification):
        pass

    config = BertConfig(vocab_size=4, hidden_size=2, num_hidden_layers=0, num_attention_heads=1, architectures=["BertModel"])
    config.transformers_weights = "old.safetensors"
    written = json.loads(config_files([Own(config)])["file.config.json"].numpy().tobytes())
    assert written["architectures"] == ["BertForSequenceClassification"] and "transformers_weights" not in written


@pytest.mark.parametrize("ignored", [False, True])
def test_new_statistics_of_a_batch_norm_do_not_spoil_a_graph_that_a_gan_still_needs(ignored: bool) -> None:
    model, x = nn.BatchNorm1d(2), torch.randn(4, 2)
    replica = Replica([model], [torch.optim.SGD(model.parameters())], None)
    (expected,) = torch.autograd.grad(model(x).pow(3).sum(), model.weight)
    fake = model(x)
    replica.reset_buffers() if ignored else buffers.write({"running_mean": torch.ones(2)}, replica.buffers)
    assert torch.equal(torch.autograd.grad(fake.pow(3).sum(), model.weight)[0], expected)


@pytest.mark.parametrize("made", ["before", "after", "as an average", "as the best model", "from a file"])
def test_a_late_learner_warns_of_a_reference_model_with_the_runs_weights(
    capsys: pytest.CaptureFixture[str], made: str
) -> None:
    model = nn.Bilinear(2, 2, 2)
    other = copy.deepcopy(model)
    nn.init.normal_(model.bias)  # `prepare` loads the run's weights
    copies = StaleCopies([model])
    if made != "before":
        other = nn.Bilinear(2, 2, 2) if made == "from a file" else copy.deepcopy(model)
    for _ in range(5):
        if made != "as the best model":
            other(torch.ones(2), torch.ones(2))
        if made == "as an average":
            nn.init.normal_(other.bias)
        copies.check(lambda _: False)
    assert capsys.readouterr().err.count("reference of DPO") == (made == "after") and not other._forward_pre_hooks


@pytest.mark.parametrize("is_registered", [False, True])
def test_an_average_that_gets_new_tensors_is_stale_only_if_it_is_not_registered(
    capsys: pytest.CaptureFixture[str], is_registered: bool
) -> None:
    model = nn.Bilinear(3, 3, 3)
    average = copy.deepcopy(model)
    copies, kept = StaleCopies([model]), KeptState(mock.Mock())
    kept._objects += [KeptObject(average, Path("unused"), frozenset(), [])] * is_registered
    for _ in range(10):
        average.bias.data = average.bias.data + 1
        copies.check(kept.has)
    assert ("does not restore" in capsys.readouterr().err) != is_registered


def test_a_class_with_slots_shows_its_model() -> None:
    @dataclass(slots=True)
    class Scorer:
        model: nn.Module
        cache: object = field(init=False)

        def __getattr__(self, name: str) -> object:
            raise AttributeError(name) if name.startswith("__") else KeyError(name)

    assert attributes(Scorer(model := nn.Linear(1, 1))) == {"self.model": model}


@pytest.mark.parametrize("loads", [False, True])
def test_the_state_of_a_stateful_loader_changes_no_batch_that_the_run_deals(loads: bool) -> None:
    loader, used = (StatefulDataLoader(list(range(8)), batch_size=2) for _ in range(2))
    next(iter(used))
    loader.load_state_dict(used.state_dict()) if loads else loader.state_dict()
    assert [batch.tolist() for batch in load(loader, [[7, 0], [3, 4]])] == [[7, 0], [3, 4]]


def test_a_module_whose_hash_changes_keeps_its_tensors(capsys: Any) -> None:
    class Metric(nn.BatchNorm1d):
        def __hash__(self) -> int:
            return int(self.num_batches_tracked)

    changes = ModelChanges([model := Metric(1)])
    model(torch.ones(2, 1))
    changes.check()
    assert not capsys.readouterr().err


def test_a_loaded_state_does_not_move_a_stream_when_the_script_saves_later() -> None:
    class Stream(torch.utils.data.IterableDataset[int]):
        at = 0

        def __iter__(self) -> Any:
            while True:
                self.at += 1
                yield self.at

        def state_dict(self) -> dict[str, int]:
            return {"at": self.at}

        def load_state_dict(self, state: dict[str, int]) -> None:
            self.at = state["at"]

    loader = StatefulDataLoader(Stream())
    loader.load_state_dict(loader.state_dict())
    batches = iter(load(loader, loader.batch_sampler))
    assert next(batches) == 1 and loader.state_dict() and next(batches) == 2


class WithExtraState(nn.Linear):
    def __init__(self, scale: float, dtype: torch.dtype = torch.float32) -> None:
        super().__init__(2, 2)
        self.scale, self.dtype = scale, dtype
        self.register_buffer("mean", torch.full((2,), scale))

    def get_extra_state(self) -> torch.Tensor:
        return torch.tensor(self.scale, dtype=self.dtype)

    def set_extra_state(self, state: torch.Tensor) -> None:
        self.scale, self.mean = state.item(), torch.zeros(2, dtype=torch.int64)


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adagrad])
@pytest.mark.parametrize(("dtype", "scale"), [(torch.float32, 7), (torch.uint8, 1)])
def test_a_learner_takes_the_runs_extra_state_unless_it_is_bytes(kind: Any, dtype: Any, scale: int, capsys: Any) -> None:
    models = WithExtraState(7, dtype), WithExtraState(1, dtype)
    first, second = (Replica([x], [kind(x.parameters())], None) for x in models)
    second.load(torch.zeros(6), first.state_tensors())
    assert models[1].scale == scale and ("trains with its own value" in capsys.readouterr().err) == (scale == 1)
    assert second.buffers["mean"] is models[1].mean and models[1].mean.tolist() == [7, 7]


def test_a_learner_keeps_the_extra_state_of_its_own_checkpoint() -> None:
    trained, resumed = WithExtraState(7), WithExtraState(1)
    (optimizer := torch.optim.SGD(resumed.parameters())).state[resumed.bias] = {"momentum_buffer": torch.zeros(2)}
    tensors = Replica([trained], [torch.optim.SGD(trained.parameters())], None).state_tensors()
    Replica([resumed], [optimizer], None).load(torch.zeros(6), tensors)
    assert resumed.scale == 1


def test_a_served_model_takes_the_scales_that_its_4_bit_layers_do_not_load() -> None:
    def build(scale: float) -> nn.Module:
        layer: Any = nn.Linear(2, 2)
        further = {"weight.absmax": torch.tensor(scale), "weight.quant_state.bitsandbytes__nf4": torch.zeros(1)}
        layer.register_state_dict_post_hook(lambda _, state, *__: state.update(further))
        return layer  # type: ignore[no-any-return]

    copy_version(new := build(7.0), served := build(1.0))
    torch.testing.assert_close(served.state_dict(), new.state_dict())


def test_extra_state_that_changes_causes_one_warning(capsys: Any) -> None:
    class Scaled(nn.Module):
        scale = 1.0

        def get_extra_state(self) -> torch.Tensor:
            return torch.tensor(self.scale)

    changes = ModelChanges([model := Scaled()])
    for scale, warnings in ((1.0, 0), (2.0, 1), (3.0, 0)):
        model.scale, changes.due = scale, True
        changes.check()
        assert capsys.readouterr().err.count("`get_extra_state` in Scaled") == warnings


def test_sharded_parameters_need_ranks() -> None:
    model = nn.Linear(2, 2)
    model.weight._local_tensor = model.weight[:1]  # as in a DTensor
    with pytest.raises(UserError, match="plesio run --ranks"):
        Replica([model], [torch.optim.SGD(model.parameters())], None)
