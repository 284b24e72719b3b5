"""Turns a request into tokens, and generated tokens into text."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec
from jinja2 import TemplateError

from plesio.serving.engines.base import InvalidRequest
from plesio.serving.messages import ServeRequest

CHARACTERS = 64  # a text with more than this many characters for each allowed token is refused before it is tokenized
USUAL_CHARACTERS = 8  # if a text has more characters than this for each allowed token, it is first counted in pieces
PIECE = 1 << 16  # characters
TAIL = 8  # a token's text can depend on the tokens before it, so decoding begins with up to this many of the prompt


def is_far_too_long(text: str, tokenizer: Any, limit: int) -> bool:
    """Return whether a text has far more than `limit` tokens. Tokenizing all of a huge text would look like a hang."""
    if not USUAL_CHARACTERS * limit < len(text) <= CHARACTERS * limit:
        return len(text) > CHARACTERS * limit
    counts = (len(tokenizer.encode(text[i : i + PIECE], verbose=False)) for i in range(0, len(text), PIECE))
    return any(total > 2 * limit for total in itertools.accumulate(counts))


class TextStream:
    """Decodes tokens one by one.

    It holds back an incomplete UTF-8 character, and text that may be the beginning of a stop string.
    """

    def __init__(self, decode: Callable[[list[int]], str], before: list[int], stops: tuple[str, ...]) -> None:
        self._decode = decode
        self._stops = stops
        tails = (before[-count:] for count in range(min(TAIL, len(before)), 0, -1))
        self._window = next((tail for tail in tails if "\ufffd" not in decode(tail)), [])  # the last tokens
        self._known = len(self._window)  # how many of them are text already
        self._held = ""
        self.stopped = False

    def add(self, token: int | None, last: bool = False) -> str:
        """Return the text that is certain after this token. `last`: no further token will come."""
        self._window += [] if token is None else [token]
        old, new = self._decode(self._window[: self._known]), self._decode(self._window)
        text = self._held
        if len(new) > len(old) and (last or not new.endswith("\ufffd")):
            text += new[len(old) :]
            self._window = self._window[self._known :]
            self._known = len(self._window)
        if found := [text.index(stop) for stop in self._stops if stop in text]:
            self.stopped = True
            return text[: min(found)]
        starts = (n for stop in self._stops for n in range(1, min(len(stop), len(text) + 1)) if text.endswith(stop[:n]))
        end = len(text) - (0 if last else max(starts, default=0))
        self._held = text[end:]
        return text[:end]


@dataclass
class Generation:
    """A request for text. `tokens`: the prompt, and then the generated tokens. It ends with `limit` tokens at most."""

    request: ServeRequest
    tokens: list[int]
    prompt_length: int
    limit: int
    text: TextStream
    version: str = ""
    reused: int = 0  # how many tokens of the prompt came from the cache


@dataclass(frozen=True)
class Vocabulary:
    """A tokenizer of transformers, and the limits of its model. `ends`: the tokens that end a text."""

    tokenizer: Any
    size: int
    context: int
    ends: frozenset[int]

    def begin(self, request: ServeRequest) -> Generation:
        """Tokenize a request. If another replica has begun the answer, continue after its tokens. Raises InvalidRequest."""
        if request.kind not in ("complete", "chat"):
            raise InvalidRequest("this model generates text; use /v1/completions or /v1/chat/completions")
        if len(request.body) > CHARACTERS * self.context:
            raise self._far_too_long()
        body = msgspec.json.decode(request.body)
        prompt = self._chat(body) if request.kind == "chat" else body
        prompt = self._encode(prompt) if isinstance(prompt, str) else prompt
        if not prompt or not 0 <= min(prompt) <= max(prompt) < self.size:
            raise InvalidRequest(f"the prompt needs at least one token, and only tokens from 0 to {self.size - 1}")
        limit = len(prompt) + (request.sampling.max_tokens or self.context - len(prompt))
        if len(prompt) >= self.context:
            raise InvalidRequest(
                f"the prompt has {len(prompt)} tokens, but this server allows only {self.context} tokens for the prompt and "
                "the answer together; shorten the prompt"
            )
        if limit > self.context:
            raise InvalidRequest(
                f"the prompt has {len(prompt)} tokens, and the answer may have {limit - len(prompt)}, but this server's "
                f"context has {self.context}; shorten the prompt, or lower max_tokens"
            )
        text = TextStream(self._decode, prompt if request.kind == "complete" else [], request.sampling.stop)
        for token in request.tokens:
            text.add(token)
        return Generation(request, [*prompt, *request.tokens], len(prompt), limit, text)

    def _chat(self, messages: list[dict[str, str]]) -> list[int]:
        if not self.tokenizer.chat_template:
            raise InvalidRequest("this model's tokenizer has no chat template; use /v1/completions")
        try:
            text = self.tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        except (TemplateError, ValueError) as error:
            raise InvalidRequest(f"the model's chat template refuses these messages: {error}") from None
        return self._encode(text, add_special_tokens=False)

    def _encode(self, text: str, **options: bool) -> list[int]:
        if is_far_too_long(text, self.tokenizer, self.context):
            raise self._far_too_long()
        return list(self.tokenizer.encode(text, verbose=False, **options))

    def _far_too_long(self) -> InvalidRequest:
        return InvalidRequest(f"the prompt is far longer than the model's context of {self.context} tokens; shorten it")

    def _decode(self, tokens: list[int]) -> str:
        return str(
            getattr(self.tokenizer, "backend_tokenizer", self.tokenizer).decode(tokens, skip_special_tokens=True)
        )
