"""The options of `@plesio.task` also hold for a task that is submitted by name. Mistakes with options name their mend."""

from __future__ import annotations

import datetime
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import plesio
from chaos.waiting import wait_for
from plesio.errors import TaskFailed, UserError
from plesio.pool.client import Client

WAIT_S = 150.0
MODULE = """
import time
import plesio

@plesio.task(retries=2, retry_for=ConnectionError, backoff_s=0.01, queue="slow", priority=3)
def flaky(error="ConnectionError"):
    raise {"ConnectionError": ConnectionError, "KeyError": KeyError}[error]

@plesio.task(timeout_s=0.05)
async def endless():
    time.sleep(100)

@plesio.task(requires={"gpu": 1})
def on_gpu():
    pass

@plesio.task(priority=5000)
def wrong():
    pass
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("named")
    (folder / "named.py").write_text(MODULE)
    return folder


@pytest.fixture(scope="module")
def client(folder: Path) -> Iterator[Client]:
    with plesio.connect(folder=folder / "runs/pool", workers=1) as client:
        yield client
        client.shutdown(cancel_futures=True)


def command(folder: Path, *words: str) -> str:
    words = (sys.executable, "-m", "plesio", *words)
    return subprocess.run(words, cwd=folder, stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=True).stdout


def ended(client: Client, name: str) -> tuple[str, int, int]:
    client.follow([name])[0].exception(WAIT_S)
    row = client.ask("task", name)
    return row["queue"], row["priority"], row["attempts"]


def test_a_task_by_name_has_the_options_of_its_function_unless_they_are_given(client: Client, folder: Path) -> None:
    flaky = f"{folder}/named.py:flaky"
    assert ended(client, client.submit(flaky).name) == ("slow", 3, 3)
    assert ended(client, client.submit(flaky, "KeyError").name) == ("slow", 3, 1)
    assert ended(client, client.submit(flaky, retries=0, queue="default").name) == ("default", 3, 1)
    assert ended(client, command(folder, "submit", "--priority", "0", "named.py:flaky").strip()) == ("slow", 0, 3)
    with pytest.raises(TaskFailed, match="timeout of 0.05 s"):
        client.submit(f"{folder}/named.py:endless").result(WAIT_S)
    name = client.submit(f"{folder}/named.py:on_gpu").name
    wait_for(lambda: "gpu=1" in client.ask("task", name)["message"], "the task waits for a GPU", WAIT_S)


def test_options_that_cannot_apply_fail_the_task(client: Client, folder: Path) -> None:
    with pytest.raises(TaskFailed, match="submit it with the option queue='slow'"):
        client.submit(f"{folder}/named.py:flaky", key="k").result(WAIT_S)
    assert ended(client, client.submit(f"{folder}/named.py:flaky", key="k", queue="slow").name) == ("slow", 3, 3)
    with pytest.raises(TaskFailed, match="priority 5000 is not allowed"):
        client.submit(f"{folder}/named.py:wrong").result(WAIT_S)


def test_retry_selects_dead_letters_by_text(client: Client, folder: Path) -> None:
    futures = [client.submit("builtins:int", text) for text in ("seven", "eight")]
    assert all(future.exception(WAIT_S) for future in futures)
    assert json.loads(command(folder, "tasks", "retry", "--matching", "'Seven'", "--json")) == {"retried": 1, "left": 0}


def test_show_prints_any_result_in_full(client: Client, folder: Path) -> None:
    future = client.put({"a": "b", "n": [1.23456789, None]})
    future.result(WAIT_S)
    assert '{"a": "b", "n": [1.23456789, null]}' in command(folder, "tasks", "show", future.name)


def test_a_message_counts_the_receivers_that_ended_while_they_had_it(client: Client, folder: Path) -> None:
    client.queue("poison").put("x").result(WAIT_S)
    with plesio.attach(folder / "runs/pool") as receiver:
        assert receiver.queue("poison").get(WAIT_S) is not None
    message = client.queue("poison").get(WAIT_S)
    assert message is not None and message.attempts == 1
    message.ack()


def test_habits_from_other_libraries_are_refused_with_the_mend(client: Client) -> None:
    with pytest.raises(UserError, match="did you mean 'delay_s'"):
        client.submit(abs, 1, countdown=5)
    with pytest.raises(UserError, match="total_seconds"):
        client.submit(abs, 1, delay_s=datetime.timedelta(seconds=5))
    with pytest.raises(UserError, match="total_seconds"):
        client.queue("never").put(1, delay_s=datetime.timedelta(seconds=5))
