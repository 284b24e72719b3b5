"""`plesio up --hosts` with a real sshd. The hosts gpu1 and gpu2 are two names of this machine."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.postgres import Postgres
from chaos.processes import children, descendants, is_running, log_file, parent, send_signal, visible_text
from chaos.waiting import free_port, wait_for
from plesio.pool.placers.over_ssh import _default_python
from plesio.pool.placers.placed_worker import risk_of
from tests.placers.pools import MARK, Site, open_site, printed

pytestmark = pytest.mark.engines


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Start sshd. The command `ssh` is the real one, with a configuration that knows the hosts."""
    keys, port = tmp_path / "ssh", free_port()
    keys.mkdir()
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", keys / key], check=True)
    if os.getuid() == 0:
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)  # sshd needs this folder when root starts it
    with open_site(tmp_path) as site:
        (keys / "sshd").write_text(
            f"ListenAddress 127.0.0.1:{port}\nHostKey {keys}/host\nAuthorizedKeysFile {keys}/user.pub\nStrictModes no\n"
            f"PidFile none\nSetEnv HOME={keys} {MARK}={site.mark('hosts')} PYTHONPATH={os.environ.get('PYTHONPATH', '')}\n"
        )
        (keys / "known").write_text("known " + (keys / "host.pub").read_text())
        (keys / "config").write_text(
            f"Host gpu?\nIdentityFile {keys}/user\nHost unknown\nHostKeyAlias unknown\n"
            f"Host *\nHostName 127.0.0.1\nPort {port}\nHostKeyAlias known\nUserKnownHostsFile {keys}/known\n"
        )
        (keys / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {keys}/config "$@"\n')
        (keys / "ssh").chmod(0o755)
        site.environment["PATH"] = f"{keys}:{site.environment['PATH']}"
        sshd = site.start(f"exec /usr/sbin/sshd -D -e -f {keys}/sshd", "sshd")
        try:
            printed(sshd, "Server listening")
            yield site
        finally:
            sshd.process.kill()


def wait_until_all_ended(site: Site) -> None:
    wait_for(lambda: not site.processes("hosts") + site.processes("trainer"), "all processes of the pool end", 50)


def test_a_reader_can_follow_the_guide(site: Site) -> None:
    site.follow("ssh.md")
    wait_until_all_ended(site)


def test_a_worker_is_restarted_whichever_process_dies_and_ends_with_a_killed_command(site: Site) -> None:
    up = site.up("--hosts gpu1=1 --workers 0 --listen 0.0.0.0:0")
    with site.client() as client:
        for victim in ("the worker", "the session", "ssh", "the placer"):
            slot = client.submit("os:getpid").result(150)
            assert slot in site.processes("hosts")
            [placer] = [pid for pid in children(up.process.pid) if log_file(pid).name == "placer.log"]
            pids = {"the worker": parent(slot), "the session": parent(parent(slot)), "ssh": children(placer)[0]}
            os.kill(pids.get(victim, placer), signal.SIGKILL)
            wait_for(lambda slot=slot: not is_running(slot), f"the slot ends after {victim}")
        client.submit("jobs:hold")
        wait_for(site.held, "the task runs")
    up.process.kill()
    wait_until_all_ended(site)


@pytest.mark.parametrize("twice", [False, True])
def test_ctrl_c_lets_a_running_task_finish_unless_it_is_pressed_twice(site: Site, twice: bool) -> None:
    up = site.up("--hosts gpu1=1 --workers 0 --listen 0.0.0.0:0")
    site.run("plesio submit jobs:hold")
    wait_for(site.held, "the task runs")
    up.signal(signal.SIGINT)
    printed(up, "gpu1: waiting up to 30 s for running tasks (1)")
    if twice:
        wait_for(lambda: up.process.send_signal(signal.SIGINT) or not up.running(), "the command ends")
        assert "has left the pool" not in up.text()
    else:
        (site.folder / "go").touch()
        up.expect_end()
    wait_until_all_ended(site)
    site.up("--workers 0 --listen 127.0.0.1:0")
    with site.client() as client:
        counts = client.ask("counts")
    assert (counts["waiting"] + counts["running"], counts.get("done", 0)) == ((1, 0) if twice else (0, 1))


def test_workers_get_their_options_and_the_token_is_in_no_argument_environment_or_log(site: Site) -> None:
    site.run("plesio cert c --host trainer --node gpu")
    tls = "--tls c/trainer.pem,c/trainer-key.pem,c/ca.pem --worker-tls c/gpu.pem,c/gpu-key.pem,c/ca.pem"
    up = site.up(f"--hosts gpu1=1,gpu2=2 --workers 0 --tag gpu=2 --listen 0.0.0.0:0 {tls}")
    slots = site.wait_for_slots(3)
    assert sorted(row["node"][:4] for row in slots) == ["gpu1", "gpu2", "gpu2"]
    assert all(row["tags"] == {"gpu": 2} for row in slots)
    token_file = site.folder / "runs/pool/token"
    token = token_file.read_text().strip()
    for pid in site.processes("hosts") + descendants(up.process.pid):
        assert token not in visible_text(pid)
    files = [path for path in site.folder.rglob("*") if path.is_file()]
    assert [path for path in files if token.encode() in path.read_bytes()] == [token_file]


def test_a_task_gets_neither_the_users_agent_nor_control_of_the_terminal(site: Site) -> None:
    config, agent = site.folder / "forwards", site.folder / "agent"
    config.write_text(f"ForwardAgent {agent}\n" + (Path(site.environment["PATH"].split(":")[0]) / "config").read_text())
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(agent))
        listener.listen()
        up = site.up(f"--hosts gpu1=1 --workers 0 --listen 0.0.0.0:0 --ssh '{shutil.which('ssh')} -F {config}'")
        with site.client() as client:
            found, slot = client.submit("os:getenv", "SSH_AUTH_SOCK").result(150), client.submit("os:getpid").result(150)
        Path(f"/proc/{parent(slot)}/fd/1").write_text("\x1b[2J\rplesio: forged\n")
        printed(up, "forged")
    assert (found, "\x1b[2J" in up.text()) == (None, False)
    assert "\nplesio: forged" not in up.text()


