"""The files in deploy/: their schemas hold, and their commands work as processes of this machine. No container runs."""

from __future__ import annotations

import functools
import json
import re
import shlex
import signal
import tomllib
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.main import get_command

import plesio
from chaos.postgres import Postgres
from chaos.waiting import free_port, wait_for
from plesio.cli.main import app
from plesio.pool.worker.node import DRAIN_S
from tests.pages import ROOT, Terminal, blocks
from tests.placers.pools import Site, open_site, printed, wait_for_slots

DEPLOY, TOKEN = ROOT / "deploy", "the-token-of-this-test"
FILES = yaml.safe_load((DEPLOY / "kubernetes/kustomization.yaml").read_text())["resources"]
MANIFESTS = [found for file in FILES for found in yaml.safe_load_all((DEPLOY / "kubernetes" / file).read_text())]
SPECS = {(found["kind"], found["metadata"]["name"]): found["spec"] for found in MANIFESTS}
PODS = {name: spec["template"] for (_, name), spec in SPECS.items() if "template" in spec}
CONTAINERS = {name: pod["spec"]["containers"][0] for name, pod in PODS.items()}
PROBE = CONTAINERS["coordinator"]["readinessProbe"]["exec"]["command"]
TRIGGER = SPECS["ScaledObject", "worker"]["triggers"][0]["metadata"]
SERVICES = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with open_site(tmp_path) as site:
        (tmp_path / "token").touch(0o600)
        (tmp_path / "token").write_text(TOKEN)
        yield site


@functools.cache
def plesio_command() -> Any:
    return get_command(app)


def parse(words: list[str]) -> dict[str, Any]:
    """Return the options of a `plesio` command, as its own parser reads them. Raises if the parser refuses them."""
    command = plesio_command()
    program, *rest = words
    assert program == "plesio"
    while hasattr(command, "commands"):
        command = command.commands[rest.pop(0)]
    return command.make_context("plesio", rest).params


def test_plesio_accepts_the_commands_of_the_containers_and_of_their_guides() -> None:
    lines = [PROBE, *(box["args"] for box in CONTAINERS.values()), *(box["command"] for box in SERVICES.values())]
    for guide in ("docker", "kubernetes", "slurm"):
        text = "".join(blocks(f"docs/guides/{guide}.md", "sh"))
        lines += map(shlex.split, re.findall(r"(?:^|-- )(plesio .*)", text, re.M))
        assert all((ROOT / path).exists() for path in re.findall(r"deploy/\S+", text))
    assert len([parse(line) for line in lines]) > 9
    with pytest.raises(Exception, match="No such option"):
        parse([*PROBE, "--slot"])


def test_the_manifests_fit_together() -> None:
    assert {path.name for path in (DEPLOY / "kubernetes").iterdir()} == {*FILES, "kustomization.yaml"}
    for (_, name), spec in SPECS.items():
        if selector := spec.get("selector"):
            assert selector.get("matchLabels", selector) == PODS[name]["metadata"]["labels"]
    coordinators, worker = SPECS["StatefulSet", "coordinator"], parse(CONTAINERS["worker"]["args"])
    service, port = coordinators["serviceName"], parse(CONTAINERS["coordinator"]["args"])["listen"].split(":")[1]
    assert SPECS["Service", service]["clusterIP"] == "None"
    addresses = ",".join(f"coordinator-{number}.{service}:{port}" for number in range(coordinators["replicas"]))
    assert worker["address"] == parse(CONTAINERS["metrics"]["args"])["to"] == addresses
    assert ("Deployment", SPECS["ScaledObject", "worker"]["scaleTargetRef"]["name"]) in SPECS
    assert TRIGGER["threshold"] == str(worker["slots"])
    assert PODS["worker"]["spec"]["terminationGracePeriodSeconds"] > DRAIN_S


def test_the_image_copies_files_and_installs_extras_that_exist() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    copied = {word for line in re.findall(r"^COPY (.*) \S+$", text, re.M) for word in line.split()}
    assert copied == set(re.findall(r"^!(.*)", (ROOT / ".dockerignore").read_text(), re.M))
    assert all((ROOT / path).exists() for path in copied)
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert {"postgres", "metrics"} <= set(re.findall(r"plesio\[(.*)\]", text)[0].split(",")) <= set(extras)


@pytest.mark.engines
@pytest.mark.parametrize("version", ["1.30", "1.35"])
def test_the_manifests_pass_the_strict_schemas_of_kubernetes(version: str) -> None:
    from kubernetes_validate import ValidationError, validate

    for manifest in MANIFESTS:
        if manifest["kind"] != "ScaledObject":  # its schema belongs to KEDA
            validate(manifest, version, strict=True)
    with pytest.raises(ValidationError):
        validate(json.loads(json.dumps(MANIFESTS[0]).replace("readinessProbe", "readyProbe")), version, strict=True)


