"""Followers of a real synchronizer over real sockets. `python -m chaos followers` adds kills and more strategies."""

from __future__ import annotations

import contextlib
import importlib
import itertools
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.jit._freeze import freeze as jit_freeze
from torch.jit._script import script as jit_script  # its public name ended with torch 2.16
from torch.nn.utils import parameters_to_vector

import plesio
from chaos import followers
from chaos.followed_script import build, fingerprint, read_versions
from chaos.run_processes import Command
from chaos.tcp_relay import Cut, Relay
from chaos.waiting import wait_for
from plesio.cli.follow import write_checkpoint
from plesio.errors import ModelMismatch, TlsRefused, TokenRefused, UserError, WireError
from plesio.records import Contribution, Version
from plesio.training import protocol as m
from plesio.training.core import stimuli as s
from plesio.training.followers import loading, messages, service, shared
from plesio.training.followers.access import announce
from plesio.training.launch import run_lock
from plesio.training.reports import follower_values
from plesio.training.synchronizer.outer_state import snapshot_name
from plesio.training.tensors import buffers
from plesio.wire import blocking, tls
from plesio.wire.resumable import MessagePart
from tests.followed_by_hand import TOKEN, HandRun
from tests.unit.training.test_changed_models import WithExtraState

Start = Callable[..., HandRun]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, one_thread: None) -> Iterator[Start]:
    monkeypatch.setattr(service, "CAPTURE_SHARE", 1.0)
    runs: list[HandRun] = []
    yield lambda *models, **options: runs.append(HandRun(tmp_path, *models, **options)) or runs[-1]
    for run in runs:
        for weights in run.followers:
            weights.close()
        run.stop()


@contextlib.contextmanager
def relayed(run: HandRun) -> Iterator[tuple[Relay, int]]:
    with contextlib.closing(Relay(("127.0.0.1", run.port))) as relay:
        yield relay, int(relay.address.rpartition(":")[2])


def zeros(width: int = 8, layers: int = 3) -> nn.Module:
    """A model in which each value is the number of its version, if the run adds 1 in each round."""
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model


def flat(model: nn.Module) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach()


def values(model: nn.Module) -> list[float]:
    return flat(model).unique().tolist()


def reach(weights: Any, number: int, **options: Any) -> None:
    while weights.version != number:
        assert weights.wait(60, **options) and weights.update(**options)


@pytest.mark.parametrize("updates", [200, pytest.param(10_000, marks=[pytest.mark.slow, pytest.mark.acceptance])])
def test_no_step_of_another_thread_sees_two_versions(start: Start, updates: int) -> None:
    run, model, over = start(zeros()), zeros(), threading.Event()
    weights = run.follow(model)

    def use() -> set[int]:
        seen = set()
        while not over.is_set():
            with weights.pinned() as version:
                for layer in model:
                    assert layer.weight.unique().tolist() == layer.bias.unique().tolist() == [version]
                    time.sleep(0.0005)
            seen.add(version)
        return seen

    with ThreadPoolExecutor() as threads:
        users = [threads.submit(use) for _ in range(2)]
        try:
            for _ in range(updates):
                reach(weights, run.step())
        finally:
            over.set()
    assert all(len(user.result()) > 1 for user in users) and values(model) == [updates]
    with weights.pinned(), pytest.raises(UserError, match="inside"):
        weights.update()


def test_a_model_inside_autocast_computes_with_the_new_version(start: Start) -> None:
    run, model = start(zeros(layers=1)), zeros(layers=1)
    weights = run.follow(model)
    with torch.no_grad(), torch.autocast("cpu"):
        for version in (1, 2):
            reach(weights, run.step())
            assert model(torch.zeros(8)).tolist() == [version] * 8


def test_a_follower_loads_the_runs_extra_state(start: Start) -> None:
    start(zeros(), nn.Sequential(WithExtraState(7))).follow(nn.Identity(), nn.Sequential(layer := WithExtraState(1)))
    assert layer.scale == 7 and layer.mean.tolist() == [7, 7]


def test_a_follower_names_the_part_of_a_wrapper_that_fits(start: Start) -> None:
    with pytest.raises(ModelMismatch, match="give plesio only its part 'net'"):
        start(zeros()).follow(nn.ModuleDict({"net": zeros()}))