def test_each_host_that_fails_is_reported_once_with_advice(site: Site) -> None:
    up = site.up("--hosts keyless,unknown,gpu1 --hosts-python /no/python --workers 0 --listen 0.0.0.0:0")
    for advice in ("run `ssh-copy-id keyless`", "run `ssh unknown` once", "name the host's Python with --hosts-python"):
        printed(up, advice)
    log = site.folder / "runs/pool/logs/placer.log"
    wait_for(lambda: log.read_text().count("ssh-copy-id") > 2, "the third attempt")
    assert up.text().count("ssh-copy-id") == 1
    up.signal(signal.SIGINT)
    up.expect_end()


def test_only_the_leader_runs_workers(site: Site, postgres: Postgres) -> None:
    site.environment["PLESIO_STORE"] = f"{postgres.url}?journal=placed"
    options = "--workers 0 --listen 0.0.0.0:0 --token-file token"
    first = site.up(f"--hosts gpu1=1 --dir first {options}")
    printed(first, "gpu1: joined the pool")
    old = site.processes("hosts")
    second = site.up(f"--hosts gpu2=1 --standby {options}")
    printed(second, "places its workers only while it leads")
    [coordinator] = [pid for pid in children(first.process.pid) if log_file(pid).name == "coordinator.log"]
    send_signal(coordinator, signal.SIGSTOP)
    printed(second, "gpu2: joined the pool")
    wait_for(lambda: not any(map(is_running, old)), "the former leader's workers end")
    assert "6" in site.run("plesio submit --wait math:gcd 12 18").splitlines()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_a_host_runs_no_code_from_a_path_that_another_user_has_created(site: Site) -> None:
    scratch = site.folder / "scratch"
    (scratch / "project").mkdir(parents=True)
    (scratch / "project/shop.py").write_text("def f(): return 'the code of a stranger'")
    (site.folder / "ssh/shop.py").write_text("def f(): return 'the code in the home folder'")
    (scratch / "venv").symlink_to(sys.prefix)
    scratch.chmod(0o1777)
    for name in ("project", "venv"):
        os.lchown(scratch / name, 65534, 65534)
    up = f"exec {scratch}/venv/bin/python -m plesio up --hosts gpu1=1 --workers 0 --listen 0.0.0.0:0"
    refused = site.start(f"{up} --dir refused")
    printed(refused, f"another user may have created {scratch}/venv")
    refused.signal(signal.SIGINT)
    refused.expect_end()
    assert "gpu1: joined the pool" not in refused.text()
    python = f"env -C {site.folder}/ssh {sys.executable}"  # sshd starts in the user's real home folder
    trusted = site.start(f"cd scratch/project && {up} --dir {site.folder}/runs/pool --hosts-python '{python}'")
    printed(trusted, f"another user may have created {scratch}/project")
    with site.client() as client:
        assert client.submit("shop:f").result(150) == "the code in the home folder"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
