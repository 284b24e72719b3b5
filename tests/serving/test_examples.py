"""The commands in the examples' docstrings train a model, and then serve it."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from tests import background
from tests.pages import ROOT
from tests.serving.servers import serve


@pytest.mark.slow
@pytest.mark.parametrize("name", ["images", "texts", "sounds"])
def test_the_served_model_classifies_held_out_records(name: str, tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    example = runpy.run_path(str(ROOT / f"examples/serve_{name}.py"))
    train, words = example["__doc__"].strip().splitlines()[-2:]
    with background.plesio(tmp_path, train.removeprefix("plesio "), "the run is finished") as run:
        run.expect_end()
    with serve(tmp_path, words.removeprefix("plesio serve ")) as served:
        records, labels = (part[:100] for part in example["data"]())
        assert sum(served.ask("/predict", x)[1]["result"] == y for x, y in zip(records, labels, strict=True)) >= 70
