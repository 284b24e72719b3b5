"""A small HTTP client for benchmarks. It shares the machine with the server, so it must cost little."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

LIMIT_S = 30.0  # a request that takes longer has failed


class Answer(NamedTuple):
    """`status`: 0 if the connection broke or hung. `first_s`, `seconds`: until the first part of the body, and its end."""

    request: Any
    status: int
    body: bytes
    first_s: float
    seconds: float
    ended_unix_s: float

    def events(self) -> list[Any]:
        return [json.loads(data) for data in re.findall(rb"data: (\{.*\})\n", self.body)]


def ask_all(
    port: int, key: str, clients: int, requests: Iterator[tuple[str, Any]], pause_s: float = 0.0
) -> list[Answer]:
    """Let each client take the next (path, body) as soon as it has an answer. Return all answers."""
    answers: list[Answer] = []

    async def client() -> None:
        link = None
        for path, body in requests:
            data, began_s = json.dumps(body).encode(), time.perf_counter()
            head = (
                f"POST {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {key}\r\nContent-Type: application/json\r\n"
            )
            try:
                async with asyncio.timeout(LIMIT_S):
                    link = link or await asyncio.open_connection("127.0.0.1", port)
                    link[1].write(f"{head}Content-Length: {len(data)}\r\n\r\n".encode() + data)
                    status, found, first_s = await _read(link[0])
            except (OSError, EOFError, ValueError):
                status, found, first_s = 0, b"", began_s
            answers.append(Answer(body, status, found, first_s - began_s, time.perf_counter() - began_s, time.time()))
            if status != 200:
                link = None
            if pause_s or status != 200:
                await asyncio.sleep(pause_s or 0.1)

    async def run() -> None:
        await asyncio.gather(*(client() for _ in range(clients)))

    asyncio.run(run())
    return answers


async def _read(reader: asyncio.StreamReader) -> tuple[int, bytes, float]:
    head = await reader.readuntil(b"\r\n\r\n")
    if length := re.search(rb"(?i)content-length: (\d+)", head):
        return int(head[9:12]), await reader.readexactly(int(length[1])), time.perf_counter()
    parts, first_s = [], 0.0
    while size := int(await reader.readline(), 16):
        parts.append((await reader.readexactly(size + 2))[:-2])
        first_s = first_s or time.perf_counter()
    await reader.readline()
    return int(head[9:12]), b"".join(parts), first_s
