"""What a user gets from the slot that manages a pool's runs, if that slot is in trouble or lies."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from plesio.errors import PlesioError, UserError
from plesio.runs import requests, run_task, storage


@pytest.fixture(autouse=True)
def any_pool_hosts_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "check_host", mock.Mock())


def test_a_run_that_fails_on_a_full_disk_names_the_machine_and_the_mend(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "root", lambda: tmp_path)
    (tmp_path / "r").mkdir()
    storage.write(storage.Record(run="r", learners=1, task="1-1"))
    monkeypatch.setattr(Path, "write_bytes", mock.Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))))
    with pytest.raises(PlesioError, match=r"the pool's machine .* No space left .*`plesio runs resume r`") as caught:
        asyncio.run(run_task.host_run("r"))
    task = {"state": "dead", "kind": "raised", "message": f"plesio.errors.PlesioError: {caught.value}"}
    monkeypatch.setattr(requests, "ask", lambda *_: asyncio.run(storage.show("r")))
    row = requests.show(mock.Mock(ask=lambda *_: task), "r")
    assert (row["state"], row["error"]) == ("failed", str(caught.value))


@pytest.mark.parametrize("name", [".", "../beside"])
def test_fetch_writes_nothing_beside_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(requests, "ask", lambda _, what, *args, **kw: [(name, 1)] if what == "files" else b"x")
    with pytest.raises(UserError, match="outside of the run's folder"):
        requests.fetch(mock.Mock(), "r", tmp_path / "out", mock.Mock())
    assert os.listdir(tmp_path) == ["out"]


def test_fetch_writes_only_a_runs_files_and_marks_them_as_a_pools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = "x/.git/config", ".git", "HEAD", "remote.json", "store", "random.py", "logs/old/run.json", "report.html"
    monkeypatch.setattr(requests, "ask", lambda _, what, *args, **kw: [(x, 1) for x in names] if what == "files" else b"x")
    assert requests.fetch(mock.Mock(), "r", tmp_path, mock.Mock()) == 1
    assert sorted(os.listdir(tmp_path)) == ["pooled.json", "report.html"]


def fetch_file(monkeypatch: pytest.MonkeyPatch, into: Path, name: str, data: bytes) -> None:
    monkeypatch.setattr(requests, "ask", lambda _, what, *args, **kw: [(name, len(data))] if what == "files" else data)
    requests.fetch(mock.Mock(), into.name, into, mock.Mock())


@pytest.mark.parametrize("named", [b"private", b"copy"])
def test_a_fetched_copy_opens_no_folder_to_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: bytes) -> None:
    monkeypatch.setattr(storage, "root", lambda: tmp_path)  # as with `plesio up --dir .`
    (tmp_path / "private").mkdir()
    fetch_file(monkeypatch, tmp_path / "copy", "pooled.json", b'{"run": "%s", "learners": 0}' % named)
    with pytest.raises(UserError, match="this pool has no run 'copy'; it has: none"):
        asyncio.run(storage.set_task("copy", ""))
    assert not os.listdir(tmp_path / "private") and not asyncio.run(storage.rows())


def test_fetch_refuses_a_configuration_that_names_a_kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(PlesioError, match="may name code on Hugging Face"):
        fetch_file(monkeypatch, tmp_path, "config.json", b'{"attn_implementation": "stranger/kernel"}')
    assert not os.listdir(tmp_path)
    fetch_file(monkeypatch, tmp_path, "config.json", b'{"attn_implementation": "sdpa"}')


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("model.safetensors.index.json", b'{"weight_map": {"a": "../private/model.safetensors"}}'),
        ("model.safetensors.index.json", b'{"weight_map": {"a": "/private/model.safetensors"}}'),
        ("model.safetensors.index.json", b'{"weight_map": {"a": "report.html"}}'),  # torch would unpickle it
        ("model.safetensors.index.json", b'{"weight_map": ["a"]}'),
        ("config.json", b'{"transformers_weights": "../private/model.safetensors"}'),
        ("config.json", b'{"attribute_map": {"a": "transformers_weights"}, "a": "../private/model.safetensors"}'),
    ],
)
def test_fetch_refuses_a_file_that_names_weights_elsewhere(
    name: str, data: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(PlesioError, match="folder"):
        fetch_file(monkeypatch, tmp_path, name, data)
    assert not os.listdir(tmp_path)
    fetch_file(monkeypatch, tmp_path, name, b'{"weight_map": {"a": "model-00001-of-00002.safetensors"}}')


def test_fetch_does_not_mix_the_files_of_two_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "notes.txt").touch()
    fetch_file(monkeypatch, tmp_path, "model.safetensors", b"first")
    with pytest.raises(UserError, match="model.safetensors exists already"):
        fetch_file(monkeypatch, tmp_path, "summary.json", b"second")
    assert sorted(os.listdir(tmp_path)) == ["model.safetensors", "notes.txt", "pooled.json"]


def test_fetch_skips_a_snapshot_that_a_live_run_deletes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    files = [("snapshot-1-1.safetensors", 1), ("snapshot-1-2.safetensors", 1)]
    monkeypatch.setattr(requests, "ask", mock.Mock(side_effect=[files, UserError("no such file"), files[1:], b"x"]))
    assert requests.fetch(mock.Mock(), "r", tmp_path, mock.Mock()) == 1
    assert sorted(os.listdir(tmp_path)) == ["pooled.json", files[1][0]] and files[0][0] in capsys.readouterr().err


def test_fetch_waits_for_a_slow_link(tmp_path: Path) -> None:
    size_bytes, bytes_per_s = storage.CHUNK_BYTES, 450_000 / 8

    def submit(function: str, *args: Any, **options: Any) -> Any:
        def exception(timeout_s: float) -> None:
            if function.endswith("read_chunk") and timeout_s < size_bytes / bytes_per_s:
                raise TimeoutError

        result = [("model.safetensors", size_bytes)] if function.endswith("files") else bytes(size_bytes)
        return mock.Mock(exception=exception, result=lambda: result)

    assert requests.fetch(mock.Mock(submit=submit), "r", tmp_path, mock.Mock()) == size_bytes


@pytest.mark.parametrize("file", ["run.json", "pooled.json"])
def test_an_interrupted_request_leaves_no_script_without_the_pools_mark(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str
) -> None:
    def interrupted(path: Path, data: bytes, write: Any = Path.write_bytes) -> None:
        write(path, data)
        if path.name.startswith(file):
            raise TimeoutError  # a member can choose the task's timeout

    monkeypatch.setattr(storage, "root", lambda: tmp_path)
    monkeypatch.setattr(Path, "write_bytes", interrupted)
    with pytest.raises(TimeoutError):
        asyncio.run(storage.add({"run": "r", "learners": 1}, b"{}"))
    assert (tmp_path / "r/pooled.json").exists() or not (tmp_path / "r/run.json").exists()
