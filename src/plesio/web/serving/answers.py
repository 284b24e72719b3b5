"""Writes outputs as the bodies and events that OpenAI's clients read."""

from __future__ import annotations

import base64
import secrets
import time
from array import array
from typing import Any

import msgspec

from plesio.serving.messages import RequestOutput
from plesio.web.problems import RETRY_S, Refusal

DONE = b"data: [DONE]\n\n"


def event(value: Any) -> bytes:
    """Return a server-sent event."""
    return b"data: " + msgspec.json.encode(value) + b"\n\n"


def refusal_of(output: RequestOutput) -> Refusal:
    """Return the error answer for an output that ends with an error."""
    status, kind = {"invalid": (400, "invalid_request_error"), "failed": (500, "model_error")}.get(
        output.end, (503, "away")
    )
    return Refusal(status, kind, output.data.decode(errors="replace"), retry_s=RETRY_S * (status == 503))


def error_body(refusal: Refusal) -> dict[str, Any]:
    return {"error": {"message": refusal.problem.message, "type": refusal.problem.kind, "code": refusal.status}}


class TextAnswer:
    """The answer to one request for a completion. `shows_usage`: whether a stream ends with an event of token counts."""

    def __init__(self, model: str, chat: bool, shows_usage: bool) -> None:
        self.chat = chat
        self.shows_usage = shows_usage
        self._head = {"id": ("chatcmpl-" if chat else "cmpl-") + secrets.token_hex(12), "created": int(time.time())}
        self._head["model"] = model
        self._role = {"role": "assistant"}  # only the first event names the role

    def whole(self, output: RequestOutput) -> dict[str, Any]:
        return self._body(output, "chat.completion", "message") | {"usage": _usage(output)}

    def events(self, output: RequestOutput) -> bytes:
        if not output.data and not output.end:
            return b""
        body = self._body(output, "chat.completion.chunk", "delta")
        usage = event(body | {"choices": [], "usage": _usage(output)}) if output.end and self.shows_usage else b""
        return event(body) + usage + (DONE if output.end else b"")

    def _body(self, output: RequestOutput, chat_object: str, key: str) -> dict[str, Any]:
        text, role, self._role = output.data.decode(), self._role, {}
        choice = {"index": 0, "finish_reason": output.end or None, "logprobs": None}
        content = {key: role | {"content": text}} if self.chat else {"text": text}
        kind = chat_object if self.chat else "text_completion"
        return self._head | {"object": kind, "system_fingerprint": output.version, "choices": [choice | content]}


def embeddings(output: RequestOutput, model: str, count: int, as_base64: bool) -> dict[str, Any]:
    size = len(output.data) // count
    parts = (output.data[start : start + size] for start in range(0, len(output.data), size))
    vectors = (base64.b64encode(part).decode() if as_base64 else array("f", part).tolist() for part in parts)
    data = [{"object": "embedding", "index": index, "embedding": vector} for index, vector in enumerate(vectors)]
    usage = {"prompt_tokens": output.usage[0], "total_tokens": output.usage[0]}
    return {"object": "list", "model": model, "system_fingerprint": output.version, "data": data, "usage": usage}


def prediction(output: RequestOutput) -> dict[str, Any]:
    return {"result": msgspec.Raw(output.data), "version": output.version}


def prediction_events(output: RequestOutput) -> bytes:
    return DONE if output.end else event(prediction(output))


def _usage(output: RequestOutput) -> dict[str, Any]:
    prompt, reused, generated = output.usage
    counts = {"prompt_tokens": prompt, "completion_tokens": generated, "total_tokens": prompt + generated}
    return counts | {"prompt_tokens_details": {"cached_tokens": reused}}
