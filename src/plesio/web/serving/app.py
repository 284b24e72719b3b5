"""The routes of `plesio serve`; see docs/reference/serving.md."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec

from plesio.serving.messages import ERRORS, Kind, RequestOutput
from plesio.serving.service import ModelService
from plesio.web.guard import Guard, Receive, Scope, Send, header
from plesio.web.problems import Refusal, busy
from plesio.web.serving import answers
from plesio.web.serving.metrics import ServeMetrics
from plesio.web.serving.requests import (
    ChatBody,
    CompletionBody,
    EmbeddingBody,
    check_model,
    invalid,
    read_body,
    read_json,
)

MODELS = "/v1/models"
PART_BYTES = 64 << 10  # a larger answer is sent in parts, so that its request ends only when the client has read it
MAX_UNREAD_BYTES = 256 << 20  # while such answers have this size together, further ones are refused
Headers = Iterable[tuple[bytes, bytes]]
Route = Callable[[Scope, bytes, Send], Awaitable[None]]


class ServingApp(Guard):
    """The ASGI app. `name`: the model's name in requests. `max_requests`: further requests get the status 429."""

    size_advice = "send less at a time"

    def __init__(self, service: ModelService, name: str, token: str, token_place: str, max_requests: int) -> None:
        super().__init__(self._route, token, lambda peer, reason: None)
        self.service = service
        self.name = name
        self.token_place, self.max_requests = token_place, max_requests
        self.metrics = ServeMetrics(service)
        self._unread_bytes = 0
        self._routes: dict[str, tuple[str, Route]] = {
            "/v1/chat/completions": ("POST", self._generate), "/v1/completions": ("POST", self._generate),
            "/v1/embeddings": ("POST", self._embed), "/predict": ("POST", self._predict), MODELS: ("GET", self._models),
            "/health": ("GET", self._health), "/metrics": ("GET", self._metrics),
        }  # fmt: skip

    async def refuse(self, refusal: Refusal, scope: Scope, receive: Receive, send: Send) -> None:
        self.metrics.add_refusal(refusal.status)
        headers = [(key.encode(), value.encode()) for key, value in refusal.headers.items()]
        await _send_json(send, answers.error_body(refusal), refusal.status, headers)

    async def _route(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = MODELS if scope["path"].startswith(MODELS + "/") else scope["path"]
        if path not in self._routes:
            raise Refusal(404, "not_found", f"this path does not exist; the paths are {', '.join(self._routes)}")
        method, route = self._routes[path]
        if scope["method"] != method:
            refusal = Refusal(405, "method_not_allowed", f"{path} needs the method {method}")
            refusal.headers["Allow"] = method
            raise refusal
        await route(scope, (await receive())["body"], send)

    async def _generate(self, scope: Scope, data: bytes, send: Send) -> None:
        chat = "chat" in scope["path"]
        body = read_body(data, ChatBody, self.name) if chat else read_body(data, CompletionBody, self.name)
        answer = answers.TextAnswer(self.name, chat, body.stream_options.get("include_usage", False))
        write = answer.events if body.stream else answer.whole
        content, options = msgspec.json.encode(body.content()), {"sampling": body.sampling(), "cache_salt": body.salt()}
        await self._answer(scope, send, write, "chat" if chat else "complete", content, body.stream, **options)

    async def _embed(self, scope: Scope, data: bytes, send: Send) -> None:
        body = read_body(data, EmbeddingBody, self.name)
        texts = [body.input] if isinstance(body.input, str) else body.input

        def write(output: RequestOutput) -> Any:
            return answers.embeddings(output, self.name, len(texts), body.encoding_format == "base64")

        await self._answer(scope, send, write, "embed", msgspec.json.encode(texts), False)

    async def _predict(self, scope: Scope, data: bytes, send: Send) -> None:
        read_json(data, msgspec.Raw)
        query = scope["query_string"].lower()  # the library `requests` writes stream=True
        if query not in (b"", b"stream=true", b"stream=false"):
            raise invalid("/predict takes only the query ?stream=true; send the record as the body")
        stream = query == b"stream=true"
        await self._answer(
            scope, send, answers.prediction_events if stream else answers.prediction, "predict", data, stream
        )

    async def _answer(
        self, scope: Scope, send: Send, write: Callable[[RequestOutput], Any], kind: Kind, body: bytes, stream: bool,
        **options: Any,
    ) -> None:  # fmt: skip
        """Run a request and answer it. `write` formats an output: as events with `stream`, and as JSON without it."""
        began_s, (priority, deadline_s) = time.monotonic(), _urgency(scope)
        with self.service.request(kind, body, stream=stream, priority=priority, **options) as outputs:
            output = await _next_output(outputs, deadline_s)
            version = [(b"x-model-version", output.version.encode())]
            if not stream:
                await self._send_result(send, msgspec.json.encode(write(output)), version)
            else:
                self.metrics.first_seconds.observe(time.monotonic() - began_s)
                headers = [(b"content-type", b"text/event-stream"), (b"cache-control", b"no-cache"), *version]
                headers.append((b"x-accel-buffering", b"no"))  # otherwise nginx can hold the events back
                await send({"type": "http.response.start", "status": 200, "headers": headers})
                try:
                    while not output.end:
                        await send({"type": "http.response.body", "body": write(output), "more_body": True})
                        if kind == "predict":
                            self.service.read(output.id, len(output.data))
                        output = await _next_output(outputs, deadline_s)
                except Refusal as refusal:  # the status is sent already, so the error is the stream's last event
                    self.metrics.add_refusal(refusal.status)
                    return await send(
                        {"type": "http.response.body", "body": answers.event(answers.error_body(refusal))}
                    )
                await send({"type": "http.response.body", "body": write(output)})
        self.metrics.add_answer(began_s, output.usage[2])

    async def _send_result(self, send: Send, body: bytes, headers: Headers) -> None:
        """Send a JSON answer. Raises Refusal for a large one while too many bytes of other large answers are unread."""
        size_bytes = len(body) if len(body) > PART_BYTES else 0
        if size_bytes and self._unread_bytes >= MAX_UNREAD_BYTES:
            raise busy(f"clients have not read {MAX_UNREAD_BYTES >> 20} MiB of answers yet; try again in a moment")
        self._unread_bytes += size_bytes
        try:
            await _send(send, 200, [(b"content-type", b"application/json"), *headers], body)
        finally:
            self._unread_bytes -= size_bytes

    async def _models(self, scope: Scope, data: bytes, send: Send) -> None:
        name = scope["path"][len(MODELS) + 1 :]
        check_model(name or self.name, self.name)
        model = {"id": self.name, "object": "model", "created": 0, "owned_by": "plesio"}
        await _send_json(send, model if name else {"object": "list", "data": [model]})

    async def _health(self, scope: Scope, data: bytes, send: Send) -> None:
        rows = self.service.health()
        ready = [row for row in rows if row["state"] == "ready"]
        alive = any(row["state"] in ("ready", "silent") for row in rows)  # a silent replica may only be slow
        well = sum(row.get("follows", True) for row in ready) == len(rows)
        status = "ok" if well else "degraded" if alive else "unavailable"
        await _send_json(send, {"status": status, "replicas": rows}, 200 if alive else 503)

    async def _metrics(self, scope: Scope, data: bytes, send: Send) -> None:
        await _send(send, 200, [(b"content-type", b"text/plain; version=0.0.4")], self.metrics.text())


def _urgency(scope: Scope) -> tuple[int, float | None]:
    """Return a request's priority, and its deadline on the event loop's clock."""
    try:
        priority, timeout_s = int(header(scope, b"x-priority") or 0), float(header(scope, b"x-timeout-s") or math.inf)
    except ValueError:
        priority, timeout_s = 0, 0.0
    if abs(priority) > 1000 or not timeout_s > 0:
        raise invalid("X-Priority must be a whole number from -1000 to 1000, and X-Timeout-S a number above 0")
    return priority, None if timeout_s == math.inf else asyncio.get_running_loop().time() + timeout_s


async def _next_output(outputs: asyncio.Queue[RequestOutput], deadline_s: float | None) -> RequestOutput:
    """Wait for a request's next output. Raises Refusal if the request has failed, or at the deadline."""
    try:
        if deadline_s is None:
            output = await outputs.get()
        elif deadline_s <= asyncio.get_running_loop().time():
            raise TimeoutError
        else:
            async with asyncio.timeout_at(deadline_s):
                output = await outputs.get()
    except TimeoutError:
        raise Refusal(504, "timeout", "the request did not finish within its X-Timeout-S, and was cancelled") from None
    if output.end in ERRORS:
        raise answers.refusal_of(output)
    return output


async def _send_json(send: Send, value: Any, status: int = 200, headers: Headers = ()) -> None:
    await _send(send, status, [(b"content-type", b"application/json"), *headers], msgspec.json.encode(value))


async def _send(send: Send, status: int, headers: Headers, body: bytes) -> None:
    await send(
        {"type": "http.response.start", "status": status, "headers": [*headers, (b"content-length", b"%d" % len(body))]}
    )
    for start in range(0, len(body) or 1, PART_BYTES):
        end = start + PART_BYTES
        await send({"type": "http.response.body", "body": body[start:end], "more_body": end < len(body)})
