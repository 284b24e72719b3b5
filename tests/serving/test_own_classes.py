"""Ordinary mistakes in a class that is served or mapped, and which of its modules follow a run."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any

import msgspec
import pytest
import torch
from torch import nn
from torch.jit._freeze import freeze as jit_freeze
from torch.jit._script import script as jit_script  # its public name ended with torch 2.16

from plesio.batch import work
from plesio.cli import cert
from plesio.errors import ModelMismatch, TlsRefused, UserError
from plesio.serving import loading
from plesio.serving.messages import ReplicaSettings
from plesio.serving.replica import NewVersions
from plesio.training.followers.access import announce
from plesio.training.launch import run_lock
from plesio.wire import tls, token_file
from tests.followed_by_hand import TOKEN, HandRun
from tests.serving.servers import SERVED, serve

pytestmark = pytest.mark.usefixtures("one_thread")
OWN = f"{__name__}:Own"
GLOBAL = nn.Sequential(nn.Dropout())


class Own:
    attributes: dict[str, Any] = {}

    def setup(self) -> None:
        vars(self).update(self.attributes)

    def __call__(self, record: object) -> object:
        return record


def uses_global(record: Any) -> Any:
    return GLOBAL(record)


async def coroutine(self: Own) -> None:
    pass


def generator(self: Own) -> Iterator[None]:
    yield


async def async_generator(self: Own) -> Any:
    yield


def mapped(name: str, id: object) -> Any:
    """Return what a worker reports before a map begins."""
    return work.check(name, False, "jsonl", [str(id)])


def test_a_web_app_is_refused_as_such() -> None:
    with pytest.raises(UserError, match="is a web app"):
        loading.load(ReplicaSettings(model="fastapi:FastAPI"))


@pytest.mark.filterwarnings("error", "ignore::ResourceWarning")  # the garbage of earlier tests can cause these
@pytest.mark.parametrize("setup", [coroutine, generator, async_generator, lambda self: coroutine(self)])
def test_a_setup_whose_body_would_not_run_is_refused(setup: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(Own, "setup", setup)
    with pytest.raises(UserError, match=r"Own\.setup .*write an ordinary function") as refusal:
        loading.load(ReplicaSettings(model=OWN))
    assert mapped(OWN, tmp_path)[0] == str(refusal.value)


@pytest.mark.parametrize(
    ("value", "named"),
    [
        (nn.Sequential(nn.ReLU(), nn.Dropout()), "self.x.1 (Dropout)"),
        ({"a": nn.BatchNorm2d(1)}, "self.x['a'] (BatchNorm2d)"),
        ([nn.LSTM(1, 1, 2, dropout=0.5)], "self.x[0] (LSTM)"),
        (nn.Sequential(nn.Dropout(), nn.BatchNorm1d(1)).eval(), ""),
        (nn.Sequential(nn.Linear(1, 1), nn.LayerNorm(1), nn.Dropout(0.0), nn.InstanceNorm1d(1), nn.LSTM(1, 1)), ""),
    ],
)
def test_only_a_layer_that_depends_on_the_training_mode_gets_a_warning(
    value: Any, named: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(Own, "attributes", {"x": value})
    warning = loading.load(ReplicaSettings(model=OWN)).warning
    assert named in warning and ".eval()" in warning if named else not warning
    assert mapped(OWN, tmp_path)[2] == warning


def test_the_global_model_of_a_function_gets_the_warning(tmp_path: Path) -> None:
    assert "GLOBAL.0 (Dropout)" in mapped(f"{__name__}:uses_global", tmp_path)[2]


@pytest.mark.filterwarnings("ignore:`torch.jit")
def test_follow_skips_modules_without_weights_and_names_the_attributes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def follow(**attributes: Any) -> str:
        monkeypatch.setattr(Own, "attributes", attributes)
        settings = ReplicaSettings(model=OWN, follow=run.address, follow_token=TOKEN)
        loaded = loading.load(settings)
        versions = NewVersions(loaded, settings)
        versions.start()
        versions.close()
        unused.append(versions.unused_notice())
        assert "initial weights" in versions.untrained_notice()  # this run takes no step
        return versions.frozen_notice()

    first, third, own = nn.Linear(2, 2), nn.Linear(3, 3), [nn.Linear(2, 2), nn.Linear(3, 3)]
    run, unused = HandRun(tmp_path, first, nn.MSELoss(), third), list[str]()
    try:
        run.commit()
        follow(act=nn.Sigmoid(), model=own[0])
        assert torch.equal(own[0].weight, first.weight)
        own[0].register_load_state_dict_post_hook(lambda layer, _: setattr(layer.bias, "data", 2 * layer.bias.data))
        follow(model=own[0])
        assert torch.equal(own[0].bias, 2 * first.bias)
        with torch.inference_mode():
            warm = nn.Linear(2, 2)
        assert not follow(model=warm)
        assert "cannot update self.other" in follow(model=warm, other=jit_freeze(jit_script(own[1].eval())))
        assert torch.equal(warm.weight, first.weight)
        follow(model=own[0], loss=nn.MSELoss(), other=own[1])  # this run counts a module without weights
        assert torch.equal(own[1].weight, third.weight) and not unused[-1]
        follow(model=own[0], heads={"other": own[1]})
        assert "updates only self.model, and not 1 of the run's models" in unused[-1]
        assert "self.model is model 1; assign them in the order of `run.prepare`" in unused[-1]
        with pytest.raises(ModelMismatch, match=r"lacks weight of model 2;.* self.model is model 1, self.head is model 2"):
            follow(act=nn.Sigmoid(), model=own[0], head=nn.Linear(1, 1))
        with pytest.raises(UserError, match="found no model"):
            follow(act=nn.Sigmoid(), models=own)
    finally:
        run.stop()


class Towers:
    def setup(self) -> None:
        self.item, self.user = (nn.utils.weight_norm(nn.Linear(2, 2)) for _ in range(2))
        self.lock = Lock()
        self.user.register_forward_hook(self.hook)
        self.item.register_forward_hook(partial(self.hook, "item"))

    def hook(self, *_: object) -> None: ...

    def __call__(self, record: object) -> object:
        return record


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_follow_copies_modules_with_hooks_and_names_the_order_of_equal_ones(tmp_path: Path) -> None:
    (trained := Towers()).setup()
    run = HandRun(tmp_path, trained.item, trained.user)
    try:
        run.commit()
        settings = ReplicaSettings(model=f"{__name__}:Towers", follow=run.address, follow_token=TOKEN)
        versions = NewVersions(loaded := loading.load(settings), settings)
        versions.start()
        versions.close()
    finally:
        run.stop()
    assert torch.equal(loaded.modules[1](torch.ones(2)), trained.user(torch.ones(2)))
    assert "self.item is model 1, self.user is model 2" in versions.order_notice()


@pytest.mark.slow
def test_a_restarted_replica_does_not_switch_to_another_run_unnoticed(tmp_path: Path) -> None:
    run, spec = HandRun(tmp_path, nn.Sequential(nn.Linear(64, 64))), tmp_path / "run.json"
    try:
        run.commit()
        spec.write_bytes(msgspec.json.encode(run.spec))
        announce(tmp_path, "127.0.0.1", run.port - 1, TOKEN, "")
        words = f"{SERVED}:Careless --follow {tmp_path} --replicas 2"
        with run_lock.holding(tmp_path, "", print, False), serve(tmp_path, words) as served:
            terminal, pids = served.terminal, [served.pid(f"replica-{number}") for number in range(2)]
            assert terminal.text().count("self.noise (Dropout)") == 1
            (tmp_path / "new.json").write_bytes(msgspec.json.encode(msgspec.structs.replace(run.spec, started_unix_s=1.0)))
            (tmp_path / "new.json").replace(spec)
            os.kill(pids[1], signal.SIGKILL)
            terminal.wait_for("replica-1 gets no requests: it follows a new run", terminal.output)
            assert [row["state"] for row in served.replicas()] == ["ready", "differs"]
            os.kill(pids[0], signal.SIGKILL)
            terminal.wait_for("the two models differ in: the run", terminal.output)
    finally:
        run.stop()


@pytest.mark.slow
def test_the_only_replica_starts_again_after_the_end_of_a_run_that_it_followed_by_address(tmp_path: Path) -> None:
    cert.make(tmp_path, ["a"], ["b"], 1)
    files = tls.load(f"{tmp_path}/a.pem,{tmp_path}/a-key.pem,{tmp_path}/ca.pem", serves=True)
    run = HandRun(tmp_path, nn.Sequential(nn.Linear(64, 64)), tls=files)
    try:
        run.step()
        run.commit()
        token_file.write(tmp_path / "token", TOKEN)
        with pytest.raises(TlsRefused, match="--follow-tls"):
            loading.follow_run(ReplicaSettings(model=OWN, follow=run.address, follow_token=TOKEN))
        options = f"--follow {run.address} --follow-token-file token --follow-tls b.pem,b-key.pem,ca.pem"
        with serve(tmp_path, f"{SERVED}:Linear {options}") as served:
            version = served.replicas()[0]["version"]
            run.stop()
            os.kill(served.pid("replica-0"), signal.SIGKILL)
            served.wait_until_ready(restarts=1)
            assert served.replicas()[0]["version"] == version == "1.1"
    finally:
        run.stop()


def test_a_followed_run_needs_its_token_and_its_files_need_a_run(tmp_path: Path, typed_in: Any) -> None:
    assert "name the run with --follow" in typed_in(tmp_path, "serve", f"{SERVED}:Linear", "--follow-tls", "a,b,c", code=2)
    assert "--follow-token-file" in typed_in(tmp_path, "serve", f"{SERVED}:Linear", "--follow", "127.0.0.1:1", code=2)


def test_a_restarted_replica_has_the_same_weights_but_draws_other_numbers(tmp_path: Path) -> None:
    with serve(tmp_path, f"{SERVED}:Draws") as served:
        status, first = served.ask("/predict", 1)
        os.kill(served.pid("replica-0"), signal.SIGKILL)
        served.wait_until_ready(restarts=1)
        _, second = served.ask("/predict", 1)
    assert status == 200 and first["version"] == second["version"] and first["result"] != second["result"]
