"""A program's tasks never run with another version of a module that their function imports."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

import plesio
from plesio.errors import TaskFailed
from plesio.pool.client import Client

WAIT_S = 150.0
WORK = """
from rated import middle
def early():
    return middle.RATE
def late():
    import rated_late
    return rated_late.RATE
if __name__ == "__main__":
    import rated_unused
"""
FILES = {
    "rated_work.py": WORK, "rated/__init__.py": "", "rated/middle.py": "from .early import RATE",
    "rated/early.py": "RATE = 1", "rated_late.py": "RATE = 1", "rated_unused.py": "",
}  # fmt: skip


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with plesio.connect(folder=tmp_path_factory.mktemp("pool"), workers=1) as client:
        yield client


@pytest.fixture
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    (tmp_path / "rated").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("rated_work")
    for name in [name for name in sys.modules if name.startswith("rated")]:
        del sys.modules[name]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("name", "file"), [("early", "rated/early.py"), ("late", "rated_late.py")])
def test_a_slot_with_an_edited_helper_refuses_the_older_program(
    client: Client, work: ModuleType, tmp_path: Path, name: str, file: str, restarts: bool
) -> None:
    function = getattr(work, name)
    assert client.submit(function).result(WAIT_S) == 1
    (tmp_path / file).write_text("RATE = 22")
    if restarts:
        assert client.submit(os._exit, 1).exception(WAIT_S) is not None
    else:
        assert client.submit(f"rated_work:{name}").result(WAIT_S) == 22
    for _ in range(2):
        with pytest.raises(TaskFailed, match=f"{file} on this worker differs from the file"):
            client.submit(function).result(WAIT_S)
    assert client.submit(f"rated_work:{name}").result(WAIT_S) == 22


def test_the_same_content_and_an_edit_of_an_unused_module_refuse_nothing(
    client: Client, work: ModuleType, tmp_path: Path
) -> None:
    assert client.submit(work.early).result(WAIT_S) == 1
    (tmp_path / "rated/early.py").write_text("RATE = 1")
    (tmp_path / "rated_unused.py").write_text("RATE = 22")
    assert client.submit(os._exit, 1).exception(WAIT_S) is not None
    assert client.submit(work.early).result(WAIT_S) == 1
