"""The engine for language models. It keeps a batch for each version, so that a generation ends on its first weights."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from plesio.serving.engines.prompts import Generation, Vocabulary
from plesio.serving.messages import End, RequestOutput, ServeRequest, error_output

NOT_FINITE = -1  # takes the place of a token if the model's output has no finite maximum


class TokenBatch(Protocol):
    """Generates tokens with one version of a model. Generations join and leave between two steps."""

    def add(self, generation: Generation) -> None:
        """Generate the tokens that follow `generation.tokens`. The caller appends each new token there."""

    def remove(self, generation: Generation) -> None: ...

    def step(self) -> list[tuple[int, int]]:
        """Run the model once. Return (request's id, token) for each new token."""

    def close(self) -> None: ...


class TextEngine:
    """An `Engine` that generates text.

    `make_batch`: a function that takes the model of a new version, and returns a `TokenBatch` for it.
    `restart`: whether a new version restarts the requests that have begun to generate, unless they are streamed.
    `most_versions`: how many versions can run at once. With 1, new requests wait until the old version is idle.
    """

    def __init__(
        self, vocabulary: Vocabulary, version: str, batch: TokenBatch, make_batch: Callable[[Any], TokenBatch],
        restart: bool = False, most_versions: int = 2,
    ) -> None:  # fmt: skip
        self.vocabulary = vocabulary
        self.make_batch = make_batch
        self.restart = restart
        self.most_versions = most_versions
        self._batches = {version: batch}  # the newest one last
        self._generations: dict[int, Generation] = {}  # a generation without a version waits for the next version
        self._next: tuple[str, Any] | None = None

    @property
    def versions(self) -> tuple[str, ...]:
        return tuple(self._batches)

    @property
    def busy(self) -> bool:
        return bool(self._generations or self._next)

    def submit(self, request: ServeRequest) -> None:
        generation = self._generations[request.id] = self.vocabulary.begin(request)
        if request.version or self._next is None or self.most_versions > 1:
            self._start(generation)

    def cancel(self, id: int) -> None:
        if (generation := self._generations.pop(id, None)) is not None and generation.version:
            self._batches[generation.version].remove(generation)

    def allow(self, id: int, count: int) -> None:
        """Do nothing: the model's context limits how far a generation can be ahead of its client."""

    def update(self, version: str, modules: Sequence[Any]) -> None:
        self._next = version, modules[0]

    def step(self) -> list[RequestOutput]:
        outputs = self._switch(*self._next) if self._next is not None else []
        for version in self._versions_in_use():
            for id, token in self._batches[version].step():
                if id in self._generations:
                    outputs.append(self._add_token(self._generations[id], token))
        return outputs

    def close(self) -> None:
        for batch in self._batches.values():
            batch.close()

    def _start(self, generation: Generation) -> None:
        generation.version = generation.request.version or self.versions[-1]
        self._batches[generation.version].add(generation)

    def _versions_in_use(self) -> list[str]:
        return [version for version in self._batches if any(x.version == version for x in self._generations.values())]

    def _switch(self, version: str, model: Any) -> list[RequestOutput]:
        """Begin to serve a new version if there is room for it. Return the outputs of the requests that begin again."""
        again = [id for id, generation in self._generations.items() if self._may_restart(generation)]
        staying = {x.version for id, x in self._generations.items() if x.version and id not in again}
        if len(staying) >= self.most_versions:
            return []
        for id in again:
            self.cancel(id)
        kept = staying or set(self.versions[-1:] if self.most_versions > 1 else ())  # for the streams of a lost replica
        self._batches = {old: batch for old, batch in self._batches.items() if old in kept}
        self._batches[version], self._next = self.make_batch(model), None
        for generation in self._generations.values():
            if not generation.version:
                self._start(generation)
        return [RequestOutput(id, end="restart") for id in again]

    def _may_restart(self, generation: Generation) -> bool:
        request, begun = generation.request, len(generation.tokens) > generation.prompt_length
        return bool(generation.version) and not request.restarted and (not begun or self.restart and not request.stream)

    def _add_token(self, generation: Generation, token: int) -> RequestOutput:
        id = generation.request.id
        if token == NOT_FINITE:
            self.cancel(id)
            return error_output(id, "failed", f"version {generation.version} of the model returned NaN or infinity")
        generation.tokens.append(token)
        ended, full = token in self.vocabulary.ends, len(generation.tokens) >= generation.limit
        text = generation.text.add(None if ended else token, last=ended or full).encode()
        end: End = "stop" if ended or generation.text.stopped else "length" if full else ""
        if not end:
            return RequestOutput(id, generation.version, text, (token,))
        self.cancel(id)
        prompt = generation.prompt_length
        usage = prompt, min(prompt, generation.reused), len(generation.tokens) - prompt
        return RequestOutput(id, generation.version, text, (token,), end, usage)
