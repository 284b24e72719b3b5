"""Files have a format number. A newer number is refused, and a file without a number is read."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from plesio.batch.output import Header, Output
from plesio.cli.launch import read_spec
from plesio.errors import StoreError, UserError
from plesio.strategies import Sync
from plesio.training.core.spec import RunSpec, encode_spec
from plesio.training.groups import saved
from plesio.training.strategies.schedule import Schedule
from plesio.training.synchronizer import snapshots
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.tensors.flat import Layout, pack_state

NEWER = "has format 2, but this version of plesio reads only formats up to 1; use the newer version"


def check(path: Path, read: Callable[[], object], error: type[Exception], quote: bytes = b"") -> None:
    written, number = path.read_bytes(), b"plesio_format" + b'":' + quote
    assert number + b"1" in written and read()
    path.write_bytes(written.replace(b"plesio_format", b"something_old"))
    assert read()
    path.write_bytes(written.replace(number + b"1", number + b"2"))
    with pytest.raises(error, match=f"{path.name} {NEWER}"):
        read()


def test_a_newer_run_json_is_refused(tmp_path: Path) -> None:
    spec = RunSpec(run="r", learners=1, schedule=Schedule.of(Sync()))
    (tmp_path / "run.json").write_bytes(encode_spec(spec))
    check(tmp_path / "run.json", lambda: read_spec(tmp_path) == spec, UserError)


def test_a_newer_manifest_is_refused(tmp_path: Path) -> None:
    header, output = Header("", "mod:fn", False, "/in.jsonl", "jsonl", "abc"), Output(tmp_path, 10)
    output.resume(header, False)
    output.begin()
    output.close()
    check(tmp_path / "manifest.jsonl", lambda: Output(tmp_path, 10).resume(header, False), UserError)


@pytest.mark.parametrize("read", [snapshots.read_or_earlier, snapshots.find_intact])
@pytest.mark.parametrize("divided", [False, True])
def test_a_newer_snapshot_is_refused(tmp_path: Path, read: Callable[..., object], divided: bool) -> None:
    outer, name = OuterState("none"), "snapshot-1-0.safetensors"
    outer.load(pack_state(Layout(["w"], [(3,)], torch.float32), torch.zeros(3), {}))
    (tmp_path / name).write_bytes(saved.header([1]) + b"x" if divided else outer.dump())
    check(tmp_path / name, lambda: read(tmp_path, name, {}), StoreError, b' "' if divided else b'"')
