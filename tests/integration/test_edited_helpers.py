"""A program's tasks never run with another version of a module that their function imports."""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

import plesio
from plesio.batch import map_records
from plesio.errors import TaskFailed, UserError
from plesio.pool.client import Client, reloads

WAIT_S = 150.0
WORK = """
from rated import middle
def early():
    return middle.RATE
def late():
    import rated_late
    return rated_late.RATE
def in_thread():
    from concurrent.futures import ThreadPoolExecutor
    with ThreadPoolExecutor() as threads:
        return threads.submit(late).result()
if __name__ == "__main__":
    import rated_unused
"""
FILES = {
    "rated_work.py": WORK, "rated/__init__.py": "", "rated/middle.py": "from .early import RATE",
    "rated/early.py": "RATE = 1", "rated_late.py": "RATE = 1", "rated_unused.py": "",
}  # fmt: skip


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pool")


@pytest.fixture(scope="module")
def client(folder: Path) -> Iterator[Client]:
    with plesio.connect(folder=folder, workers=1) as client:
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
@pytest.mark.parametrize(
    ("name", "file"), [("early", "rated/early.py"), ("late", "rated_late.py"), ("in_thread", "rated_late.py")]
)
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


SETTINGS = """
import functools, pathlib
FILE, RATE = pathlib.Path(__file__).with_name("rate.txt"), None
def read(): return FILE.read_text()
def read_once():
    global RATE
    RATE = RATE or read()
    return RATE
def renew():
    global RATE
    RATE = read()
    return RATE
@functools.cache
def cached(key): return read()
{}
"""
AT_IMPORT = "RATE = read()\ndef rate(_): return RATE"


@pytest.mark.parametrize("maps", [False, True])
@pytest.mark.parametrize(
    ("code", "old", "result", "warns"),
    [  # the old content has another size, because two writes can get the same time
        (AT_IMPORT, "11", "11", True),
        (AT_IMPORT, "2", "2", False),
        ("try: RATE = read()\nexcept OSError: RATE = '0'\ndef rate(_): return RATE", None, "0", True),
        ("def rate(_): return read_once()", "11", "11", True),
        ("def rate(_): return cached(0)", "11", "11", True),
        ("def rate(_): return read()", "11", "2", False),
        ("def rate(_): return renew() and renew()", "11", "2", False),
        ("read(); FILE.write_text('3')\ndef rate(_): return '4'", "11", "4", False),
    ],
    ids=["import", "same content", "created", "global", "cache", "in each task", "renewed", "written by the import"],
)
def test_a_new_program_or_map_is_warned_if_a_worker_keeps_an_old_file(
    client: Client, folder: Path, work: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str], maps: bool,
    code: str, old: str | None, result: str, warns: bool,
) -> None:  # fmt: skip
    def call(text: str | None) -> Any:
        if text is not None:
            (tmp_path / "rate.txt").write_text(text)
        if maps:
            map_records(f"{module}:rate", tmp_path / "in.jsonl", tmp_path / "out", pool=client, restart=True)
            return json.loads((tmp_path / "out/part-00000.jsonl").read_text())
        with plesio.connect(folder=folder) as program:
            return program.submit(importlib.import_module(module.stem).rate, 0).result(WAIT_S)

    (module := tmp_path / "rated_settings.py").write_text(SETTINGS.format(code))
    (tmp_path / "in.jsonl").write_text("1\n")
    importlib.invalidate_caches()
    call(old)
    assert "warning" not in capsys.readouterr().err
    assert call("2") == result
    assert capsys.readouterr().err.count("rate.txt has changed since a worker read it") == warns


def test_tasks_run_the_new_code_after_a_reload_of_a_helper(client: Client, work: ModuleType, tmp_path: Path) -> None:
    assert client.submit(work.early).result(WAIT_S) == 1
    (tmp_path / "rated/middle.py").write_text("RATE = 22")
    importlib.reload(work.middle)
    assert client.submit(work.early).result(WAIT_S) == work.early() == 22
    assert client.submit(work.early, retries=1).result(WAIT_S) == 22


