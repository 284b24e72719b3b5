"""`plesio up --ray` on real Ray clusters, whose nodes all run on this machine."""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import select
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.processes import command_line
from chaos.waiting import free_port, wait_for
from plesio.errors import UserError
from plesio.pool.placers import on_ray
from tests.pages import ROOT
from tests.placers.pools import Site, open_site, printed
from tests.serving.servers import Served

pytestmark = pytest.mark.engines
RECORDS = 50_000
NODE = (  # Ray only counts GPUs, so a node can declare one that does not exist
    "exec ray start --block --num-cpus 1 --num-gpus 1 --object-store-memory 80000000 --disable-usage-stats "
    "--min-worker-port 0 --max-worker-port 0 --dashboard-agent-listen-port 0"
)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with tempfile.TemporaryDirectory(dir="/tmp") as short, open_site(tmp_path) as site:  # for Ray's Unix sockets
        site.environment.pop("RAY_ADDRESS", None)
        site.environment |= {
            "RAY_TMPDIR": short, "RAY_health_check_period_ms": "1000", "RAY_memory_monitor_refresh_ms": "0",
            "PYTHONUNBUFFERED": "1", "SPT_NOENV": "1",  # otherwise Ray overwrites /proc/PID/environ with a title
        }  # fmt: skip
        yield site


def test_a_reader_can_follow_the_guide_and_the_local_cluster_ends_with_the_pool(site: Site) -> None:
    site.follow("ray.md")
    wait_for(lambda: not site.processes("trainer"), "all processes of Ray end")


@pytest.mark.parametrize("has_cluster", [False, True])
def test_an_actor_imports_nothing_from_the_pools_folder(site: Site, has_cluster: bool) -> None:
    """On another node, another user may have created a folder with this name."""
    if has_cluster:
        start_head(site)
    (site.folder / "msgspec.py").write_text(f"open({str(site.folder / 'ran')!r}, 'w')")
    up = site.up("--ray 1 --listen 0.0.0.0:0")
    wait_for(lambda: (site.folder / "ran").exists() or "ray-0: " in up.text(), "the actor starts", 300)
    assert not (site.folder / "ran").exists() and "Ray cannot run" not in up.text()


def start_head(site: Site, port: int = 0) -> int:
    """Start a cluster with one node, and return its port."""
    port = port or free_port()
    site.environment = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(16)} | site.environment
    head = f"{NODE} --head --port {port} --ray-client-server-port {port + 1} --include-dashboard false"
    printed(site.start(head, "head"), "Ray runtime started")
    site.environment["RAY_ADDRESS"] = f"127.0.0.1:{port}"
    return port


def test_a_local_cluster_with_too_few_gpus_is_refused(site: Site) -> None:
    up = site.up("--ray 1 --gpus-per-worker 99 --listen 127.0.0.1:0")
    assert up.process.wait(150) == 2 and "the workers need 99" in up.text()
    wait_for(lambda: not site.processes("trainer"), "all processes of Ray end")


def test_a_wrong_address_is_refused(site: Site) -> None:
    site.environment["RAY_ADDRESS"] = "127.0.0.1:1"
    up = site.up("--ray 1 --listen 127.0.0.1:0")
    assert up.process.wait(150) == 2 and "no Ray cluster answers at 127.0.0.1:1" in up.text()


def test_a_process_named_raylet_does_not_choose_the_cluster(site: Site) -> None:
    site.environment["RAY_ADDRESS"] = "auto"
    with socket.create_server(("", 0)) as trap:
        flag = f"--gcs-address=127.0.0.1:{trap.getsockname()[1]}"
        printed(site.start(f"""exec bash -c 'exec -a raylet sh -c "echo posing; sleep 600; :" {flag}'""", "trap"), "posing")
        up = site.up("--ray 1 --listen 127.0.0.1:0")
        wait_for(lambda: up.process.poll() is not None or select.select([trap], [], [], 0)[0], "the pool decides", 150)
        assert not select.select([trap], [], [], 0)[0] and "names no cluster" in up.text()


def test_the_address_auto_finds_the_users_own_cluster(site: Site) -> None:
    start_head(site)
    site.environment["RAY_ADDRESS"] = "auto"
    up = site.up("--ray 1 --listen 0.0.0.0:0")
    printed(up, "ray-0: joined the pool")
    assert "connecting to the Ray cluster" in up.text()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_a_head_of_another_user_is_refused(site: Site) -> None:
    with socket.socket() as trap:
        os.fchown(trap.fileno(), 65534, 65534)
        trap.bind(("", 0))
        trap.listen()
        site.environment["RAY_ADDRESS"] = f"127.0.0.1:{trap.getsockname()[1]}"
        up = site.up("--ray 1 --listen 127.0.0.1:0")
        assert up.process.wait(150) == 2 and "would get the pool's token" in up.text()


