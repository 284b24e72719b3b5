"""A run's folder that has become read-only."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from plesio.cli import launch
from plesio.errors import StoreError, UserError
from plesio.training.core.spec import RunSpec
from plesio.training.strategies.presets import Sync
from plesio.training.synchronizer import snapshots

SPEC = RunSpec(run="r", learners=1, schedule=Sync(), script=__file__)


@pytest.mark.parametrize(("resume", "mend"), [(True, "make it writable"), (False, "choose another folder with --runs")])
def test_neither_run_nor_resume_starts(
    resume: bool, mend: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(descriptor: int) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(os, "fsync", refuse)
    run_dir = tmp_path if resume else tmp_path / "new"
    with pytest.raises(UserError, match=f"cannot write to .*Read-only file system; {mend}"):
        launch.execute(SPEC, run_dir, launch.RunOptions(), resume=resume)


def test_a_snapshot_error_names_the_file_and_gives_advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> object:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(Path, "open", refuse)
    with pytest.raises(
        StoreError, match="snapshot-1-1.safetensors: Read-only file system; .* make the folder writable"
    ):
        snapshots.write(tmp_path, "snapshot-1-1.safetensors", b"x")
