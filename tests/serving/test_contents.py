"""What counts for the version of a model that follows no run."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from plesio.serving import contents, loading
from plesio.serving.messages import ReplicaSettings
from tests.pages import WAIT_S
from tests.serving import tiny

READS = """
import json, os
from plesio.serving import contents
with contents.recorded(files=True) as found:
    for name in ("words.txt", ".cache/index", "/proc/self/stat", json.__file__):
        open(name).read()
    for name, mode in (("log", "a"), (f"own-{os.getpid()}", "w")):
        open(name, mode).close()
        open(name).read()
open("later.txt").read()
print(json.dumps(list(found)))
"""
LOADS = """
import json, transformers
from plesio.serving import contents
with contents.recorded(files=True) as found:
    transformers.AutoConfig.from_pretrained("./lm")
print(json.dumps(found))
"""


class Nested:
    def setup(self) -> None:
        self.models = {"random": torch.nn.Linear(2, 2), "offloaded": torch.nn.Linear(2, 2, device="meta")}

    def __call__(self, record: object) -> object:
        return record


def test_a_workers_model_folder_is_compared_by_its_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    tiny.save(tmp_path / "lm")
    found = json.loads(subprocess.check_output([sys.executable, "-c", LOADS], timeout=WAIT_S))
    assert contents.other_code(found, "./lm") == ""
    tiny.save(tmp_path / "lm", "gpt2")
    assert contents.other_code(found, "./lm") == "lm/config.json"


def test_only_the_data_files_that_a_model_reads_at_its_start_count(tmp_path: Path) -> None:
    (tmp_path / ".cache").mkdir()
    for name in ("words.txt", ".cache/index", "log", "later.txt"):
        (tmp_path / name).write_text(name)
    assert json.loads(subprocess.check_output([sys.executable, "-c", READS], cwd=tmp_path, timeout=WAIT_S)) == ["words.txt"]


def test_the_weights_of_a_module_inside_of_an_attribute_count() -> None:
    def checksum(seed: int) -> str:
        torch.manual_seed(seed)
        return loading.weights_checksum(loading.load(ReplicaSettings(model=f"{__name__}:Nested")))

    assert checksum(0) == checksum(0) != checksum(1)


RUNS_CODE = """
import importlib.util, json, runpy
from plesio.serving import contents
with contents.recorded(files=True) as found:
    import helper
    runpy.run_path("settings.py")
    spec = importlib.util.spec_from_file_location("config", "config.py")
    spec.loader.exec_module(importlib.util.module_from_spec(spec))
print(json.dumps(sorted(found)))
"""


def test_python_files_that_a_model_runs_without_an_import_count_with_and_without_their_bytecode(tmp_path: Path) -> None:
    for name in ("helper.py", "settings.py", "config.py"):
        (tmp_path / name).write_text("threshold = 0.5")
    for _ in range(2):
        found = subprocess.check_output([sys.executable, "-c", RUNS_CODE], cwd=tmp_path, timeout=WAIT_S)
        assert json.loads(found) == ["config.py", "helper", "settings.py"]