def test_a_follower_keeps_the_sums_of_its_own_metric(start: Start) -> None:
    trained, model = zeros(), zeros()
    for owner in (trained, model):
        owner.add_module("score", metric := importlib.import_module("torchmetrics").MeanMetric())
        metric.persistent(True)
    metric.update(3.0)
    start(trained).follow(model)
    assert metric.compute() == 3.0


def test_a_follower_refuses_values_that_it_cannot_load(start: Start) -> None:
    run = start(WithExtraState(7, torch.uint8))
    with pytest.raises(ModelMismatch, match="must not consist of bytes"):  # the module could unpickle them
        run.follow(WithExtraState(1, torch.uint8))
    run.follow(WithExtraState(7, torch.uint8))
    hooked: Any = WithExtraState(7, torch.uint8)
    hooked.register_state_dict_post_hook(lambda _, state, *__: state.update(weight=state["weight"].detach().clone()))
    with pytest.raises(ModelMismatch, match="cannot load the run's weight"):
        run.follow(hooked)


@pytest.mark.parametrize("assign", [False, True])
def test_the_next_version_restores_frozen_weights_that_the_program_has_replaced(start: Start, assign: bool) -> None:
    trained, model = nn.Linear(2, 2), nn.Linear(2, 2)
    trained.bias.requires_grad_(False)
    weights = (run := start(trained)).follow(model)
    model.load_state_dict(nn.Linear(2, 2).state_dict(), assign=assign)
    reach(weights, run.step())
    assert torch.equal(model.bias, trained.bias)


def test_a_follower_calls_the_hooks_of_load_state_dict_with_each_version(start: Start) -> None:
    def convert(layer: Any, _keys: object) -> None:
        layer.cached = layer.weight.detach().clone()
        layer.bias.data *= 2

    trained, model = nn.Linear(2, 2), nn.Sequential(layer := nn.Linear(2, 2))
    trained.bias.requires_grad_(False)
    layer.register_load_state_dict_post_hook(convert)
    weights = (run := start(nn.Sequential(trained))).follow(model)
    reach(weights, run.step())
    assert torch.equal(vars(layer)["cached"], layer.weight) and torch.equal(layer.bias, 2 * trained.bias)