def start_container(site: Site, name: str, words: list[str], env: dict[str, str], ports: dict[str, int]) -> Terminal:
    """Run a command through the image's entrypoint, in a folder of its own. `ports`: address -> its port on this machine."""
    line = shlex.join(
        ["env", *(f"{key}={value}" for key, value in env.items()), "sh", f"{DEPLOY}/entrypoint.sh", *words]
    )
    for address, port in ports.items():
        line = line.replace(address, f"127.0.0.1:{port}")
    return site.start(f"mkdir {name}; cp jobs.py {name}; cd {name}; exec {line}", name)


def demand(port: int) -> float | None:
    """Return the value of the autoscaler's query; None if one of its metrics is missing."""
    names = [re.findall(r"^sum\((\w+)\{.*\}\)$", term)[0] for term in TRIGGER["query"].split(" + ")]
    with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        text = answer.read().decode()
        series = [re.findall(rf"^{name}(?:\{{.*\}})? (\S+)$", text, re.M) for name in names]
        return sum(float(value) for values in series for value in values) if all(series) else None
    return None


@pytest.mark.engines
def test_the_commands_of_the_pods_form_a_pool_that_survives_its_leader(site: Site, postgres: Postgres) -> None:
    secret = {"token": TOKEN, "store": f"{postgres.url}?journal=pods"}
    hosts, metrics = {f"coordinator-{number}": free_port() for number in range(2)}, free_port()
    ports = {f"{name}.coordinator:7710": port for name, port in hosts.items()} | {"0.0.0.0:7790": metrics}

    def start_pod(name: str) -> Terminal:
        box = CONTAINERS[name.partition("-")[0]]
        env = {
            item["name"]: item.get("value") or secret[item["valueFrom"]["secretKeyRef"]["key"]] for item in box["env"]
        }
        return start_container(site, name, box["args"], env, ports | {"0.0.0.0:7710": hosts.get(name, 0)})

    pods = {name: start_pod(name) for name in hosts}
    for name in hosts:
        printed(pods[name], "(epoch ")
        site.run(f"cd {name}; {shlex.join(PROBE)}")
    start_pod("metrics")
    addresses = ",".join(f"127.0.0.1:{port}" for port in hosts.values())
    with plesio.connect(addresses, token_file=str(site.folder / "token")) as client:
        futures = [client.submit("jobs:hold") for _ in range(2)]
        wait_for(lambda: demand(metrics) == 2, "the autoscaler sees two waiting tasks")
        worker = start_pod("worker")
        wait_for(lambda: list(site.folder.glob("worker/held.*")), "a task runs")
        site.kill(max(hosts, key=lambda name: re.findall(r"leads the pool \(epoch (\d+)", pods[name].text())[-1:]))
        (site.folder / "worker/go").touch()
        assert {future.result(150) for future in futures} <= set(site.processes("worker"))
        wait_for(lambda: demand(metrics) == 0, "the autoscaler sees that the new leader is idle")
    worker.process.terminate()
    worker.expect_end()


@pytest.mark.engines
def test_the_commands_of_the_compose_file_form_a_pool(site: Site) -> None:
    port = free_port()
    for name, service in SERVICES.items():
        env, ports = dict.fromkeys(service["environment"], TOKEN), {"0.0.0.0:7710": port, "coordinator:7710": port}
        printed(start_container(site, name, service["command"], env, ports), "joined the pool")
    with plesio.connect(f"127.0.0.1:{port}", token_file=str(site.folder / "token")) as client:
        assert client.submit("os:getenv", "POOL_TOKEN", "not inherited").result(150) == "not inherited"


@pytest.mark.engines
def test_the_sbatch_file_runs_a_worker_that_finishes_its_task_before_the_time_limit(site: Site) -> None:
    address = f"127.0.0.1:{free_port()}"
    site.up(f"--listen {address} --workers 0 --token-file token")
    slurm = "SLURM_JOB_ID=7 SLURM_CPUS_PER_TASK=4 SLURM_GPUS_ON_NODE=2"
    job = site.start(f"{slurm} exec bash {DEPLOY}/workers.sbatch {address} token --tag big")
    with site.client() as client:
        assert [row["tags"] for row in wait_for_slots(client, 2)] == [{"big": 1, "gpu": 2}] * 2
        future = client.submit("jobs:hold")
        wait_for(site.held, "the task runs")
        job.process.send_signal(signal.SIGTERM)
        printed(job, "for running tasks")
        (site.folder / "go").touch()
        assert future.result(150) in site.held()
    job.expect_end()
