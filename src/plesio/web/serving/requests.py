"""Reads the bodies of OpenAI's requests. A parameter that would change the answer, but is not supported, is refused."""

from __future__ import annotations

import difflib
import hashlib
import secrets
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from plesio.serving.messages import Sampling
from plesio.web.problems import Refusal

MAX_INPUTS = 2048
IGNORED = frozenset({"user", "metadata", "store", "service_tier", "safety_identifier"})
NEUTRAL: dict[str, Any] = {  # clients often send these values, which ask for nothing
    "n": 1, "best_of": 1, "frequency_penalty": 0, "presence_penalty": 0, "logit_bias": {}, "logprobs": False, "echo": False,
    "tools": [], "tool_choice": "none", "response_format": {"type": "text"},
}  # fmt: skip
StopText = Annotated[str, Meta(min_length=1, max_length=256)]
TokenCount = Annotated[int, Meta(ge=1, le=1 << 30)]
TokenIds = list[Annotated[int, Meta(ge=0, le=1 << 30)]]


class OpenAiBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    model: str = ""


class GenerationBody(OpenAiBody, kw_only=True):
    max_tokens: TokenCount | None = None
    temperature: Annotated[float, Meta(ge=0, le=100)] = 1.0
    top_p: Annotated[float, Meta(ge=0, le=1)] = 1.0
    seed: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] | None = None
    stop: StopText | Annotated[list[StopText], Meta(max_length=16)] = []
    stream: bool = False
    stream_options: dict[str, bool] = {}
    cache_salt: Annotated[str, Meta(min_length=1)] | None = None  # an empty salt would protect nothing
    prompt_cache_key: Annotated[str, Meta(min_length=1)] | None = None

    def salt(self) -> str:
        """Return a digest of vLLM's and OpenAI's names for a separate cache of prompts; '' if the request has neither."""
        names = self.cache_salt, self.prompt_cache_key
        return hashlib.sha256(msgspec.json.encode(names)).hexdigest() if any(names) else ""

    def sampling(self) -> Sampling:
        """Return the sampling. It always has a seed, so that another replica can continue the request."""
        seed = secrets.randbits(62) if self.seed is None else self.seed
        stops = (self.stop,) if isinstance(self.stop, str) else tuple(self.stop)
        return Sampling(self.max_tokens, self.temperature if self.temperature > 1e-5 else 0.0, self.top_p, seed, stops)


class CompletionBody(GenerationBody, kw_only=True):
    prompt: str | list[Any]
    max_tokens: TokenCount | None = 16

    def content(self) -> str | list[int]:
        prompt = self.prompt
        if isinstance(prompt, list) and prompt and isinstance(prompt[0], str | list):
            if len(prompt) > 1:
                raise invalid("a request can have one prompt; send one request for each, and the server batches them")
            prompt = prompt[0]
        return prompt if isinstance(prompt, str) else _convert(prompt, TokenIds)


class TextPart(msgspec.Struct):
    type: Literal["text"]
    text: str


class ChatMessage(msgspec.Struct):
    role: Literal["system", "developer", "user", "assistant"]
    content: str | list[TextPart]


class ChatBody(GenerationBody, kw_only=True):
    messages: Annotated[list[ChatMessage], Meta(min_length=1, max_length=16_384)]  # a template takes long for more
    max_completion_tokens: TokenCount | None = None

    def __post_init__(self) -> None:
        self.max_tokens = self.max_completion_tokens or self.max_tokens

    def content(self) -> list[dict[str, str]]:
        texts = (
            x.content if isinstance(x.content, str) else "\n".join(p.text for p in x.content) for x in self.messages
        )
        roles = ("system" if message.role == "developer" else message.role for message in self.messages)
        return [{"role": role, "content": text} for role, text in zip(roles, texts, strict=True)]


class EmbeddingBody(OpenAiBody, kw_only=True):
    input: str | Annotated[list[str], Meta(min_length=1, max_length=MAX_INPUTS)]
    encoding_format: Literal["float", "base64"] = "float"


OTHER_ROUTES = {"prompt": "send it to /v1/completions", "messages": "send it to /v1/chat/completions"}


def invalid(message: str) -> Refusal:
    return Refusal(400, "invalid_request_error", message)


def read_json(data: bytes, kind: Any = Any) -> Any:
    """Decode a body. Raises Refusal."""
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.ValidationError as error:
        raise invalid(f"the body is not valid: {error}") from None
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise invalid(f"the body is not JSON: {error}") from None


def read_body[Body: OpenAiBody](data: bytes, kind: type[Body], model: str) -> Body:
    """Decode a request for the model with this name. Raises Refusal."""
    fields = {key: value for key, value in read_json(data, dict[str, Any]).items() if value is not None}
    for key in fields.keys() - set(kind.__struct_fields__):
        counts_tokens = key == "logprobs" and fields[key] is not False  # in Python, 0 equals False
        if key not in IGNORED and (fields[key] != NEUTRAL.get(key) or counts_tokens):
            similar = difflib.get_close_matches(key[:60].replace("_new_", "_"), kind.__struct_fields__, 1, 0.85)
            mend = f"write {similar[0]!r}" if similar else "omit it"
            mend = OTHER_ROUTES.get(key, mend) if kind is not EmbeddingBody else mend
            raise invalid(f"plesio does not support the parameter {key[:60]!r}; {mend}")
        del fields[key]
    if kind is EmbeddingBody and isinstance(given := fields.get("input"), list) and given and type(given[0]) in (int, list):
        raise invalid("`input` must have texts, not token ids; with LangChain, pass check_embedding_ctx_length=False")
    body: Body = _convert(fields, kind)
    check_model(body.model or model, model)
    return body


def check_model(name: str, model: str) -> None:
    if model not in (name, name.rpartition("/")[2]):  # a model of Hugging Face may be named with its owner
        raise Refusal(404, "model_not_found", f"the model {name[:200]!r} is unknown; this server has {model!r}")


def _convert(value: Any, kind: Any) -> Any:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        roles = "; a role must be system, developer, user or assistant" if str(error).endswith(".role`") else ""
        raise invalid(f"the body is not valid: {str(error)[:300]}{roles}") from None
