"""A learner that joins has exactly the same model as the others, downloads no more than it must, and catches up."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import nn

from plesio import codecs
from plesio.records import Version
from plesio.training import protocol as m
from plesio.training.core import effects as e
from plesio.training.core.arrivals import Arrivals, Ignore, LoadVersion, RejoinRun
from plesio.training.core.effects import CloseRound
from plesio.training.core.push_log import PushLog
from plesio.training.core.spec import RunSpec
from plesio.training.core.versions import MISSED_FACTOR
from plesio.training.learner.replica import Replica
from plesio.training.strategies.presets import DiLoCo
from plesio.training.strategies.schedule import Schedule
from plesio.training.synchronizer.outer_state import OuterState, snapshot_name
from plesio.training.synchronizer.process import Synchronizer
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.compression import decompress
from plesio.training.tensors.flat import unpack_state
from plesio.training.tensors.updates import Update

SPEC = RunSpec(run="r", learners=1, schedule=Schedule.of(DiLoCo(every=4)), downlink="int8")


class Learner(Replica):
    """A learner without a network."""

    def __init__(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.Linear(64, 1))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        super().__init__([self.model], [self.optimizer], None)

    def start(self, state: Any) -> None:
        """Begin local rounds with the bytes of a state, or with the learner's own state if `state` is None."""
        if state is None:
            self.keep_state()
        else:
            _, flat, tensors = unpack_state(decompress(state))
            self.load(flat, tensors)
        self.set_kind("local")

    def work(self, seed: int) -> None:
        torch.manual_seed(seed)
        for _ in range(3):
            self.optimizer.zero_grad()
            self.model(torch.randn(16, 8)).square().mean().backward()
            self.optimizer.step()


def everything(learner: Learner) -> dict[str, torch.Tensor]:
    """Return all that a learner has to start from: base, anchor, model, buffers and optimizer."""
    return {"base": learner.base, "anchor": learner.anchor, **unpack_state(learner.copy_state()())[2]}


def assert_equal(one: Learner, other: Learner) -> None:
    ones, others = everything(one), everything(other)
    assert ones.keys() == others.keys()
    for name, value in ones.items():
        assert torch.equal(value, others[name]), name


def merge(outer: OuterState, learners: list[Learner], number: int) -> None:
    """Let the learners train, merge their changes, and give the new version to all of them."""
    packets, kept = [], []
    for seed, learner in enumerate(learners):
        learner.work(10 * number + seed)
        delta = learner.take_delta()
        kept.append(learner.changed_buffers())
        packets.append(Update({delta.ranges[0]: codecs.parse("none").encode(delta.flat, None)[0]}))
    factors = (1 / len(learners),) * len(learners)
    order = CloseRound(Version(1, number), (), factors, len(learners), False, "", "")
    kind, data = outer.merge(order, packets, (), SPEC.schedule.phases[0].strategy)
    merged = outer.merge_buffers(factors, kept)
    for learner in learners:
        learner.advance(kind, Update.from_bytes(data).decode(learner.layout), merged, b"")


def synchronizer(folder: Path) -> Synchronizer:
    """Return a synchronizer without a network that has started the run."""
    server = Synchronizer(folder, "token", "y")
    assert server.versions.start_lineage(e.LoadState(SPEC, 1, None, "", ()), [])
    server.receiver.outer = OuterState(SPEC.downlink)
    return server


def test_learners_whose_scripts_create_the_same_state_have_the_same_digest_and_no_others() -> None:
    one, same, other = (Learner(seed) for seed in (0, 0, 1))
    assert digest(one.copy_state()()) == digest(same.copy_state()()) != digest(other.copy_state()())
    for change in ("0.bias", "1.running_mean"):  # a parameter and a buffer
        changed = Learner(0)
        changed.model.state_dict()[change].view(torch.int32)[0] += 1  # the last bit of one number
        assert digest(changed.copy_state()()) != digest(one.copy_state()()), change
    faster = Learner(0)
    faster.optimizer.param_groups[0]["lr"] = 0.02
    assert digest(faster.copy_state()()) != digest(one.copy_state()()), "it has other settings"


def test_a_learner_that_keeps_its_own_state_starts_as_if_it_had_downloaded_it() -> None:
    keeps, loads = Learner(0), Learner(1)
    state = keeps.copy_state()()
    keeps.start(None)
    loads.start(state)
    assert_equal(keeps, loads)


def test_a_learner_that_joins_later_has_the_same_base_as_the_others_bit_for_bit(tmp_path: Path) -> None:
    """Also after the next versions, which a lossy codec encodes as changes."""
    server, first = synchronizer(tmp_path), Learner(0)
    server.outer.load(first.copy_state()())
    first.start(None)
    for number in (1, 2, 3):
        merge(server.outer, [first], number)
    assert not torch.equal(server.outer.theta, first.base), "the codec must lose something"
    late = Learner(5)
    late.start(server._packed_state())
    for number in (4, 5, 6):
        assert torch.equal(late.base, first.base)
        merge(server.outer, [first, late], number)
    assert torch.equal(late.base, first.base)


