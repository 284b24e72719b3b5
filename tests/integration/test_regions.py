"""Regional synchronizers, as real processes: they change no result, save traffic, and can be killed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import torch
from typer.testing import CliRunner

from chaos import run_verdict
from chaos.processes import descendants, log_file
from chaos.waiting import free_port, wait_for
from plesio import codecs
from plesio.cli import launch
from plesio.cli.main import app
from plesio.errors import CodecError, WireError
from plesio.processes.machines import Machines
from plesio.records import Version
from plesio.training import protocol
from plesio.training.core.versions import Versions
from plesio.training.launch.managed import REGIONAL
from plesio.training.regions import messages as m
from plesio.training.regions import sums, topology
from plesio.training.regions.client import RegionClient
from plesio.training.regions.root import Regions
from plesio.training.regions.topology import SiteLink
from plesio.training.reports.events import read_events
from plesio.training.synchronizer.outer_state import OuterState
from plesio.training.synchronizer.rounds import regional_sums
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.flat import Layout
from plesio.wire import calls, server
from tests import background
from tests.pages import WAIT_S, Terminal

SCRIPT = Path(__file__).parents[1] / "scripts" / "regional.py"


class Sites:
    """A run with one learner, and one command for each further regional synchronizer."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path, options: str, script: str) -> None:
        self.stack, self.folder, self.script, self.address = stack, folder, f"{SCRIPT} {script}", f"127.0.0.1:{free_port()}"
        self.commands: list[Terminal] = []
        self.start(f"run --name r --learners 1 --listen {self.address} --start-rounds 0 {options}", "can join")

    def start(self, words: str, until: str = "") -> Terminal:
        words = f"{words} --token-file token {self.script}"
        self.commands.append(self.stack.enter_context(background.plesio(self.folder, words, until)))
        return self.commands[-1]

    def add(self, region: str, learners: int = 1) -> Terminal:
        name = f"n{len(self.commands)}"
        return self.start(f"run --parent {self.address} --region {region} --learners {learners} --name {name}")

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in read_events(self.folder / "runs/r") if event["type"] == kind]

    def begin(self, learners: int) -> None:
        """Let the learners train when all of them are connected to their regions."""
        wait_for(lambda: len(list(self.folder.glob("ready-*"))) == learners, "all learners are ready", WAIT_S)
        (self.folder / "go").touch()

    def end(self) -> None:
        for command in self.commands:
            command.expect_end(0)


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.mark.parametrize(
    ("options", "shape"),
    [
        ("streaming(every=4,fragments=2,overlap=0,lr=1,momentum=0)", "ring"),
        pytest.param("sync", "tree", marks=pytest.mark.slow),
    ],
)
def test_regions_compute_what_the_run_would_compute_alone(
    stack: contextlib.ExitStack, tmp_path: Path, options: str, shape: str
) -> None:
    """Each learner's gradient is a constant, so the result shows every lost, doubled or misplaced part of a push."""
    sites = Sites(stack, tmp_path, f"--strategy '{options}' --codec none --topology {shape} --until-tokens 160", "exact")
    sites.add("eu"), sites.add("eu", 0), sites.add("us"), sites.add("asia")
    sites.start(f"join {sites.address} --region eu --name guest")
    wait_for(lambda: any(len(x["regions"]) == 4 for x in sites.events("RegionsChanged")), "four are connected", WAIT_S)
    sites.begin(5)
    sites.end()
    assert sites.events("RegionsChanged")[-1]["topology"] == shape and not sites.events("RolledBack")
    results = [torch.load(path) for path in tmp_path.glob("result-*")]
    by_name, expected = {x["name"]: x for x in results}, torch.zeros_like(results[0]["weight"])
    unsent, pushes = {name: torch.zeros_like(expected) for name in by_name}, {}
    for push in (event["contribution"] for event in sites.events("ContributionAccepted")):
        name = push["contributor"]
        index, work = by_name[name]["fragments"][push["seq"]], unsent[name].add_(push["steps"] * by_name[name]["slope"])
        pushes[name, push["seq"]] = part = torch.zeros_like(expected)
        rows = slice(None) if index is None else slice(150 * index, 150 * index + 150)
        part[rows], work[rows] = work[rows], 0.0
    for closed in sites.events("RoundClosed"):
        for (name, _, seq), factor in zip(closed["pushes"], closed["factors"], strict=True):
            expected -= 0.01 * factor * pushes[name, seq]
    assert expected.abs().mean() > 0.01 and all((x["weight"] - expected).abs().max() < 1e-12 for x in results)
    for result in (x for x in results if x["name"] != "learner-0"):
        assert result["direct_bytes"] < result["regional_bytes"] / 3


