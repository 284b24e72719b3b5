"""OpenTelemetry traces continue from a program, or from an HTTP request, into the tasks of a real pool."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.waiting import wait_for
from tests.integration.test_http import WAIT_S, Up

PROGRAM = """
import os, time, plesio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export

provider = TracerProvider()
exporter = export.ConsoleSpanExporter(out=open(f"spans-{os.getpid()}", "a"), formatter=lambda x: x.to_json(None) + "\\n")
provider.add_span_processor(export.BatchSpanProcessor(exporter, schedule_delay_millis=3_600_000))
trace.set_tracer_provider(provider)
tracer = trace.get_tracer("user")

def plain(**keywords):
    with tracer.start_as_current_span("own"):
        return keywords

@plesio.task(run="thread")
def thread():
    return plain()

async def parent():
    with plesio.connect() as pool:
        return await pool.submit(thread)

def fails():
    raise ValueError

if __name__ == "__main__":
    with plesio.connect() as pool:
        with tracer.start_as_current_span("request"):
            assert pool.submit(parent).result() == {}
            assert isinstance(pool.submit(fails, retries=1).exception(), ValueError)
            assert pool.submit(plain, a=1).result() == {"a": 1}
        pool.submit(plain).result()
"""
UNTRACED = """
import sys, plesio
with plesio.connect() as pool:
    assert not pool.submit("builtins:eval", "'opentelemetry' in __import__('sys').modules").result()
assert "opentelemetry" not in sys.modules
"""


@pytest.mark.slow
def test_tasks_join_the_trace_of_their_submitter_and_other_users_never_load_opentelemetry(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    up, header = Up(tmp_path), f"00-{7:032x}-{9:016x}-01"

    def post(fn: str, traceparent: str) -> object:
        return up.result(up.call("POST", "/v1/tasks", {"fn": fn}, traceparent=traceparent).json["id"])

    try:
        assert post("builtins:dict", header) == {}
        for words in (["-c", UNTRACED], ["program.py"]):
            subprocess.run([sys.executable, *words], cwd=tmp_path, check=True, timeout=WAIT_S)
        assert post("program:plain", header) == post("program:plain", "garbage") == {}
    finally:
        up.end()
    assert any("has no TracerProvider" in log.read_text() for log in (up.folder / "logs").iterdir())
    rows = [json.loads(line) for path in tmp_path.glob("spans-*") for line in path.read_text().splitlines()]
    spans = {(row["context"]["trace_id"], row["context"]["span_id"]): row for row in rows}
    spans[f"0x{7:032x}", f"0x{9:016x}"] = {"name": "http", "parent_id": None}

    def path_of(row: dict) -> str:
        above = row["parent_id"] and spans[row["context"]["trace_id"], row["parent_id"]]
        return f"{path_of(above)} > {row['name']}" if above else row["name"]

    assert {path_of(row) for row in rows if row["name"] == "own"} == {
        "request > submit plain > run plain > own",
        "request > submit parent > run parent > submit thread > run thread > own",
        "own",
        "http > run plain > own",
        "run plain > own",
    }
    failed = {
        (path_of(row), row["attributes"]["plesio.attempt"]) for row in rows if row["status"]["status_code"] == "ERROR"
    }
    assert failed == {("request > submit fails > run fails", attempt) for attempt in (0, 1)}


def test_the_slots_of_an_embedded_pool_export_their_last_spans(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "program.py"], cwd=tmp_path, check=True, timeout=WAIT_S)
    wait_for(lambda: any("run plain" in path.read_text() for path in tmp_path.glob("spans-*")), "a slot has flushed")