def test_a_learner_keeps_its_own_state_only_until_it_has_loaded_a_version() -> None:
    """Afterwards it has trained, so an outdated message must not make it believe that its model is version 0."""
    learner = Arrivals(PushLog(run="", name="a"), created="equal")
    assert learner.on_welcome(e.WelcomeLearner("a", 1, SPEC, 1))
    same = m.VersionMade(Version(1, 0), "same", {}, digest="equal")
    assert learner.on_version(msgspec.structs.replace(same, digest="other"), None) == Ignore()
    assert learner.on_version(same, None) == LoadVersion(first=True)
    learner.reset()
    assert learner.on_welcome(e.WelcomeLearner("a", 2, SPEC, 1))
    assert learner.on_version(same, None) == Ignore()


class SlowLine:
    """In place of a channel. Bulk data does not arrive before `open` is set."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.sent: list[Any] = []

    async def send_bulk(self, body: bytes, piece: Any) -> None:
        self.sent.append(m.decode("bulk", m.decode("bulk", body).body))
        await self.open.wait()


def test_versions_made_while_a_learner_downloads_the_state_follow_as_changes(tmp_path: Path) -> None:
    """Otherwise a learner with a slow link would download one state after the other, and always be behind."""

    async def main() -> None:
        server = synchronizer(tmp_path)
        versions, subscribers = server.versions, server.subscribers
        versions.loaded(Version(1, 0))
        channel: Any = SlowLine()
        subscribers.add(channel, m.SubscribeVersions("a", 1, None), 100)

        async def state(frozen: bool) -> bytes:
            return b"state"

        await subscribers.send_state(state, 100)
        count = MISSED_FACTOR * 100 // 10  # so many changes are as large as the state may be
        for number in range(1, count + 1):
            await asyncio.sleep(0)
            made = m.VersionMade(Version(1, number), "delta", {})
            subscribers.offer(made, b"x" * 10, 100)
            versions.newest = versions.state_of = made.version
            await subscribers.send_state(state, 100)
        channel.open.set()
        while len(channel.sent) <= count:
            await asyncio.sleep(0)
        kinds = [made.kind for made in channel.sent]
        assert kinds == ["state"] + ["delta"] * count
        subscribers.close()

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_new_synchronizer_continues_with_a_first_version_that_was_saved_but_not_reported(tmp_path: Path) -> None:
    """Learners may have it already. If another learner's state became version 0, two models would have one name."""

    async def main() -> None:
        server, data = Synchronizer(tmp_path, "token", "y"), Learner(0).copy_state()()
        (tmp_path / snapshot_name(Version(1, 0))).write_bytes(data)
        await server._load(e.LoadState(SPEC, 1, None, "", ()))
        assert server.versions.newest == Version(1, 0) and server.versions.digest == digest(data)
        assert server.versions.report()[1] == server.versions.snapshot, "the coordinator will hear of it"
        server.tensors.shutdown()

    asyncio.run(main())


def test_a_late_learner_does_not_download_the_optimizer_state_of_the_synchronous_start(tmp_path: Path) -> None:
    server, first, late = synchronizer(tmp_path), Learner(0), Learner(5)
    first.work(0)
    first.optimizer.param_groups[0]["lr"] = 0.005
    server.outer.load(first.copy_state()())
    first.start(None)
    with_state = len(server._packed_state())
    merge(server.outer, [first], 1)
    late.start(state := server._packed_state())
    assert len(state) < with_state / 2 and not late.optimizer.state and torch.equal(late.base, first.base)
    assert late.optimizer.param_groups[0]["lr"] == 0.01, "the saved rate is outdated, too: it may be that of a warm-up"


def adapted(seed: int) -> Replica:
    """Return a learner with a large frozen layer that depends on the seed, and a small trained layer."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(600, 600).requires_grad_(False), nn.Linear(600, 1))
    return Replica([model], [torch.optim.SGD(model[1].parameters(), lr=0.1)], None)


def test_only_a_learner_with_other_frozen_parameters_downloads_them(tmp_path: Path) -> None:
    async def main() -> None:
        server, first, late = synchronizer(tmp_path), adapted(0), {"same": adapted(0), "other": adapted(1)}
        first.parameters[0].data.add_(1.0)
        server.outer.load(first.copy_state()())
        server.versions.loaded(Version(1, 5))
        for name, learner in late.items():
            channel: Any = SlowLine()
            server.subscribers.add(channel, m.SubscribeVersions(name, 1, None, frozen=learner.frozen.digest()), 100)
        await server._send_state()
        for name, subscriber in server.subscribers.connected.items():
            ((made, payload),) = *subscriber.sent, *subscriber.queue
            assert (len(payload) < 10_000) == bool(made.omitted) == (name == "same")
            late[name].load(*unpack_state(decompress(payload))[1:])
            torch.testing.assert_close(late[name].models[0].state_dict(), first.models[0].state_dict(), rtol=0, atol=0)
        server.subscribers.close()
        server.tensors.shutdown()

    asyncio.run(main())


def test_a_learner_that_has_changed_its_frozen_parameters_loads_no_state_without_them() -> None:
    arrivals, learner = Arrivals(PushLog(run="", name="a")), adapted(0)
    assert arrivals.on_welcome(e.WelcomeLearner("a", 1, SPEC, 1))
    made = m.VersionMade(Version(1, 5), "state", {}, omitted=learner.frozen.digest())
    learner.buffers["=0.weight"].data[7, 7] *= -1
    assert isinstance(arrivals.on_version(made, None, learner.frozen.digest()), RejoinRun)
    assert arrivals.on_version(made, None, adapted(0).frozen.digest()) == LoadVersion(first=True)
