"""The run's files do not pass for a model that they are not, such as one that the script prunes after `run.prepare`."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from transformers import BertConfig, BertModel

from plesio.training.prepared.changes import ModelChanges
from plesio.training.tensors.models import config_files
from tests.unit.training.test_prepared_loader import Dealer, Learner, trained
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
    "assigned": (lambda model: setattr(model[1], "running_mean", torch.ones(2)), "'1.running_mean'"),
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
    assert name in said if name else not said


def test_a_model_that_only_contains_one_of_transformers_gets_no_configuration_file() -> None:
    inner = BertModel(BertConfig(vocab_size=4, hidden_size=2, num_hidden_layers=0, num_attention_heads=1))
    outer: Any = nn.Sequential(inner)
    outer.config = inner.config  # as in sentence-transformers; `from_pretrained` would find none of the weights
    assert (list(config_files([inner])), list(config_files([outer]))) == (["file.config.json"], [])
