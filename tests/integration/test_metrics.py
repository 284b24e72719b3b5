"""`plesio metrics`, and the dashboard that shows its metrics."""

from __future__ import annotations

import contextlib
import json
import re
import resource
import shutil
import signal
import socket
import time
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from chaos.waiting import free_port, wait_for
from plesio.metrics.catalog import METRICS, PREFIX, of_pool
from plesio.metrics.exporter import MAX_THREADS, STALE_S, Exporter, RunsOnDisk
from plesio.pool.client.embedded import attach
from plesio.pool.core.transaction import PoolState
from plesio.pool.protocol import Query
from plesio.pool.queries import answer
from tests.background import plesio
from tests.pages import ROOT, Terminal
from tests.unit.training.test_follow import FACTS, sample, write

EMPTY_POOL = json.loads(answer(PoolState(), Query(1, "load"), False).body)


def write_run(folder: Path, facts: int) -> None:
    folder.mkdir()
    (folder / "run.json").touch()
    write(folder, FACTS[:facts])
    (folder / "metrics.jsonl").write_text(sample(1000.0))


def scrape(exporter: Terminal) -> str:
    url = re.findall(r"http://\S+", exporter.text())[0]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
        return response.read().decode()


@pytest.mark.slow
def test_a_run_is_read_over_the_network_and_from_its_folder_until_it_stops(tmp_path: Path) -> None:
    script, address = (ROOT / "tests/scripts/tiny.py").read_text(), f"127.0.0.1:{free_port()}"
    (tmp_path / "train.py").write_text(script.replace("epochs=2", "epochs=10_000"))
    (tmp_path / "hold").touch()
    with (
        plesio(tmp_path, "metrics runs --listen 127.0.0.1:0", "waiting for the first run") as local,
        plesio(tmp_path, f"run --learners 1 --listen {address} --token-file token train.py", "") as run,
    ):
        wait_for(lambda: "plesio_learner_loss{" in scrape(local), "the folder shows a learner", 300)
        with plesio(tmp_path, f"metrics runs {address} --token-file token --listen 127.0.0.1:0", "/metrics") as remote:
            wait_for(lambda: "plesio_learner_loss{" in scrape(remote), "the address shows a learner")
            run.signal(signal.SIGINT)
            run.expect_end(130)
            wait_for(lambda: all(re.search(r"run_up{.*} 0", scrape(x)) for x in (local, remote)), "the run is down")


def test_a_scrape_needs_no_token_and_shows_only_names_and_numbers(tmp_path: Path) -> None:
    with (
        plesio(tmp_path, "up --workers 1 --listen 127.0.0.1:0", "listens on"),
        plesio(tmp_path, "metrics pool --listen 127.0.0.1:0", "/metrics") as exporter,
        attach(tmp_path / "runs/pool") as client,
    ):
        odd = 'mail "a"\nb'
        client.submit("math:sqrt", "private").exception()
        wait_for(client.submit(time.sleep, 1000).running, "the slot is busy")
        client.set_queue("paused", paused=True)
        client.submit(len, "private", queue="paused")
        client.submit(len, "private", delay_s=1000)
        client.queue(odd).put("private")
        for _ in range(3):
            client.submit(len, "private", queue="gpu", requires={"gpu": 1})
        expected = {
            ("pool_up",): 1, ("workers",): 1, ("slots",): 1, ("slots_busy",): 1, ("tasks_ended_total", "dead"): 1,
            ("queue_running", "default"): 1, ("queue_ready", "gpu"): 3,
            **{("queue_waiting", queue): 1 for queue in ("default", "paused", odd)},
            **{("queue_ready", queue): 0 for queue in ("default", "paused", odd)},
        }  # fmt: skip

        def shows_expected() -> bool:
            text = scrape(exporter)
            assert "private" not in text and (tmp_path / "runs/pool/token").read_text().strip() not in text
            samples = [x for family in text_string_to_metric_families(text) for x in family.samples]
            return (
                expected.items()
                <= {(x.name.removeprefix(PREFIX), *x.labels.values()): x.value for x in samples}.items()
            )

        wait_for(shows_expected, f"the metrics are {expected}")
        exporter.signal(signal.SIGTERM)
        exporter.expect_end()


