"""Starts `plesio serve` for a test, and talks to it."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from chaos.processes import descendants, log_file
from chaos.waiting import wait_for
from tests import background
from tests.pages import WAIT_S, Terminal

SERVED = Path(__file__).with_name("served.py")


class Served:
    """A running `plesio serve`."""

    def __init__(self, terminal: Terminal, folder: Path) -> None:
        self.terminal = terminal
        self.folder = folder
        self.url, self.port = re.findall(r"at (\w+://[\d.]+:(\d+))", terminal.text())[0]
        self.key = (folder / "runs/serve/api-key").read_text().strip()

    def send(self, path: str, body: Any = None, **headers: str) -> http.client.HTTPConnection:
        """Send a request, and do not wait for its answer. `body`: bytes, a value for JSON, or None for GET."""
        connection = http.client.HTTPConnection("127.0.0.1", int(self.port), timeout=WAIT_S)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        named = {"Authorization": f"Bearer {self.key}"} | {key.replace("_", "-"): x for key, x in headers.items()}
        connection.request("GET" if body is None else "POST", path, data, named)
        return connection

    def ask(self, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        with contextlib.closing(self.send(path, body, **headers)) as connection:
            answer = connection.getresponse()
            return answer.status, (bytes.decode if path == "/metrics" else json.loads)(answer.read())

    def events(self, path: str, body: Any, **headers: str) -> Iterator[Any]:
        with contextlib.closing(self.send(path, body, **headers)) as connection:
            for line in filter(bytes.strip, connection.getresponse()):
                yield json.loads(line[6:].replace(b"[DONE]", b'"done"'))

    def replicas(self) -> list[dict[str, Any]]:
        return list(self.ask("/health")[1]["replicas"])

    def wait_until_ready(self, restarts: int = 0) -> None:
        def ready() -> bool:
            rows = self.replicas()
            return all(row["state"] == "ready" for row in rows) and sum(row["restarts"] for row in rows) >= restarts

        wait_for(ready, "all replicas are ready", WAIT_S)

    def wait_for_requests(self, count: int) -> None:
        wait_for(lambda: sum(row["requests"] for row in self.replicas()) == count, f"{count} requests run", WAIT_S)

    def pid(self, name: str, parent: int = 0) -> int:
        return next(pid for pid in descendants(parent or self.terminal.process.pid) if log_file(pid).stem == name)


@contextlib.contextmanager
def serve(folder: Path, words: str) -> Iterator[Served]:
    with background.plesio(folder, f"serve {words} --listen 127.0.0.1:0", "Ctrl-C ends it") as terminal:
        served = Served(terminal, folder)
        served.wait_until_ready()
        yield served
        assert "Traceback" not in terminal.text() and served.key not in terminal.text()
