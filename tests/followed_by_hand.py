"""A real synchronizer on a thread, for tests of followers. The test gives the orders instead of a coordinator."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import torch

import plesio
from plesio import codecs
from plesio.records import Contribution, Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core.spec import RunSpec
from plesio.training.launch.supervisor import bind
from plesio.training.learner.replica import Replica
from plesio.training.strategies.text import parse
from plesio.training.synchronizer import snapshots
from plesio.training.synchronizer.outer_state import OuterState, snapshot_name
from plesio.training.synchronizer.process import Synchronizer
from plesio.training.synchronizer.receiver import PushData
from plesio.training.tensors.updates import Update
from plesio.wire.tls import Tls

TOKEN = "a-token-for-followers"


class HandRun:
    """A run of these models with plain averaging, at version 0."""

    def __init__(self, folder: Path, *models: torch.nn.Module, codec: str = "none", tls: Tls | None = None) -> None:
        self.spec = RunSpec(run="r", learners=1, schedule=parse("localsgd", 1, 0), downlink=codec)
        self.server = Synchronizer(folder, "the-learners-token", "y", tls=tls)
        self.followers: list[Any] = []
        listener, self.loop = bind("127.0.0.1", 0), asyncio.new_event_loop()
        self.port = listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port - 1}"
        self.thread = threading.Thread(target=self._serve, args=(listener,), daemon=True)
        self.thread.start()
        optimizer = torch.optim.SGD([p for model in models for p in model.parameters() if p.requires_grad])
        state, first = Replica(list(models), [optimizer], None).copy_state()(), OuterState("none")
        first.load(state)
        snapshots.write_frozen(folder, first.frozen_file())
        snapshots.write(folder, snapshot_name(Version(1, 0)), state)
        self.load(1, Version(1, 0))

    def _serve(self, listener: Any) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self.server.run(listener, ("127.0.0.1", 1), "secret", TOKEN))

    def order(self, order: Any) -> None:
        asyncio.run_coroutine_threadsafe(self.server.carry_out(order), self.loop).result(60)

    def load(self, lineage: int, version: Version) -> None:
        self.order(e.LoadState(self.spec, lineage, version, snapshot_name(version), ()))

    def step(self, change: torch.Tensor | float = 1.0) -> int:
        """Make the next version by adding `change` to the flat parameters. Return its number."""
        base, delta = self.server.versions.newest, torch.zeros_like(self.server.outer.theta) - change
        push, plain = Contribution("r", "learner-0", 1, base.number + 1, (base,), 1, 1), codecs.parse("none")
        update = Update({(0, len(delta)): plain.encode(delta, plain.init(delta))[0]})
        self.server.versions.hold(push, PushData(update, b"", b""))
        self.order(e.CloseRound(Version(base.lineage, base.number + 1), (push.id,), (1.0,), 1, False, "", ""))
        return base.number + 1

    def commit(self) -> Version:
        self.order(e.TakeSnapshot(self.server.versions.newest))
        asyncio.run_coroutine_threadsafe(self.server.writer.wait(), self.loop).result(60)
        written = self.server.versions.snapshot
        self.order(m.Committed(written.snapshot, (), written.version, written.digest))
        return written.version

    def finish(self, best: str = "") -> None:
        self.order(e.WriteModel(self.commit(), best))
        self.loop.call_soon_threadsafe(self.server.followers.finish)

    def follow(self, *models: torch.nn.Module, port: int = 0, **options: Any) -> Any:
        """`port`: that of a relay to the synchronizer."""
        address = f"127.0.0.1:{port - 1}" if port else self.address
        self.followers.append(plesio.follow(address, *models, **{"token": TOKEN, "timeout_s": 60, **options}))
        return self.followers[-1]

    def sent_bytes(self) -> int:
        return self.server.closed_bytes[0] + sum(channel.bytes_sent for channel in list(self.server.channels))

    def stop(self) -> None:
        if self.thread.is_alive():
            self.loop.call_soon_threadsafe(self.server.stopping.set)
            self.thread.join(60)