def test_a_flood_of_connections_does_not_end_the_exporter(tmp_path: Path) -> None:
    write_run(tmp_path / "first", 1)
    port = free_port()
    with plesio(tmp_path, f"metrics runs . --listen 127.0.0.1:{port}", "/metrics") as exporter:
        resource.prlimit(exporter.process.pid, resource.RLIMIT_NOFILE, (MAX_THREADS + 20,) * 2)
        with contextlib.ExitStack() as stack:
            for _ in range(MAX_THREADS + 40):
                last = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                time.sleep(0.01)  # a full backlog would delay the flood until its first connections have expired
            assert last.recv(1) == b""

        def answers() -> bool:
            with contextlib.suppress(OSError):
                return "plesio_run_up" in scrape(exporter)
            return False

        wait_for(answers, "the exporter answers again")


def test_a_silent_pool_has_no_queue_length_so_that_no_autoscaler_acts_on_it() -> None:
    now_s = 0.0
    exporter = Exporter(print, lambda: now_s)
    exporter.update(of_pool(EMPTY_POOL), of_pool(None))
    assert "plesio_queue_ready" in {metric.name for metric in exporter.collect()}
    now_s += STALE_S
    assert [(x.name, x.value) for metric in exporter.collect() for x in metric.samples] == [("plesio_pool_up", 0)]


def test_only_a_run_that_trains_is_up_and_has_learners(tmp_path: Path) -> None:
    said: list[str] = []
    runs = RunsOnDisk(tmp_path, said.append)

    def read(metric: str, unix_s: float = 1000.0) -> dict[str, float]:
        return {labels["run"]: value for name, labels, value in runs.read(unix_s) if name == metric}

    assert read("run_up") == {}
    for name, facts in {"live": 13, "killed": 13, "damaged": 13, "finished": len(FACTS)}.items():
        write_run(tmp_path / name, facts)
    (tmp_path / "killed/run.lock").touch()
    (tmp_path / "damaged/events.jsonl").write_text('{"type": "RunStarted", "unix_s": 1, "seq": 1}\n')
    assert read("run_up") == {"live": 1, "killed": 0, "damaged": 0, "finished": 0}
    assert read("run_finished") == {"live": 0, "killed": 0, "damaged": 0, "finished": 1}
    assert read("learner_tokens_per_second") == {"live": 7.0} and read("run_validation_loss")["killed"] == 0.5
    assert read("learner_tokens_per_second", 1000.0 + STALE_S) == {}
    shutil.rmtree(tmp_path / "live")
    assert "live" not in read("run_up") and len(said) == 1
    (tmp_path / "finished/owners").mkdir()
    assert "finished" not in read("run_up") | read("run_finished") and len(said) == 2 and "HOST:PORT" in said[1]


def test_the_dashboard_and_the_guide_use_metrics_and_labels_that_exist(tmp_path: Path) -> None:
    write_run(tmp_path / "run", 13)
    exporter = Exporter(print, lambda: 0.0)
    exporter.update([*of_pool(EMPTY_POOL), *RunsOnDisk(tmp_path, print).read(1000.0)], ())
    labels = {x.name: {*x.labels, "instance"} for metric in exporter.collect() for x in metric.samples}
    assert set(labels) == {PREFIX + name for name in METRICS}
    panels = json.loads((ROOT / "deploy/grafana-dashboard.json").read_text())["panels"]
    targets = [target for panel in panels for target in panel.get("targets", ())]
    assert len(targets) > 10
    for target in targets:
        (name,) = re.findall(r"plesio_\w+", target["expr"])
        assert set(re.findall(r"\w+(?==~|}})", target["expr"] + target["legendFormat"])) <= labels[name]
    assert set(re.findall(r"plesio_\w+", (ROOT / "docs/guides/metrics.md").read_text())) == set(labels)
    for path in (ROOT / "deploy").rglob("*.yaml"):
        assert set(re.findall(r"\bplesio_\w+", path.read_text())) <= set(labels), path