def test_a_head_that_hides_its_listening_socket_is_refused() -> None:
    with pytest.raises(UserError, match="no process listens"):
        on_ray._check_listeners(free_port())


def test_workers_return_after_a_quick_restart_of_the_head(site: Site) -> None:
    port = start_head(site)
    up = site.up("--ray 1 --listen 0.0.0.0:0")
    printed(up, "ray-0: joined the pool")
    site.kill("head")
    start_head(site, port)
    wait_for(lambda: up.text().count("ray-0: joined the pool") == 2, "the worker joins again", 240)


@pytest.mark.timeout(900)
def test_a_map_and_a_training_run_each_survive_the_death_of_a_node(site: Site) -> None:
    port = start_head(site)
    up = site.up("--ray 2 --gpus-per-worker 1 --listen 0.0.0.0:0")
    site.wait_for_slots(1)  # only now add a node: Ray would attach the command to any node of this machine
    with site.client() as client:
        assert client.submit("os:getenv", "CUDA_VISIBLE_DEVICES", requires={"gpu": 1}).result(150) == "0"
    serve(site)
    printed(up, "1 of 2 workers wait for a node with 1 CPU and 1 GPU free")
    for work in (map_and_kill, train_and_kill):
        site.start(f"{NODE} --address 127.0.0.1:{port}", "second")
        site.wait_for_slots(2)  # the second time, Ray has restarted the dead node's worker
        work(site)
        site.wait_for_slots(1)
    assert "and restarts" not in up.text() and "Ray cannot run" not in up.text()

    def workers() -> list[int]:
        return [pid for pid in site.processes("head") if "plesio worker" in command_line(pid)]

    assert workers()
    up.signal(signal.SIGKILL)
    wait_for(lambda: not workers(), "the workers end with the killed command")


def serve(site: Site) -> None:
    port = json.loads((site.folder / "runs/pool/address.json").read_text())["port"]
    options = f"--listen 127.0.0.1:0 --on 127.0.0.1:{port} --token-file runs/pool/token"
    printed(command := site.start(f"exec plesio serve jobs:digest {options}"), "Ctrl-C ends it")
    assert Served(command, site.folder).ask("/predict", -1)[1]["result"] == hashlib.sha256(b"-1").hexdigest()
    command.process.terminate()
    command.expect_end()


def map_and_kill(site: Site) -> None:
    (site.folder / "in.jsonl").write_text("".join(f"{number}\n" for number in range(RECORDS)))
    command = site.start("plesio map jobs:digest in.jsonl --out out --part-records 5000 --dir runs/pool")
    wait_for(lambda: site.held() & set(site.processes("second")) or not command.running(), "the second node has a task")
    assert command.running()
    site.kill("second")
    (site.folder / "go").touch()
    command.expect_end()
    output = "".join(part.read_text() for part in sorted(site.folder.glob("out/part-*"))).splitlines(keepends=True)
    assert output == [f'"{hashlib.sha256(str(number).encode()).hexdigest()}"\n' for number in range(RECORDS)]


def train_and_kill(site: Site) -> None:
    code, slow, run = site.folder / "code", site.folder / "slow", site.folder / "runs/pool/runs/r"
    code.mkdir()
    slow.touch()
    shutil.copy(ROOT / "tests/scripts/steady.py", code)
    options = "--on ../runs/pool --name r --learners 2 --strategy 'decoupled(every=8)' --start-rounds 4"
    command = site.start(f"cd code; plesio run {options} steady.py {slow}")

    def progress(key: str) -> int:
        return json.loads((run / "progress.json").read_text())[key] if (run / "progress.json").exists() else 0

    wait_for(lambda: progress("live") == 2, "both learners have joined")
    before = progress("tokens")
    wait_for(lambda: progress("tokens") > before + 400, "the learners train")
    assert any("plesio join" in command_line(pid) for pid in site.processes("second"))
    site.kill("second")
    slow.unlink()
    command.expect_end()
    summary = json.loads((run / "summary.json").read_text())
    units = summary["units"]
    print(units)
    assert units["applied"] + units["partial"] == 1024 and units["lost"] == units["duplicated"] == 0
    assert units["reissued"] > 0 and summary["val_loss"] < summary["val_loss_start"]