@pytest.mark.slow
def test_a_run_loses_no_unit_when_regional_synchronizers_die_and_hang(stack: contextlib.ExitStack, tmp_path: Path) -> None:
    sites = Sites(stack, tmp_path, "--strategy 'localsgd(every=4)' --topology ring --region home", "units")
    eu, us = sites.add("eu"), sites.add("us")
    sites.begin(3)

    def pid(command: Terminal, name: str) -> int:
        return next(pid for pid in descendants(command.process.pid) if log_file(pid).stem == name)

    def goes_on() -> None:
        before = len(sites.events("VersionMerged"))
        wait_for(lambda: len(sites.events("VersionMerged")) > before + 3, "the run makes versions", WAIT_S)

    goes_on()
    (tmp_path / "hold-learner-0").touch()  # the round stays open, with the other learners' pushes in their regions

    def held() -> set[str]:
        merged = {tuple(push) for closed in sites.events("RoundClosed") for push in closed["pushes"]}
        pushes = (event["contribution"] for event in sites.events("ContributionAccepted"))
        return {x["contributor"] for x in pushes if (x["contributor"], x["generation"], x["seq"]) not in merged}

    wait_for(lambda: (tmp_path / "held").exists() and held() == {"n1", "n2"}, "two pushes wait", WAIT_S)
    os.kill(pid(eu, "regional-synchronizer"), signal.SIGKILL)
    (tmp_path / "hold-learner-0").unlink()
    wait_for(lambda: sites.events("RolledBack"), "the lost push is noticed", WAIT_S)
    goes_on()
    os.kill(stopped := pid(us, "regional-synchronizer"), signal.SIGSTOP)
    goes_on()
    os.kill(stopped, signal.SIGCONT)
    (tmp_path / "hurry").touch()
    sites.end()
    assert not run_verdict.problems(tmp_path / "runs/r")
    assert any("are lost" in event["reason"] for event in sites.events("PeerRefused"))


@pytest.mark.slow
def test_learners_of_a_region_get_each_other_s_work_between_two_rounds(stack: contextlib.ExitStack, tmp_path: Path) -> None:
    sites = Sites(stack, tmp_path, "--strategy 'hierarchical(every=100000, regional_every=2)' --codec none", "shares")
    sites.add("eu", 2)
    sites.begin(3)
    sites.end()
    assert {x["name"]: x["saw_others"] for x in map(torch.load, tmp_path.glob("result-*"))} == {
        "learner-0": False, "n1-0": True, "n1-1": True
    }  # fmt: skip