def test_tasks_run_the_new_code_after_autoreload_has_replaced_it_in_place(
    client: Client, work: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: dict[str, Callable[[object], None]] = {}
    shell = SimpleNamespace(events=SimpleNamespace(register=events.__setitem__))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(reloads, "watch", reloads.watch.__wrapped__)
    old = work.early
    assert client.submit(old).result(WAIT_S) == 1
    (tmp_path / "rated/middle.py").write_text("RATE = 22")
    events["pre_run_cell"](None)
    assert client.submit(old).result(WAIT_S) == 1  # without autoreload, the notebook has the old code, too
    monkeypatch.setitem(sys.modules, "IPython.extensions.autoreload", ModuleType("autoreload"))
    events["pre_run_cell"](None)
    assert client.submit(old).result(WAIT_S) == 22
    importlib.reload(work)
    with pytest.raises(UserError, match="import the function again"):
        client.submit(old)
    old.__code__, old.__dict__ = work.early.__code__, work.early.__dict__  # as autoreload does
    assert client.submit(old).result(WAIT_S) == 22


PARSE = "parser = argparse.ArgumentParser(); parser.add_argument('--rate', default=1)"


@pytest.mark.parametrize(("file", "text", "name"), [
    ("rated/early.py", f"import argparse; {PARSE}; RATE = parser.parse_args().rate", "early"),
    ("rated/early.py", "import sys; RATE = int(sys.argv[2]) if len(sys.argv) > 2 else 1", "early"),
    ("rated_late.py", "import sys; RATE = 5 if '--rate' in sys.argv else 1", "late"),
    ("rated_work.py", f"import argparse; {PARSE}\ndef late(): return parser.parse_args().rate", "late"),
    ("rated_work.py", "import sys\nasync def late(): return len(sys.argv)", "late"),
    ("rated_work.py", "import plesio, sys\n@plesio.task(run='thread')\ndef late(): return len(sys.argv)", "late"),
])  # fmt: skip
def test_code_that_reads_the_command_line_is_refused_only_for_a_program_with_arguments(
    client: Client, work: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, text: str, name: str
) -> None:
    (tmp_path / file).write_text(text)
    client.submit(exec, "import sys; sys.argv = sys.argv[:1]", {}).result(WAIT_S)
    for arguments in (["--rate", "5"], [], ["--rate", "5"]):
        monkeypatch.setattr(sys, "argv", ["program.py", *arguments])
        future = client.submit(getattr(importlib.reload(work), name))
        if arguments:
            with pytest.raises(TaskFailed, match=rf"{file}, line \d, reads the command line.*pass the values"):
                future.result(WAIT_S)
            assert client.submit(abs, -1).result(WAIT_S) == 1
        else:
            assert future.result(WAIT_S) == 1


def test_a_retry_and_the_function_of_a_map_do_not_use_the_defaults_either(
    client: Client, work: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "rated/early.py").write_text("import sys; RATE = len(sys.argv)")
    monkeypatch.setattr(sys, "argv", ["program.py", "5"])
    assert client.submit("rated_work:early").result(WAIT_S) == 1
    future = client.submit(work.early)
    assert "reads the command line" in str(future.exception(WAIT_S))
    client.retry([future.name])
    assert "reads the command line" in str(client.follow([future.name])[0].exception(WAIT_S))
    check = ("plesio.batch.work:check", "rated_work:early", False, "jsonl")
    assert "reads the command line" in str(client.submit(*check, retries=0).exception(WAIT_S))
    monkeypatch.setattr(sys, "argv", ["/bin/plesio", "map", "rated_work:early"])
    assert client.submit(*check, retries=0).result(WAIT_S)[0] == ""


def test_the_name_of_the_program_and_the_settings_of_django_may_be_read(
    client: Client, work: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "rated/early.py").write_text(
        "import argparse, pickle, sys; argparse.ArgumentParser()\n"
        "assert type(pickle.loads(pickle.dumps(sys.argv))) is list\n"
        "exec('import rated_unused', {'__name__': 'django.conf'}); RATE = 1"
    )
    (tmp_path / "rated_unused.py").write_text("import sys; TESTING = 'test' in sys.argv")
    monkeypatch.setattr(sys, "argv", ["manage.py", "shell"])
    assert client.submit(work.early).result(WAIT_S) == 1


@pytest.mark.parametrize(("text", "mend"), [
    ("class AppRegistryNotReady(Exception): ...\nraise AppRegistryNotReady", r"django\.setup\(\)"),
    ("import sys; sys.argv[1]", "reads the command line"),
])  # fmt: skip
def test_a_known_error_of_an_import_comes_with_its_mend(
    client: Client, work: ModuleType, tmp_path: Path, text: str, mend: str
) -> None:
    (tmp_path / "rated/early.py").write_text(text)
    with pytest.raises(TaskFailed, match=mend):
        client.submit(work.early).result(WAIT_S)
