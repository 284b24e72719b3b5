"""What `plesio.follow` says about ordinary mistakes, and that it reports no trouble when a run ends normally."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from torch import nn

import plesio
from chaos.waiting import wait_for
from plesio.cli import serve
from plesio.errors import UserError
from plesio.pool.coordinator import NO_LISTS
from plesio.serving.messages import ReplicaSettings, ReplicaStatus
from plesio.serving.service import ModelService
from plesio.training.followers import downloader, notices
from plesio.training.followers.access import announce
from plesio.training.launch import run_lock
from plesio.training.launch.supervisor import bind_pair
from plesio.wire import server
from tests.followed_by_hand import TOKEN, HandRun


def build() -> nn.Module:
    return nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))


@pytest.fixture
def run(tmp_path: Path, one_thread: None) -> Iterator[HandRun]:
    run = HandRun(tmp_path, build())
    yield run
    for weights in run.followers:
        weights.close()
    run.stop()


def test_a_forgotten_eval_gets_a_warning(run: HandRun, capsys: pytest.CaptureFixture[str]) -> None:
    run.follow(build().eval())
    assert "training mode" not in capsys.readouterr().err
    run.follow(model := build())
    assert "model.1 (BatchNorm1d) is in training mode" in capsys.readouterr().err and model.training


def test_only_a_follower_that_is_never_updated_gets_a_warning(
    run: HandRun, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(notices, "UNUSED_S", 0.05)
    older = set(threading.enumerate())
    updated, closed, _ = (run.follow(build().eval()) for _ in range(3))
    updated.update()
    closed.close()
    watchers = [thread for thread in set(threading.enumerate()) - older if thread.name == "plesio-unused"]
    run.step()
    wait_for(lambda: not any(thread.is_alive() for thread in watchers), "the end of the watch")
    assert capsys.readouterr().err.count(f"the models still have version 0 of {run.address},") == 1


def test_a_plain_wait_in_a_coroutine_gets_one_warning(
    run: HandRun, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def wait() -> None:
        for _ in range(3):
            weights.wait(1.0)

    monkeypatch.setattr(notices, "BLOCKED_S", 0.0)
    weights = run.follow(build().eval())
    weights.wait(0.1)
    assert "blocks" not in capsys.readouterr().err
    asyncio.run(wait())
    assert len(re.findall(r"at \S+test_follow_mistakes.py:\d+ blocks the event loop", capsys.readouterr().err)) == 1


def test_an_async_loop_over_the_versions_lets_other_coroutines_run(run: HandRun) -> None:
    async def collect() -> None:
        async for version in weights:
            await seen.put(version)

    async def scenario() -> None:
        loop = asyncio.create_task(collect())
        for number in range(3):
            assert await seen.get() == number
            async with weights.pinned() as version:
                assert version == number
            await asyncio.to_thread(run.step)
        await asyncio.to_thread(run.finish)
        await loop

    weights, seen = run.follow(build().eval()), asyncio.Queue[int]()
    asyncio.run(asyncio.wait_for(scenario(), 60))
    assert weights.finished


def test_an_async_update_waits_for_a_generator_that_was_begun_in_the_loops_executor(run: HandRun) -> None:
    def stream() -> Iterator[int]:
        with weights.pinned() as version:
            yield version

    async def scenario() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        await asyncio.to_thread(next, pieces := stream())
        run.step()
        assert await weights.wait_async()
        update = asyncio.create_task(weights.update_async())
        assert not (await asyncio.wait([update], timeout=0.2))[0]
        await asyncio.to_thread(list, pieces)
        assert await update and weights.version == 1

    weights = run.follow(build().eval())
    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_arguments_of_the_wrong_kind_get_their_own_advice() -> None:
    model: Any = build()
    cases = {"HOST:PORT first": (model, "r"), "Module itself": ("r", model.state_dict()), "as token=": ("r", model, "abc")}
    for words, arguments in cases.items():
        with pytest.raises(UserError, match=words):
            plesio.follow(*arguments, timeout_s=0)


def test_a_folder_with_another_purpose_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("runs/rent/run.json", "runs/pool/lock", "runs/serve/serve.lock", "host/lock", "host/runs/a/run.json"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    cases = {
        "runs": "contains runs; did you mean runs/rent", "host": "contains runs; did you mean host/runs/a",
        "runs/pool": "is the folder of a pool", "runs/serve": "is the folder of `plesio serve`",
    }  # fmt: skip
    for name, words in cases.items():
        with pytest.raises(UserError, match=words):
            plesio.follow(name, timeout_s=10)
        with pytest.raises(UserError, match=words):
            serve._check(ReplicaSettings(model="a.py:A", follow=name))
    for name in ("rent", "runs/rnet"):  # such a run may still begin, so `follow` waits for it
        with pytest.raises(UserError, match="contains no run.*did you mean runs/rent"):
            plesio.follow(name, timeout_s=0)


@pytest.mark.parametrize("no_lists", ["", NO_LISTS], ids=["with a database", "without"])
def test_the_address_of_a_pool_is_refused(no_lists: str) -> None:
    def ignore(*_: object) -> None:
        pass

    async def follow_a_pool() -> None:  # a pool's handshake is that of this server
        pool = await server.serve(
            listener, token=TOKEN, on_channel=ignore, on_message=ignore, on_close=ignore, no_lists=no_lists
        )
        try:
            await asyncio.to_thread(plesio.follow, f"127.0.0.1:{pool.address[1]}", token=TOKEN, timeout_s=60)
        finally:
            await pool.close()

    listener, silent = bind_pair("127.0.0.1", 0)  # so no other test's server answers on the next port
    with listener, silent, pytest.raises(UserError, match="is a pool"):
        asyncio.run(follow_a_pool())


@pytest.mark.parametrize("by_folder", [False, True])
def test_a_normal_end_is_no_trouble(run: HandRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_folder: bool) -> None:
    said, say = list[str](), downloader.Downloader._say
    monkeypatch.setattr(downloader.Downloader, "_say", lambda self, text: said.append(text) or say(self, text))
    (tmp_path / "run.json").write_bytes(msgspec.json.encode(run.spec))
    announce(tmp_path, "127.0.0.1", run.port - 1, TOKEN, "")
    name = tmp_path if by_folder else run.address
    with run_lock.holding(tmp_path, "", print, False), plesio.follow(name, token=TOKEN, timeout_s=60):
        said.clear()
        run.step()
        run.finish()
        wait_for(lambda: said, "the downloader has seen the end of the connection")
        assert said == [""]


def test_a_refusal_does_not_end_the_next_downloader(run: HandRun, monkeypatch: pytest.MonkeyPatch) -> None:
    first, _, said = run.follow(), run.follow(), list[str]()
    monkeypatch.setattr(downloader.Downloader, "_say", lambda self, text: said.append(text))
    monkeypatch.setattr(server, "proof", lambda *_: b"of a stranger")
    first.close()
    wait_for(lambda: sum("refused the token" in text for text in said) > 1, "the second follower tries again")


def test_a_server_says_once_that_its_trouble_is_over() -> None:
    said, unused = list[str](), cast(Any, None)

    async def report() -> None:
        service = ModelService(ReplicaSettings(model="m", follow="r"), 2, unused, said.append)
        for trouble in ("", "the run is away", "", ""):
            for replica in service.replicas.values():
                service._on_status(replica, ReplicaStatus(("1.5",), trouble, 0))

    asyncio.run(report())
    assert said == ["still serving version 1.5: the run is away", "the run's versions arrive again"]
