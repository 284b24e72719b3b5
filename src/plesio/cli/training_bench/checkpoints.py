"""Reads the checkpoints of a training while it runs: snapshots of plesio, or files that peers.py saves."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from torch import Tensor

from plesio.cli.training_bench.peers import CHECKPOINTS
from plesio.training.reports.follow import Tail
from plesio.training.reports.history import RunHistory, fold
from plesio.training.tensors.flat import unpack_state

# (time of writing, number of tokens that all learners had trained, the model)
Checkpoint = tuple[float, int, dict[str, Tensor]]


class RunCheckpoints:
    """Reads the committed versions of a plesio run."""

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.events = Tail(run_dir / "events.jsonl")
        self.history = RunHistory()

    def new(self) -> Iterator[Checkpoint]:
        """Yield the versions that were committed since the last call. Skip versions whose file is already deleted."""
        for event in self.events.read():
            fold([event], self.history)
            if event["type"] == "VersionCommitted":
                with contextlib.suppress(FileNotFoundError):
                    layout, flat, _ = unpack_state((self.run_dir / event["snapshot"]).read_bytes())
                    yield event["unix_s"], self.history.committed_rounds.tokens, layout.named(flat, "")


class PeerCheckpoints:
    """Reads and then deletes each checkpoint that peers.py has saved. The file named by CHECKPOINTS lists them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.lines = Tail(folder / CHECKPOINTS)

    def new(self) -> Iterator[Checkpoint]:
        """Yield the checkpoints that were saved since the last call."""
        from safetensors.torch import load

        for line in self.lines.read():
            file = self.folder / line["file"]
            state = load(file.read_bytes())
            file.unlink()
            yield line["unix_s"], line["tokens"], state