def test_an_interrupted_update_leaves_a_whole_version(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    run, model, copy = start(zeros()), zeros(), loading.copy
    weights = run.follow(model)

    def interrupted(pairs: Any) -> None:
        monkeypatch.setattr(loading, "copy", copy)
        copy(pairs[:2])
        raise KeyboardInterrupt

    monkeypatch.setattr(loading, "copy", interrupted)
    with pytest.raises(KeyboardInterrupt):
        reach(weights, run.step())
    assert values(model) == [weights.version] == [1]


@pytest.mark.parametrize("versions", [40, pytest.param(1000, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("codec", "dtype"), [("none", torch.bfloat16), ("int8", torch.float32)], ids=str)
def test_changes_are_small_and_the_weights_do_not_drift(start: Start, codec: str, dtype: Any, versions: int) -> None:
    run, model, step = start(nn.Linear(99, 99).to(dtype), codec=codec), nn.Linear(99, 99).to(dtype), 2e-5
    weights, outer, first = run.follow(model), run.server.outer, flat(model)
    for _ in range(versions):
        reach(weights, run.step(torch.empty_like(first).uniform_(-step, step)))
        assert torch.equal(flat(model), outer.shadow)
        assert (flat(model) - outer.theta).abs().max() <= (0 if codec == "none" else step / 127)
    assert not torch.equal(flat(model), first)
    assert run.sent_bytes() < first.nbytes * (1 + 0.3 * versions)


def test_a_follower_takes_committed_versions_and_goes_back_with_the_run(start: Start) -> None:
    run, model = start(zeros()), zeros()
    weights = run.follow(model)
    run.step()
    committed = run.commit()
    reach(weights, run.step())
    assert weights.update(committed=True) and values(model) == [weights.version] == [1]
    assert weights.update() and values(model) == [2]
    assert not weights.update() and not weights.wait(0.05)
    run.load(2, committed)
    reach(weights, 1)
    assert values(model) == [1] and weights.lineage == 2
    run.step(5.0)
    reach(weights, run.commit().number, committed=True)
    assert values(model) == [6] and len(run.server.followers.links) == 1


def test_the_last_update_brings_the_runs_result_even_if_it_is_an_earlier_version(start: Start, tmp_path: Path) -> None:
    run, model = start(build(), codec="int4"), build()
    weights = run.follow(model)
    run.step(torch.randn_like(run.server.outer.theta))
    best = run.commit()
    reach(weights, run.step())
    run.finish(snapshot_name(best))
    assert list(weights)[-1] == 1 and weights.finished and not weights.trouble
    assert fingerprint(model.state_dict()) == fingerprint(load_file(tmp_path / "model.safetensors"))
    run.stop()
    assert not weights.update(committed=True)


def test_a_follower_says_so_if_another_run_has_the_finished_runs_folder(start: Start, tmp_path: Path, capsys: Any) -> None:
    run = start(zeros())
    (tmp_path / "run.json").write_bytes(msgspec.json.encode(run.spec))
    announce(tmp_path, "127.0.0.1", int(run.address.rpartition(":")[2]), TOKEN, "")
    with run_lock.holding(tmp_path, "", print, False), plesio.follow(tmp_path, zeros(), timeout_s=60) as weights:
        run.step()
        run.finish()
        assert list(weights) and weights.finished and not weights.trouble
        (tmp_path / "run.json").write_bytes(msgspec.json.encode(msgspec.structs.replace(run.spec, started_unix_s=1.0)))
        assert "now contains another run" in weights.trouble
        wait_for(lambda: weights.update() or "now contains another run" in capsys.readouterr().err, "the warning")


@pytest.mark.parametrize("finishes", [True, False])
def test_a_follower_says_so_if_its_link_leads_to_another_run(
    start: Start, tmp_path: Path, capsys: Any, finishes: bool
) -> None:
    run, link = start(zeros()), tmp_path / "latest"
    (tmp_path / "other").mkdir()
    for folder in tmp_path, tmp_path / "other":
        (folder / "run.json").write_bytes(msgspec.json.encode(run.spec))
    announce(tmp_path, "127.0.0.1", int(run.address.rpartition(":")[2]), TOKEN, "")
    link.symlink_to(tmp_path)
    with run_lock.holding(tmp_path, "", print, False), plesio.follow(link, zeros(), timeout_s=60) as weights:
        assert not weights.replaced
        link.unlink()
        link.symlink_to(tmp_path / "other")
        wait_for(lambda: (weights.update(), "now contains another run" in capsys.readouterr().err)[1], "the warning")
        if finishes:
            run.finish()
            assert list(weights)
        else:
            run.stop()
        wait_for(lambda: "now contains another run" in weights.trouble, "the follower names the link")


def test_a_follower_says_so_if_the_result_did_not_arrive(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "FAREWELL_S", 0.0)
    run = start(zeros(128))
    with relayed(run) as (relay, port):
        weights = run.follow(port=port, committed=True)
        (link,) = run.server.followers.links.values()
        wait_for(lambda: link.taken.is_set() and link.wake._waiters, "the run has nothing more to send")
        relay.to, relay.cut = ("127.0.0.1", 1), Cut("down", 0.5)
        wake = run.server.followers.wake  # no version is sent before the run's end, so the cut hits the result
        monkeypatch.setattr(run.server.followers, "wake", lambda: run.server.publisher.finished and wake())
        run.step()
        run.finish()
        wait_for(lambda: weights.finished, "the follower gives up")
    assert weights.version == 0 and "copy model.safetensors" in weights.trouble


def test_fifty_followers_share_one_connection_and_private_files(start: Start) -> None:
    run = start(zeros())
    all_weights = [run.follow(zeros()) for _ in range(50)]
    folder = all_weights[0]._shared.folder
    assert folder.parent.stat().st_mode & 0o777 == 0o700
    for _ in range(2):
        number = run.step()
        for weights in all_weights:
            reach(weights, number)
        assert len(run.server.channels) == 1
        all_weights.pop(0).close()  # the first one was the downloader
    for weights in all_weights:
        weights.close()
    assert not folder.exists()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_is_told_that_its_follower_gets_no_new_versions(start: Start) -> None:
    weights = start(build()).follow(build())
    if (pid := os.fork()) == 0:
        try:
            with pytest.raises(UserError, match="after a fork"):
                weights.pinned()
            os._exit("after a fork" not in weights.trouble)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0 and not weights.trouble


@pytest.mark.parametrize("deleted", ["*/*/newest.lock", "*/*/newest", "*/*/frozen-?*", "*/*/*", "*"])
def test_followers_go_on_after_a_cleaner_has_deleted_their_files(
    deleted: str, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(shared.VARIABLE, str(tmp_path / "followers"))
    source, *models = (nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4)) for _ in range(4))
    run = start(source)
    all_weights = [run.follow(model) for model in models[:2]]
    for path in list((tmp_path / "followers").glob(deleted)):
        shutil.rmtree(path, ignore_errors=True) if path.is_dir() else path.unlink(missing_ok=True)
    assert not all_weights[1].update()
    wait_for(all_weights[1]._shared.wanted, "the followers ask for their stream again")
    all_weights.append(run.follow(models[2]))
    all_weights.pop().close()
    for _ in range(2):
        number = run.step()
        for weights in all_weights:
            reach(weights, number)
    assert torch.equal(flat(models[0]), flat(models[1])) and torch.equal(models[2][0].weight, source[0].weight)
    wait_for(lambda: not all_weights[0].trouble and len(run.server.channels) == 1, "one follower downloads")


def test_a_new_follower_waits_on_if_the_weights_vanish_just_after_it_has_seen_them(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    def head(self: shared.SharedWeights, name: str) -> bytes:
        found = real(self, name)
        is_own = found and name == "newest" and threading.current_thread() is own
        return b"" if is_own and next(reads) == 2 else found

    real, own, reads = shared.SharedWeights.head, threading.current_thread(), itertools.count(1)
    run = start(source := nn.Linear(4, 4))
    monkeypatch.setattr(shared.SharedWeights, "head", head)
    run.follow(model := nn.Linear(4, 4))
    assert torch.equal(flat(model), flat(source))


def test_after_a_cleaner_a_committed_update_still_replaces_a_newer_version(start: Start) -> None:
    run, model = start(zeros()), zeros()
    weights = run.follow(model, committed=True)
    reach(weights, run.step(), committed=False)
    (weights._shared.folder / "committed").unlink()
    assert weights.update() and values(model) == [0]


def test_a_follower_keeps_the_result_after_a_cleaner(start: Start) -> None:
    run, model = start(zeros()), zeros()
    weights = run.follow(model, timeout_s=60)
    run.step()
    run.finish()
    wait_for(lambda: not weights.update() and weights.finished, "the result arrives")
    run.stop()
    assert not weights.update(committed=True) and not weights.trouble
    weights._downloader.stopping.set()  # or it could restore one file from the other
    weights._downloader.join(60)
    for stream in ("newest", "committed"):
        (weights._shared.folder / stream).unlink(missing_ok=True)
    assert not weights.update() and not weights.update(committed=True) and weights.finished


def test_a_follower_ends_if_a_cleaner_has_deleted_the_result_that_another_one_got(start: Start) -> None:
    run = start(zeros())
    quick, slow = run.follow(zeros()), run.follow(zeros())
    run.step()
    run.finish()
    wait_for(lambda: not quick.update() and quick.finished, "the result arrives")
    wait_for(lambda: slow._downloader.over, "the other follower sees the result")
    run.stop()
    quick.close()
    (slow._shared.folder / "newest").unlink()
    assert not slow.wait(60) and slow.finished and "copy model.safetensors" in slow.trouble


def test_a_loop_ends_when_its_follower_is_closed(start: Start) -> None:
    weights = start(zeros()).follow(zeros())
    versions = iter(weights)
    next(versions)
    weights.close()
    assert list(versions) == []
    with pytest.raises(UserError, match="is closed"):
        list(weights)


def test_frozen_weights_are_not_read_behind_a_link(start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_and_plant(self: shared.SharedWeights, stream: Any) -> Any:
        found = real(self, stream)
        if not (root := self.folder.parent).is_symlink():
            root.symlink_to(root.rename(tmp_path / "of another user"))
        return found

    monkeypatch.setenv(shared.VARIABLE, str(tmp_path))
    source, model = (nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4)) for _ in range(2))
    run, real = start(source), shared.SharedWeights.read
    monkeypatch.setattr(shared.SharedWeights, "read", read_and_plant)
    with pytest.raises(UserError, match="not a private folder"):
        run.follow(model)
    assert not torch.equal(model[0].weight, source[0].weight)


def test_a_folder_that_others_can_read_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(shared.VARIABLE, str(tmp_path))
    shared.private_root().chmod(0o755)
    with pytest.raises(UserError, match="not a private folder"):
        plesio.follow("127.0.0.1:1", token=TOKEN)


@pytest.mark.slow
def test_a_suspended_downloader_is_replaced(start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run, log = start(build()), tmp_path / "log"
    other = followers.forker().Process(target=followers.follow, args=(run.address, TOKEN, log, True))
    other.start()
    try:
        wait_for(log.exists, "the other process follows")
        weights = run.follow(build())
        os.kill(other.pid, signal.SIGSTOP)
        monkeypatch.setattr(shared, "STALLED_S", 0.5)
        reach(weights, run.step())
        reach(weights, run.step())
        os.kill(other.pid, signal.SIGCONT)
        wait_for(lambda: (1, 2) in read_versions(log) and len(run.server.channels) == 1, "the other one gives way")
    finally:
        other.kill()


@pytest.mark.parametrize("missed", [2, 12])
def test_a_follower_that_was_cut_off_keeps_its_weights_and_catches_up(start: Start, missed: int) -> None:
    run, model = start(zeros(128), codec="int8"), zeros(128)
    with relayed(run) as (relay, port):
        weights = run.follow(model, port=port)
        to, relay.to, relay.cut = relay.to, ("127.0.0.1", 1), Cut("down", 0.5)
        run.step()
        wait_for(lambda: "does not answer" in weights.trouble, "the follower notices the cut")
        for _ in range(missed - 1):
            run.step()
        assert not weights.update() and values(model) == [0] and not weights.log(loss=1.0)
        before_bytes, relay.to = run.sent_bytes(), to
        reach(weights, missed)
        assert torch.equal(flat(model), run.server.outer.shadow) and not weights.trouble
        assert run.sent_bytes() - before_bytes < min(1.05, 0.3 * missed) * flat(model).nbytes


def test_followers_that_read_nothing_delay_no_version_and_hold_few_images(start: Start) -> None:
    run, stuck = start(zeros(2100, 1), codec="int8"), []
    weights, links = run.follow(), run.server.followers.links
    for count in range(1, 2 * service.IMAGES):
        stuck.append(blocking.connect("127.0.0.1", run.port, TOKEN, "follower", kind="bulk"))
        stuck[-1].send(messages.encode(messages.FollowRun({"newest": None})))
        assert stuck[-1].ready(60), count
        reach(weights, run.step())
    held = {id(link.sending) for link in list(links.values()) if len(link.sending) > 16 << 20}
    assert 1 <= len(held) <= service.IMAGES and len(run.server.followers.histories["newest"].changes) <= 4
    for channel in stuck:
        channel.close()


@pytest.mark.parametrize(("change", "copies"), [(0.0, 1), (1.0, service.IMAGES)])
def test_followers_that_read_nothing_hold_few_copies_of_frozen_parameters(start: Start, change: float, copies: int) -> None:
    run = start(nn.Sequential(zeros(3000, 1).requires_grad_(False), zeros(2, 1)))
    followers, outer = run.server.followers, run.server.outer
    with contextlib.ExitStack() as stack:
        for count in range(1, 2 * service.IMAGES):
            stuck = stack.enter_context(
                contextlib.closing(blocking.connect("127.0.0.1", run.port, TOKEN, "follower", kind="bulk"))
            )
            stuck.send(messages.encode(messages.FollowRun({"newest": None})))
            wait_for(lambda n=count: sum(bool(x.pinned) for x in list(followers.links.values())) == n, "an image", 60)
            outer.buffers.update({name: tensor + change for name, tensor in buffers.frozen(outer.buffers).items()})
            run.step()
        assert len({id(link.pinned) for link in list(followers.links.values())}) == copies


def test_frozen_parameters_travel_once(start: Start) -> None:
    source, model = (nn.Sequential(nn.Linear(256, 256).requires_grad_(False), nn.Linear(4, 4)) for _ in range(2))
    run = start(source)
    weights = run.follow(model)
    for _ in range(5):
        reach(weights, run.step())
    run.load(2, run.commit())
    reach(weights, run.step())
    assert torch.equal(model[0].weight, source[0].weight) and run.sent_bytes() < 1.1 * source[0].weight.nbytes


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_models_may_be_compiled_frozen_and_of_another_type(start: Start, device: str) -> None:
    source = build()
    run = start(source, zeros())
    with torch.inference_mode():
        second = zeros()
    first = build().requires_grad_(False).to(device, torch.bfloat16)
    place = first[0].weight.data_ptr()
    reach(run.follow(torch.compile(first, backend="eager"), second), run.step())
    assert torch.equal(first[3].weight.cpu(), (source[0].weight + 1).bfloat16()) and values(second) == [1]
    assert first[0].weight.data_ptr() == place and run.follow(build()).version == 1


def test_another_model_is_refused_with_names_and_left_unchanged(start: Start) -> None:
    run, tied, wide = start(zeros()), zeros(), zeros()
    run.step()
    tied[1].weight, wide[2] = tied[0].weight, zeros(9)[0]
    cases = {
        "the model lacks 2.weight": zeros(layers=2), "the run lacks 3.weight": zeros(layers=4),
        r"2.weight has the shape \(9, 9\), but \(8, 8\)": wide, "1.weight is tied to 0.weight": tied,
    }  # fmt: skip
    for words, model in cases.items():
        with pytest.raises(ModelMismatch, match=words):
            run.follow(model)
        assert values(model) == [0]


@pytest.mark.filterwarnings("ignore:`torch.jit")
def test_a_frozen_torchscript_copy_is_refused_but_an_identity_skips_a_model(start: Start) -> None:
    run, frozen = start(zeros(), zeros()), jit_freeze(jit_script(zeros().eval()))
    version = run.step()
    for models in ([frozen], [zeros(), frozen], [torch.nn.Identity()]):
        with pytest.raises(ModelMismatch, match="the model lacks 0.weight"):
            run.follow(*models)
    reach(run.follow(torch.nn.Identity(), second := zeros()), version)
    assert values(second) == [1]


def test_a_missing_run_or_token_is_explained(start: Start, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="contains no run"):
        plesio.follow(tmp_path / "typo", timeout_s=0)
    for wrong in ("http://trainer:7700", __file__):
        with pytest.raises(UserError, match="name the run's folder, or its address"):
            plesio.follow(wrong, timeout_s=0)
    with pytest.raises(UserError, match="requires a token"):
        plesio.follow("trainer:7700")
    with pytest.raises(UserError, match="write token_file= instead"):
        plesio.follow("trainer:7700", token=__file__, timeout_s=0)
    with pytest.raises(UserError, match="no weights of 127.0.0.1:1 arrived"):
        plesio.follow("127.0.0.1:1", token=TOKEN, timeout_s=0.1)
    with pytest.raises(TokenRefused, match="follow-token"):
        start(zeros()).follow(token="the-learners-token")


def test_a_run_with_tls_needs_a_certificate(start: Start, tmp_path: Path, typed_in: Any) -> None:
    typed_in(tmp_path, "cert", ".", "--host", "a", "--node", "b")
    run = start(zeros(), tls=tls.load("a.pem,a-key.pem,ca.pem", serves=True))
    weights = run.follow(zeros(), tls="b.pem,b-key.pem,ca.pem")
    reach(weights, run.step())
    assert weights.log(loss=1.0)
    with pytest.raises(TlsRefused):
        run.follow(zeros())


def test_a_reader_of_the_checkpoints_always_finds_a_complete_one(tmp_path: Path) -> None:
    def write(version: int) -> None:
        files = dict.fromkeys(["model.safetensors", "../../escaped"], bytes([version]) * 100_000)
        write_checkpoint(tmp_path / "out", version % 7, files, keep=50 if version < 40 else 2)

    (tmp_path / "out").mkdir()
    write(0)
    with ThreadPoolExecutor() as threads:
        writer = threads.submit(lambda: [write(version) for version in range(1, 40)])
        while not writer.done():
            data = (tmp_path / "out/model.safetensors").read_bytes()
            assert len(data) == data.count(data[0]) == 100_000
    write(40)
    assert sorted(os.listdir(tmp_path / "out")) == [
        "000040-version-4",
        "000041-version-5",
        "latest",
        "model.safetensors",
    ]
    assert os.listdir(tmp_path) == ["out"]


@pytest.mark.slow
def test_from_pretrained_reads_the_folder_of_plesio_follow(start: Start, tmp_path: Path, typed_in: Any) -> None:
    from transformers import AutoModelForCausalLM, GPT2Config

    source = AutoModelForCausalLM.from_config(GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=1))
    source.generation_config.max_new_tokens = 3
    run = start(source)
    run.step()
    (tmp_path / "t").touch(0o600)
    (tmp_path / "t").write_text(TOKEN)
    assert (
        typed_in(tmp_path, "follow", run.address, "--token-file", "t", "--out", "o", "--once", "--json")["version"] == 1
    )
    for folder in ("o", "o/latest"):
        found = AutoModelForCausalLM.from_pretrained(folder)
        assert torch.equal(flat(found), flat(source) + 1) and found.generation_config.max_new_tokens == 3
    assert "would replace it" in typed_in(tmp_path, "follow", run.address, "--out", "o/latest", code=2)


def test_hostile_reports_neither_fill_the_disk_nor_break_the_page(tmp_path: Path) -> None:
    for version in range(800):
        follower_values.add(tmp_path, version, {f"{n:064}": 1.7e308 * (-1) ** version for n in range(32)})
    follower_values.add(tmp_path, 1 << 53, {"nan": float("nan"), "huge": 9e29, "tiny": 5e-324, "small": 5e-323})
    assert (tmp_path / follower_values.FILE).stat().st_size <= follower_values.THIN_BYTES
    assert "huge" in follower_values.section(tmp_path)


def test_a_follow_token_cannot_push_vote_or_stop(tmp_path: Path) -> None:
    words = ["run", "--name", "r", "--learners", "1", "--strategy", "localsgd(every=1)", "-m", "chaos.followed_script"]
    command, folder = Command(f"follow-{os.getpid()}", [*words, "0.1"], tmp_path, {}), tmp_path / "runs/r"
    try:
        plesio.follow(folder, timeout_s=150).close()  # waits until the run begins
        wait_for(lambda: read_versions(tmp_path / "versions"), "the script has joined")
        address, token = (tmp_path / "access").read_text().split()
        port = int(address.rpartition(":")[2])
        for role, to in [("follower", port), *((role, port + i) for role in m.MAY_SEND for i in (0, 1))]:
            with pytest.raises(TokenRefused):
                blocking.connect("127.0.0.1", to, token, role, answer_s=60)
        first = Version(1, 0)
        for message in (
            m.SubscribeVersions("learner-0", 1, None), m.Push(Contribution("r", "learner-0", 1, 1, (first,), 1, 1)),
            m.StateUpload("learner-0", 1, first), MessagePart("1.1", 0, 0), m.Stopping(), s.AllEnded(),
            s.LossMeasured("learner-0", 1, first, 0.0, 0.0),
        ):  # fmt: skip
            with contextlib.closing(blocking.connect("127.0.0.1", port + 1, token, "follower", kind="bulk")) as channel:
                channel.send(m.encode(message))
                with pytest.raises(WireError, match="closed|reset"):
                    channel.receive()
        with plesio.follow(address, token_file=folder / "follow-token") as weights:
            for loss in (0.0, 1e3, 1e6, 1e9):  # from a learner, these losses would make the run go back
                assert weights.log({"own_score": 1.0}, loss=loss) and weights.wait(60) and weights.update()
        (tmp_path / "end").touch()
        assert command.end() == 0
    finally:
        command.kill_all()
    assert (
        "Evaluated" not in (folder / "events.jsonl").read_text() and "own_score" in (folder / "report.html").read_text()
    )
    with plesio.follow(folder, model := build()) as weights:
        assert list(weights) == [max(read_versions(tmp_path / "versions"))[1]] and weights.log(late_score=1.0)
    assert fingerprint(model.state_dict()) == fingerprint(load_file(folder / "model.safetensors"))
    assert "late_score" in (folder / "report.html").read_text()
