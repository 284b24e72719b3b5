"""Tasks that never end, and programs that outlive their pool or its token."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from chaos.waiting import free_port, wait_for
from plesio import connect
from plesio.wire import token_file
from tests.background import plesio
from tests.integration.test_metrics import scrape

WAIT_S = 150.0


def test_a_new_coroutine_runs_beside_one_that_never_ends(tmp_path: Path) -> None:
    with connect(folder=tmp_path, workers=1) as client:
        forever = client.submit(asyncio.sleep, 1e6)
        wait_for(forever.running, "the only slot is busy")
        try:
            assert client.submit("asyncio:sleep", 0, "by another name").result(WAIT_S) == "by another name"
            with pytest.raises(AttributeError, match=r"write future.result\(\)"):
                forever.get()  # type: ignore[attr-defined]
        finally:
            forever.cancel()


def test_a_worker_a_client_and_the_exporter_follow_a_change_of_the_token(tmp_path: Path) -> None:
    address, copy, large = f"127.0.0.1:{free_port()}", tmp_path / "copy", bytes(2 << 20)
    up = f"up --workers 0 --listen {address} --token-file token"
    for path in (tmp_path / "token", copy):
        token_file.write(path, "the token before the change")
    with (
        plesio(tmp_path, f"metrics pool --to {address} --token-file copy --listen 127.0.0.1:0", "/metrics") as exporter,
        plesio(tmp_path, f"worker --join {address} --token-file copy --slots 1", "starts") as worker,
    ):
        wait_for(lambda: "plesio_pool_up 0" in scrape(exporter), "the exporter serves before its pool starts")
        with plesio(tmp_path, up, "listens on") as pool, connect(address, token_file=str(copy)) as client:
            assert client.submit(len, large).result(WAIT_S) == len(large)
            wait_for(lambda: "plesio_pool_epoch 1" in scrape(exporter), "the exporter has connected")
            pool.signal(signal.SIGTERM)
            pool.expect_end()
            token_file.write(tmp_path / "token", "the token after the change")
            with plesio(tmp_path, up, "listens on"):
                wait_for(lambda: f"copy the new one to {copy}" in worker.text(), "the worker names its file")
                token_file.write(copy, "the token after the change")
                assert client.submit(len, large).result(WAIT_S) == len(large)
                wait_for(lambda: "plesio_pool_epoch 2" in scrape(exporter), "the exporter has connected again")
                client.close()


@pytest.mark.parametrize(
    ("words", "down"), [("pool", "plesio_pool_up 0"), ("runs 127.0.0.1:1 --token-file token", 'run="127.0.0.1:1"} 0')]
)
def test_the_exporter_waits_for_a_pool_in_a_folder_and_for_a_run(tmp_path: Path, words: str, down: str) -> None:
    token_file.read_or_create(tmp_path / "token")
    with plesio(tmp_path, f"metrics {words} --listen 127.0.0.1:0", "/metrics") as exporter:
        wait_for(lambda: down in scrape(exporter), "it is down")
        exporter.signal(signal.SIGTERM)
        exporter.expect_end()