@pytest.mark.network
def test_the_measured_links_choose_another_topology_than_a_star_for_a_slow_root(tmp_path: Path) -> None:
    machines, plesio = Machines("abcd"), [sys.executable, "-m", "plesio", "run", "--learners", "1", "--token-file", "token"]
    (tmp_path / "token").write_text("0" * 32)
    (tmp_path / "token").chmod(0o600)
    commands = []
    try:
        machines.build()
        for letter in "abcd":
            machines.slow_down(letter, "20mbit")
            own = ["--region", letter, *(["--name", "r", "--strategy", "localsgd", "--codec", "none"] * (letter == "a"))]
            parent = [] if letter == "a" else ["--parent", f"{machines.address('a')}:7700"]
            words = [*plesio, *own, *parent, "--listen", "0.0.0.0:7700", str(SCRIPT), "units"]
            commands.append(machines.start(letter, words, tmp_path))

        def chosen() -> list[str]:
            return [x["topology"] for x in read_events(tmp_path / "runs/r") if len(x.get("regions", ())) == 4]

        wait_for(lambda: chosen() and len(list(tmp_path.glob("ready-*"))) == 4, "four regions are measured", WAIT_S)
        for _ in range(8):  # a stall can spoil a measurement; a restart of a regional synchronizer causes a new one
            until_s = time.monotonic() + 25.0
            if wait_for(lambda end_s=until_s: set(chosen()) - {"star"} or time.monotonic() > end_s, "a choice") is not True:
                break
            os.kill(next(x for x in descendants(commands[-1].pid) if log_file(x).stem == REGIONAL), signal.SIGKILL)
        (tmp_path / "go").touch(), (tmp_path / "hurry").touch()
        assert [(x.communicate(timeout=WAIT_S)[1], x.returncode)[1] for x in commands] == [0] * 4
    finally:
        for command in commands:
            command.kill()
        machines.close()
    assert set(chosen()) & {"ring", "tree"} and not run_verdict.problems(tmp_path / "runs/r")
    assert not any(event["type"] == "RolledBack" for event in read_events(tmp_path / "runs/r"))


@pytest.mark.parametrize(
    ("count", "root_mbps", "round_trip_s", "megabytes", "expected"),
    [(8, 1000, 0.02, 50, "star"), (8, 100, 0.02, 50, "ring"), (32, 100, 0.1, 2, "tree"), (8, 100, 0.1, 0.01, "star")],
)
def test_each_topology_is_the_fastest_somewhere(
    count: int, root_mbps: float, round_trip_s: float, megabytes: float, expected: str
) -> None:
    sites = [SiteLink(str(number), 100e6 / 8, round_trip_s) for number in range(count)]
    assert topology.choose(sites, root_mbps * 1e6 / 8, megabytes * 1e6) == expected


def test_a_site_that_others_cannot_reach_stays_directly_below_the_root() -> None:
    sites = [SiteLink("slow", 1), SiteLink("hidden", 9, listens=False), SiteLink("fast", 5)]
    assert topology.parents("ring", sites) == {"fast": "", "slow": "fast", "hidden": ""}


def test_a_sum_is_not_decoded_unless_it_has_the_requested_shape() -> None:
    codec, small = codecs.parse("powersgd(1)"), torch.ones(64, 64)
    with mock.patch.object(codecs, "is_finite") as decodes, pytest.raises(CodecError, match="another shape or codec"):
        sums.add_packet(codec.encode(small, codec.init(small))[0].to_bytes(), torch.zeros(4096))
    assert not decodes.called


@pytest.mark.parametrize("fault", ["fails", "stalls", "floods", "exaggerates"])
def test_only_a_faulty_regional_synchronizer_is_dropped(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "STALLED_S", 1 if fault == "stalls" else calls.STALLED_S)

    async def answer(link: calls.CallLink, request: Any, payload: Any) -> bytes:
        if request.tree.site.name == "good":
            return sums.encode(torch.ones(4), "none").to_bytes()
        if fault == "exaggerates":
            return sums.encode(torch.full((4,), 1e5), "none").to_bytes()
        if fault == "floods":
            await link.call(m.Echo(), b"a payload")
        return await asyncio.Future() if fault == "stalls" else b"garbage"

    async def main() -> None:
        regions = Regions(Versions("", lambda _: 0), lambda: Layout(["w"], [(4,)], torch.float32), print, lambda: None)
        listener = await server.serve(
            ("127.0.0.1", 0), token="t" * 32, on_channel=regions.accept, on_close=lambda x, _: regions.closed(x),
            on_message=lambda x, *frame: regions.links[x].on_frame(x, *frame),
        )  # fmt: skip
        for name in ("good", "bad"):
            link = await calls.connect(*listener.address, "t" * 32, None, m.CALLS, answer)
            await link.call(m.RegisterSite(m.Site(name, name, "127.0.0.1", 1)))
        held: Any = [(mock.Mock(digest=""), mock.Mock(stored=m.StoredPush(name, ((0, 4),), 0.0))) for name in regions.sites]
        order, outer = mock.Mock(version=Version(1, 1), factors=(0.5, 0.5), codec="none"), OuterState("none")
        regions.versions = mock.Mock(strategy_of=lambda _: mock.Mock(kind="local"))
        assert not outer.excess(1.0, "local")  # an ordinary push
        while "bad" in regions.sites:
            with pytest.raises(WireError, match="region bad: "):
                await regional_sums(order, held, regions, outer)
        assert list(regions.sites) == ["good"]
        await listener.close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S))


