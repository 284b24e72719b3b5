"""Continuous batching for a model of transformers: each step reads parts of prompts, and generates the others' tokens."""

from __future__ import annotations

import itertools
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
from plesio.serving.messages import Sampling, StepPlan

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
    """A `TokenBatch`. `budget`: the most tokens in a step. `most`: the most generations that run at once.

    `stages`: into how many the model is cut. That many batches share the cache's limits, and a step takes as much longer.
    """

    def __init__(self, model: Any, budget: int, most: int, stages: int = 1) -> None:
        self.model = model
        self.stages = stages
        self.budget = budget
        self.most = min(most, budget)
        self._pace = FEWEST_TOKENS  # how many tokens of prompts a step reads now
        self._device = model.device
        self.cache = KeyValueCache()
        self._room = CACHE_TOKENS // stages
        self._paced_s: float | None = None  # when the step began, if `_pace` has limited it
        self._prefix_rows = itertools.count(-1, -1)
        self._rows: list[CachedRow] = []
        self._waiting: list[Generation] = []
        self._prefixes: deque[tuple[list[int], str, int]] = deque()  # (tokens, salt, row in the cache); oldest first

    def add(self, generation: Generation) -> None:
        self._waiting.append(generation)
        self._waiting.sort(key=_order)

    def remove(self, generation: Generation) -> None:
        self._waiting = [waiting for waiting in self._waiting if waiting is not generation]
        number = next((number for number, row in enumerate(self._rows) if row.generation is generation), None)
        if number is None:
            return
        self._keep_prefix(number)
        last = self._rows.pop()
        if number < len(self._rows):  # the running rows must be the cache's first rows
            self._rows[number] = last
            self.cache.change("copy", (len(self._rows), number, last.done))

    @torch.inference_mode()
    def step(self) -> list[tuple[int, int]]:
        plan = self.plan()
        logits = run_packed(self.model, PackedStep(self.cache, plan.spans, self._device), plan.tokens)
        return self.finish(plan, choose_tokens(logits, plan))

    def plan(self) -> StepPlan:
        """Choose the tokens of the next step. Do not call `remove` before `finish`."""
        self._pause_for_room()
        self._admit()
        plan, spare = StepPlan([], [], []), min(self._pace, self.budget - len(self._rows))
        for row in self._rows:
            known = row.generation.tokens
            stop = row.done + 1 + min(spare, len(known) - row.done - 1)
            spare -= stop - row.done - 1
            plan.spans.append((row.done, stop))
            plan.tokens.extend(known[row.done : stop])
            plan.sampling.append(row.generation.request.sampling if stop == len(known) else None)
        self._paced_s = None if spare else time.monotonic()
        self._reserve(len(plan.spans), max(stop for _, stop in plan.spans))
        return plan

    def finish(self, plan: StepPlan, tokens: list[int]) -> list[tuple[int, int]]:
        """End a step with the result of `choose_tokens`. Return (request's id, token) for each new token."""
        found = []
        for number, (row, token) in enumerate(zip(self._rows, tokens, strict=True)):
            row.done = plan.spans[number][1]
            if token == NOT_FINITE:
                self._forget(number)
            if token == NOT_FINITE or plan.sampling[number] is not None:
                found.append((row.generation.request.id, token))
        if self._paced_s is not None:
            faster = self.stages * STEP_S / (time.monotonic() - self._paced_s)
            self._pace = max(FEWEST_TOKENS, round(len(plan.tokens) * min(2.0, faster)))
        return found

    def close(self) -> None:
        """Do nothing: the batch holds only memory."""

    def _forget(self, number: int) -> None:
        """Clear a row, so that its NaNs do not reach the next generation in this row."""
        self._rows[number].done = 0
        self.cache.change("clear", (number,))

    def _pause_for_room(self) -> None:
        """Let the least urgent generations wait again while the cache is too full. Later they read their tokens anew."""
        while len(self._rows) > 1 and len(self._rows) * max(len(x.generation.tokens) for x in self._rows) > self._room:
            self.remove(paused := max((row.generation for row in self._rows), key=_order))
            self.add(paused)

    def _admit(self) -> None:
        """Start waiting generations while the step's budget and the cache have room."""
        while self._waiting and len(self._rows) < self.most:
            new = self._waiting[0]
            longest = GROWTH + max([len(new.tokens), *(len(row.generation.tokens) for row in self._rows)])
            unread = sum(len(row.generation.tokens) - row.done for row in self._rows)
            if self._rows and ((len(self._rows) + 1) * longest > self._room or unread >= self.budget):
                return
            new.reused, source = self._longest_prefix(new.tokens[:-1], new.request.cache_salt)
            if new.reused:
                self._reserve(len(self._rows) + 1, max([new.reused, *(row.done for row in self._rows)]))
                self.cache.change("copy", (source, len(self._rows), new.reused))
            self._rows.append(CachedRow(self._waiting.pop(0), new.reused))

    def _reserve(self, rows: int, length: int) -> None:
        cache = self.cache
        if rows > cache.rows or length > cache.capacity:
            capacity = cache.capacity if length <= cache.capacity else length + max(GROWTH, length // 2)
            size = cache.rows if rows <= cache.rows else min(self.most, rows + rows // 2), capacity
            cache.change("resize", size if size[0] * size[1] <= 2 * self._room else (rows, length + GROWTH))

    def _longest_prefix(self, tokens: list[int], salt: str) -> tuple[int, int]:
        """Return how many of these tokens a running or finished sequence with this salt begins with, and its row."""

        def shared(other: list[int], other_salt: str) -> int:
            if other_salt != salt or len(tokens) < SHORTEST_PREFIX or other[:SHORTEST_PREFIX] != tokens[:SHORTEST_PREFIX]:
                return 0
            return len(os.path.commonprefix([tokens, other]))

        best = max(((shared(other, other_salt), row) for other, other_salt, row in self._prefixes), default=(0, 0))
        for number, row in enumerate(self._rows):
            if (length := min(row.done, shared(row.generation.tokens, row.generation.request.cache_salt))) > best[0]:
                best = length, number
        return best

    def _keep_prefix(self, number: int) -> None:
        row = self._rows[number]
        if (length := min(row.done, PREFIX_TOKENS)) >= SHORTEST_PREFIX:
            kept = next(self._prefix_rows)
            self._prefixes.append((row.generation.tokens[:length], row.generation.request.cache_salt, kept))
            self.cache.change("copy", (number, kept, length))
        while len(self._prefixes) > PREFIXES or sum(len(x[0]) for x in self._prefixes) * self.stages > PREFIX_TOKENS:
            self.cache.change("clear", (self._prefixes.popleft()[2],))


def _order(generation: Generation) -> tuple[int, int]:
    return -generation.request.priority, generation.request.id


def choose_tokens(logits: Tensor, plan: StepPlan) -> list[int]:
    """Return the next token of each row, or NOT_FINITE. `logits`: (rows, vocabulary)."""
    top, best = logits.max(1)
    found: list[int] = torch.where(top.isfinite(), best, NOT_FINITE).tolist()
    for row, sampling in enumerate(plan.sampling):
        if sampling is not None and sampling.temperature > 0 and found[row] != NOT_FINITE:
            found[row] = sample(logits[row], sampling, plan.spans[row][1])
    return found


def sample(logits: Tensor, sampling: Sampling, position: int) -> int:
    """Draw a token from `logits` (vocabulary,). The noise depends only on the seed and the position, so replicas agree.

    Logits are rounded differently in different batches. With Gumbel noise, that changes a token only in a near tie.
    """
    scores = ((logits - logits.max()) / sampling.temperature).cpu()
    if sampling.top_p < 1:
        weights, order = scores.softmax(0).sort(descending=True, stable=True)
        scores[order[int(torch.searchsorted(weights.cumsum(0), sampling.top_p)) + 1 :]] = -torch.inf
    generator = torch.Generator().manual_seed(crc32(f"{sampling.seed} {position}".encode()))
    return int((scores - (-torch.rand(len(scores), generator=generator, device="cpu").log()).log()).argmax())


@torch.inference_mode()
def score(model: Any, tokens: list[int]) -> tuple[Tensor, Tensor]:
    """Return the log-probability of each token of a text after the first, and the tokens that the model finds likeliest."""
    cache = KeyValueCache()
    cache.resize(1, len(tokens))
    logits = run_packed(model, PackedStep(cache, [(0, len(tokens))], model.device), tokens, every=True)[:-1]
    return logits.log_softmax(1)[range(len(logits)), tokens[1:]], logits.argmax(1)


@torch.inference_mode()
def prepare_model(model: Any, stage: Any = None) -> int:
    """Give a model the packed attention, and return the longest context for it. Raises UserError if its results change.

    `stage`: a DecoderStage, if the model is cut.
    """
    config = model.config.get_text_config()
    rope = getattr(config, "rope_parameters", None) or {}
    context = getattr(config, "max_position_embeddings", None) or 2048
    if rope.get("rope_type") == "longrope":  # beyond this length, one long sequence would change the others' positions
        context = rope.get("original_max_position_embeddings", context)
    ids = torch.randint(config.vocab_size, (2, 6), generator=torch.Generator().manual_seed(0), device="cpu").to(model.device)
    received, cache = None if stage is None else stage.example(ids), KeyValueCache()

    def run(step: PackedStep) -> Tensor:
        tokens = ids[step.rows, step.positions].tolist()
        if stage is None:
            return run_packed(model, step, tokens)
        own = None if received is None else received[step.rows, step.positions][None]
        output: Tensor = stage.run(lambda: run_packed(model, step, tokens), own)
        return output if stage.last else output[0, step.last].float()

    expected = model(ids, use_cache=False).logits if stage is None else stage(ids if received is None else received)
    cache.resize(2, 6)
    try:
        if others := set(getattr(config, "layer_types", None) or ()) - {"full_attention", "sliding_attention"}:
            raise UserError(f"it has layers of the type {min(others)}")
        use_packed_attention(model)
        run(PackedStep(cache, [(0, 5), (0, 2)], model.device))
        step = PackedStep(cache, [(5, 6), (2, 5)], model.device)
        found, wanted = run(step), expected[[0, 1], [5, 4]].float()
        tolerance = 1e-3 if model.dtype == torch.float32 else 0.1
        if not cache.tensors or found.shape != wanted.shape or not (found - wanted).norm() <= tolerance * wanted.norm():
            raise UserError("its results change in a packed batch")
    except Exception as error:  # a model that does not fit can raise anything
        raise UserError(
            f"the built-in engine cannot run {type(model).__name__}: {error}; use --engine vllm, or serve a class of your "
            "own that calls `generate`"
        ) from error
    window = getattr(config, "sliding_window", None) or 0
    types = getattr(config, "layer_types", None)
    slides = not types or "sliding_attention" in (types if stage is None else types[stage.span])
    if not (0 < window < context and slides and step.windows == {None}):
        return int(context)
    if stage is not None and not stage.first and types and types[0] != "sliding_attention":  # the first stage sets the limit
        raise UserError(f"stages cannot apply the sliding window of {type(model).__name__}; omit --stages")
    return int(window)  # the layers do not name their window, so the engine cannot apply it