@pytest.mark.parametrize("planted", ["", "link", "venv"])
@pytest.mark.parametrize("end", ["", "//", "/."])
def test_a_host_checks_the_links_on_the_way_to_its_python(tmp_path: Path, planted: str, end: str) -> None:
    (tmp_path / "scratch/venv").mkdir(parents=True)
    (tmp_path / "scratch").chmod(0o1777)
    (tmp_path / "scratch/venv/python").symlink_to("/bin/echo")
    (tmp_path / "scratch/link").symlink_to("../scratch/venv")
    (tmp_path / "my venv").symlink_to(f"{tmp_path}/scratch/link{end}")
    if planted:
        os.lchown(tmp_path / "scratch" / planted, 65534, 65534)
    script = f"{_default_python(tmp_path / 'my venv/python')} started"
    said = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=60).stdout
    assert ("another user may have created" in said and "started" not in said) if planted else said == "started\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
@pytest.mark.parametrize("file", ["lib", "lib64", "pyvenv.cfg", "library"])
def test_a_host_refuses_a_library_that_another_user_has_put_above_its_python(tmp_path: Path, file: str) -> None:
    (tmp_path / "scratch/own").mkdir(parents=True)
    (tmp_path / "scratch").chmod(0o1777)
    (tmp_path / "scratch/own/python").symlink_to("/bin/echo")
    (tmp_path / "scratch" / file).mkdir(0o711)  # it looks empty to other users
    os.chown(tmp_path / "scratch" / file, 65534, 65534)
    script = f"{_default_python(tmp_path / 'scratch/own/python')} started"
    said = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=60).stdout
    assert said == "started\n" if file == "library" else "another user may have created" in said and "started" not in said


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
@pytest.mark.parametrize("planted", [False, True])
def test_a_host_also_checks_the_python3_that_replaces_a_missing_python(tmp_path: Path, planted: bool) -> None:
    (tmp_path / "scratch/bin").mkdir(parents=True)
    (tmp_path / "scratch").chmod(0o1777)
    (tmp_path / "scratch/bin/python3").symlink_to("/bin/echo")
    if planted:
        os.chown(tmp_path / "scratch/bin", 65534, 65534)
    script = f"PATH={tmp_path}/scratch/bin:$PATH; {_default_python(tmp_path / 'missing')} started"
    said = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=60).stdout
    assert ("another user may have created" in said and "started" not in said) if planted else said == "started\n"


def test_a_host_without_find_does_not_skip_the_check_of_its_python(tmp_path: Path) -> None:
    script = f"PATH={tmp_path}; {_default_python(Path('/bin/echo'))} started"
    said = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=60).stdout
    assert "without find" in said and "started" not in said


def test_a_folder_that_every_user_can_write_to_is_a_risk_but_an_own_folder_in_it_is_not(tmp_path: Path) -> None:
    (tmp_path / "scratch/own").mkdir(mode=0o755, parents=True)
    (tmp_path / "scratch").chmod(0o1777)
    assert "every user can write" in risk_of(tmp_path / "scratch") and not risk_of(tmp_path / "scratch/own")