@pytest.mark.parametrize("sent", [b"right", b"wrong"])
def test_a_learner_takes_no_version_that_a_regional_synchronizer_has_changed(sent: bytes) -> None:
    async def main() -> list[Any]:
        links, seen, site_known, done = {}, [], asyncio.Event(), asyncio.Event()

        async def answer(*_: Any) -> bytes:
            return sent

        listener = await server.serve(
            ("127.0.0.1", 0), token="t" * 32, on_channel=lambda x: links.update({x: calls.CallLink(x, m.CALLS, answer)}),
            on_message=lambda x, *frame: links[x].on_frame(x, *frame), on_close=lambda *_: None,
        )  # fmt: skip
        site = m.Site("s", "eu", *listener.address)

        def note(what: Any) -> None:
            seen.append(what)
            done.set()

        client = RegionClient(
            "t" * 32, None, lambda _, data: note(bytes(data)), lambda x: site_known.set() if x.names else None,  # type: ignore[attr-defined]
            lambda: note("asks the run"),
        )  # fmt: skip
        client.on_message(protocol.RegionSites((site,)), None)
        await site_known.wait()
        made = protocol.VersionMade(Version(1, 1), "delta", {})
        client.on_message(protocol.VersionInRegion(made, m.StoredVersion(digest(b"right"), 5, (site,))), None)
        await done.wait()
        await listener.close()
        return seen

    assert asyncio.run(asyncio.wait_for(main(), WAIT_S)) == [b"right" if sent == b"right" else "asks the run"]


@pytest.mark.slow
def test_a_region_reaches_a_run_whose_address_is_the_first_of_a_list(stack: contextlib.ExitStack, tmp_path: Path) -> None:
    sites = Sites(stack, tmp_path, "--strategy localsgd --until-tokens 160", "exact")
    sites.start(f"run --parent {sites.address},127.0.0.1:{free_port()} --region eu --learners 0 --name n")
    wait_for(lambda: any(x["regions"] for x in sites.events("RegionsChanged")), "the region is connected", WAIT_S)


def test_the_learners_of_a_region_do_not_inherit_the_databases_password(monkeypatch: pytest.MonkeyPatch) -> None:
    inherited: list[str | None] = []
    monkeypatch.setenv("PLESIO_STORE", "postgresql://user:secret@db/run")
    monkeypatch.setattr(launch, "join_run", lambda *_: inherited.append(os.environ.get("PLESIO_STORE")))
    result = CliRunner().invoke(app, f"run --parent 127.0.0.1:1 --region eu --token-file token {SCRIPT}")
    assert inherited == [None], result.output


def test_a_request_for_a_sum_cannot_carry_a_long_name_to_each_node_of_its_tree() -> None:
    request = m.SumChunk(Version(1, 1), m.Subtree(m.Site("a", "a", "a", 1), (), ()), (0, 1), (0, 1), "none", "x" * 900_000)
    with pytest.raises(msgspec.ValidationError, match="length"):
        msgspec.msgpack.decode(m.encode(request), type=m.SumChunk)
