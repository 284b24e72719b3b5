"""Continuous batching for a model of transformers: each step reads parts of prompts, and generates the others' tokens."""

from __future__ import annotations

import os
import time
from collections import deque
from dataclasses import dataclass
from typing import Any
from zlib import crc32

import torch
from torch import Tensor

from plesio.errors import UserError
from plesio.serving.engines.attention import KeyValueCache, PackedStep, run_packed, use_packed_attention
from plesio.serving.engines.prompts import Generation
from plesio.serving.engines.text import NOT_FINITE
from plesio.serving.messages import Sampling

CACHE_TOKENS = 1 << 16  # if several rows, each as long as the longest one, need more, generations wait or pause
FEWEST_TOKENS, STEP_S = 64, 0.1  # a step reads at least this many tokens of prompts; more if steps stay this short
GROWTH = 128  # the cache's rows grow by at least this many tokens
PREFIXES, PREFIX_TOKENS, SHORTEST_PREFIX = 32, 1 << 14, 16  # limits for the finished sequences that later prompts reuse


@dataclass
class CachedRow:
    """A running generation. `done`: how many of its tokens are in the cache."""

    generation: Generation
    done: int = 0


class ContinuousBatch:
    """A `TokenBatch`. `budget`: the most tokens in a step. `most`: the most generations that run at once."""

    def __init__(self, model: Any, budget: int, most: int) -> None:
        self.model = model
        self.budget = budget
        self.most = min(most, budget)
        self._pace = FEWEST_TOKENS  # how many tokens of prompts a step reads now
        self._device = model.device
        self._cache = KeyValueCache()
        self._rows: list[CachedRow] = []
        self._waiting: list[Generation] = []
        self._prefixes: deque[tuple[list[int], list[Tensor]]] = deque()  # (tokens, their keys and values); oldest first

    def add(self, generation: Generation) -> None:
        self._waiting.append(generation)
        self._waiting.sort(key=_order)

    @torch.inference_mode()
    def remove(self, generation: Generation) -> None:
        self._waiting = [waiting for waiting in self._waiting if waiting is not generation]
        number = next((number for number, row in enumerate(self._rows) if row.generation is generation), None)
        if number is None:
            return
        self._keep_prefix(number)
        last = self._rows.pop()
        if number < len(self._rows):  # the running rows must be the cache's first rows
            self._rows[number] = last
            self._cache.write(number, self._cache.read(len(self._rows), last.done), last.done)

    @torch.inference_mode()
    def step(self) -> list[tuple[int, int]]:
        self._pause_for_room()
        self._admit()
        spans, spare, began_s = [], min(self._pace, self.budget - len(self._rows)), time.monotonic()
        for row in self._rows:
            more = min(spare, len(row.generation.tokens) - row.done - 1)
            spans.append((row.done, row.done + 1 + more))
            spare -= more
        self._reserve(len(spans), max(stop for _, stop in spans))
        tokens = [x for row, span in zip(self._rows, spans, strict=True) for x in row.generation.tokens[slice(*span)]]
        logits = run_packed(self.model, PackedStep(self._cache, spans, self._device), tokens)
        top, best = logits.max(1)
        found = []
        for number, (row, finite, token) in enumerate(
            zip(self._rows, top.isfinite().tolist(), best.tolist(), strict=True)
        ):
            generation, row.done = row.generation, spans[number][1]
            if not finite:
                self._forget(number)
                found.append((generation.request.id, NOT_FINITE))
            elif row.done == len(generation.tokens):
                if (sampling := generation.request.sampling).temperature > 0:
                    token = sample(logits[number], sampling, row.done)
                found.append((generation.request.id, token))
        if not spare:
            self._pace = max(FEWEST_TOKENS, round(len(tokens) * min(2.0, STEP_S / (time.monotonic() - began_s))))
        return found

    def close(self) -> None:
        """Do nothing: the batch holds only memory."""

    def _forget(self, number: int) -> None:
        """Clear a row, so that its NaNs do not reach the next generation in this row."""
        self._rows[number].done = 0
        for part in self._cache.read(number, self._cache.capacity):
            part.zero_()

    def _pause_for_room(self) -> None:
        """Let the least urgent generations wait again while the cache is too full. Later they read their tokens anew."""
        while len(self._rows) > 1 and len(self._rows) * max(len(x.generation.tokens) for x in self._rows) > CACHE_TOKENS:
            self.remove(paused := max((row.generation for row in self._rows), key=_order))
            self.add(paused)

    def _admit(self) -> None:
        """Start waiting generations while the step's budget and the cache have room."""
        while self._waiting and len(self._rows) < self.most:
            new = self._waiting[0]
            longest = GROWTH + max([len(new.tokens), *(len(row.generation.tokens) for row in self._rows)])
            unread = sum(len(row.generation.tokens) - row.done for row in self._rows)
            if self._rows and ((len(self._rows) + 1) * longest > CACHE_TOKENS or unread >= self.budget):
                return
            new.reused, parts = self._longest_prefix(new.tokens[:-1])
            if new.reused:
                self._reserve(len(self._rows) + 1, max([new.reused, *(row.done for row in self._rows)]))
                self._cache.write(len(self._rows), parts, new.reused)
            self._rows.append(CachedRow(self._waiting.pop(0), new.reused))

    def _reserve(self, rows: int, length: int) -> None:
        cache = self._cache
        if rows > cache.rows or length > cache.capacity:
            capacity = cache.capacity if length <= cache.capacity else length + max(GROWTH, length // 2)
            size = cache.rows if rows <= cache.rows else min(self.most, rows + rows // 2), capacity
            cache.resize(*(size if size[0] * size[1] <= 2 * CACHE_TOKENS else (rows, length + GROWTH)))

    def _longest_prefix(self, tokens: list[int]) -> tuple[int, list[Tensor]]:
        """Return how many of these tokens a running or a finished sequence begins with, and its keys and values."""

        def shared(other: list[int]) -> int:
            if len(tokens) < SHORTEST_PREFIX or other[:SHORTEST_PREFIX] != tokens[:SHORTEST_PREFIX]:
                return 0
            return len(os.path.commonprefix([tokens, other]))

        best = max(((shared(other), parts) for other, parts in self._prefixes), key=lambda x: x[0], default=(0, []))
        for number, row in enumerate(self._rows):
            if (length := min(row.done, shared(row.generation.tokens))) > best[0]:
                best = length, self._cache.read(number, length)
        return best

    def _keep_prefix(self, number: int) -> None:
        row = self._rows[number]
        if (length := min(row.done, PREFIX_TOKENS)) >= SHORTEST_PREFIX:
            self._prefixes.append(
                (row.generation.tokens[:length], [x.clone() for x in self._cache.read(number, length)])
            )
        while len(self._prefixes) > PREFIXES or sum(len(tokens) for tokens, _ in self._prefixes) > PREFIX_TOKENS:
            self._prefixes.popleft()


def _order(generation: Generation) -> tuple[int, int]:
    return -generation.request.priority, generation.request.id


def sample(logits: Tensor, sampling: Sampling, position: int) -> int:
    """Draw a token from `logits` (vocabulary,). The noise depends only on the seed and the position, so replicas agree.

    Logits are rounded differently in different batches. With Gumbel noise, that changes a token only in a near tie.
    """
    scores = ((logits - logits.max()) / sampling.temperature).cpu()
    if sampling.top_p < 1:
        weights, order = scores.softmax(0).sort(descending=True, stable=True)
        scores[order[int(torch.searchsorted(weights.cumsum(0), sampling.top_p)) + 1 :]] = -torch.inf
    generator = torch.Generator().manual_seed(crc32(f"{sampling.seed} {position}".encode()))
    return int((scores - (-torch.rand(len(scores), generator=generator).log()).log()).argmax())


@torch.inference_mode()
def score(model: Any, tokens: list[int]) -> tuple[Tensor, Tensor]:
    """Return the log-probability of each token of a text after the first, and the tokens that the model finds likeliest."""
    cache = KeyValueCache()
    cache.resize(1, len(tokens))
    logits = run_packed(model, PackedStep(cache, [(0, len(tokens))], model.device), tokens, every=True)[:-1]
    return logits.log_softmax(1)[range(len(logits)), tokens[1:]], logits.argmax(1)


@torch.inference_mode()
def prepare_model(model: Any) -> int:
    """Give a model the packed attention, and return the longest context for it. Raises UserError if its results change."""
    config = model.config.get_text_config()
    rope = getattr(config, "rope_parameters", None) or {}
    context = getattr(config, "max_position_embeddings", None) or 2048
    if rope.get("rope_type") == "longrope":  # beyond this length, one long sequence would change the others' positions
        context = rope.get("original_max_position_embeddings", context)
    ids = torch.randint(config.vocab_size, (2, 6), generator=torch.Generator().manual_seed(0)).to(model.device)
    expected, (first, second) = model(ids, use_cache=False).logits.float(), ids.tolist()
    cache = KeyValueCache()
    cache.resize(2, 6)
    try:
        if others := set(getattr(config, "layer_types", None) or ()) - {"full_attention", "sliding_attention"}:
            raise UserError(f"it has layers of the type {min(others)}")
        use_packed_attention(model)
        run_packed(model, PackedStep(cache, [(0, 5), (0, 2)], model.device), first[:5] + second[:2])
        step = PackedStep(cache, [(5, 6), (2, 5)], model.device)
        found, wanted = run_packed(model, step, first[5:] + second[2:5]), expected[[0, 1], [5, 4]]
        tolerance = 1e-3 if model.dtype == torch.float32 else 0.1
        if not cache.tensors or found.shape != wanted.shape or not (found - wanted).norm() <= tolerance * wanted.norm():
            raise UserError("its results change in a packed batch")
    except Exception as error:  # a model that does not fit can raise anything
        raise UserError(
            f"the built-in engine cannot run {type(model).__name__}: {error}; use --engine vllm, or serve a class of your "
            "own that calls `generate`"
        ) from error
    window = getattr(config, "sliding_window", None) or 0
    applies_window = window and "sliding_attention" in (getattr(config, "layer_types", None) or ["sliding_attention"])
    return int(min(context, window) if applies_window and step.windows == {None} else context)
