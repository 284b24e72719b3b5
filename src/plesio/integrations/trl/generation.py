"""The task that generates the completions of one prompt. A worker keeps its model between tasks."""

from __future__ import annotations

import functools
import json
from typing import Any

import numpy as np
import torch
import transformers
from torch import Tensor

from plesio.pool.client.stored_values import fetch


def generate(
    config: str, weights: bytes, prompt: list[int], seed: int, sampling: dict[str, Any]
) -> list[dict[str, Any]]:
    """Return the completions, each as the fields of TRL's TurnRecord. `weights`: the handle of a stored state dict."""
    policy = _policy(config)
    policy.load(weights)
    return sample(policy.model, prompt, seed, **sampling)


class WorkerPolicy:
    """A model, and the handle of the weights that it has. Owned by a worker's process."""

    def __init__(self, model: Any) -> None:
        self.model = model
        self._weights = b""

    def load(self, weights: bytes) -> None:
        """Download and load these weights, unless the model has them."""
        if weights != self._weights:
            self._weights = b""  # a cancelled task can stop between two tensors
            tensors, state = fetch(weights), self.model.state_dict(keep_vars=True)
            by_identity = {id(state[name]): tensor for name, tensor in tensors.items()}  # tied weights arrive once
            self.model.load_state_dict({name: by_identity[id(own)] for name, own in state.items()})
            self._weights = weights


@functools.lru_cache(maxsize=1)
def _policy(config: str) -> WorkerPolicy:
    settings = transformers.AutoConfig.for_model(**json.loads(config))
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        return WorkerPolicy(transformers.AutoModelForCausalLM.from_config(settings, trust_remote_code=False).eval())


@torch.no_grad()
def sample(
    model: Any,
    prompt: list[int],
    seed: int,
    *,
    count: int,
    max_tokens: int,
    stop: list[int],
    reported: int,
    **shaping: Any,
) -> list[dict[str, Any]]:
    """Sample `count` completions. `reported`: how many of the most likely tokens to report at each position.

    This avoids `model.generate`, which applies the checkpoint's settings and keeps all tokens' scores at every position.
    """
    generator = torch.Generator(model.device).manual_seed(seed)
    turns: list[dict[str, Any]] = [{"output_ids": [], "output_log_probs": []} for _ in range(count)]
    tokens, cache, unfinished = torch.tensor([prompt] * count, device=model.device), None, list(range(count))
    for _ in range(max_tokens):
        output = model(input_ids=tokens, past_key_values=cache, use_cache=True, logits_to_keep=1)
        cache, log_probs = output.past_key_values, _log_probs(output.logits[:, -1].float(), **shaping)
        tokens = torch.multinomial(log_probs.exp(), 1, generator=generator)  # (count, 1)
        for n in unfinished:
            _append(turns[n], int(tokens[n]), log_probs[n], reported, truncated=shaping["top_k"] > 0)
        unfinished = [n for n in unfinished if turns[n]["output_ids"][-1] not in stop]
        if not unfinished:
            break
    if reported:
        for turn in turns:
            turn.update({name: np.stack(turn[name]) for name in ("output_sampler_ids", "output_sampler_logprobs")})
    return turns


def _log_probs(logits: Tensor, temperature: float, top_k: int, top_p: float, min_p: float | None) -> Tensor:
    logits = logits / temperature  # (count, vocabulary)
    if min_p:
        logits = transformers.MinPLogitsWarper(min_p)(None, logits)
    if top_k > 0:
        logits = transformers.TopKLogitsWarper(top_k)(None, logits)
    if top_p < 1:
        logits = transformers.TopPLogitsWarper(top_p)(None, logits)
    return logits.log_softmax(-1)


def _append(turn: dict[str, Any], token: int, log_probs: Tensor, reported: int, truncated: bool) -> None:
    turn["output_ids"].append(token)
    turn["output_log_probs"].append(float(log_probs[token]))
    if truncated:
        turn.setdefault("output_sampling_mask", []).append(log_probs.isfinite().nonzero()[:, 0].tolist())
    if reported:
        values, ids = log_probs.cpu().topk(min(reported, len(log_probs)))
        turn.setdefault("output_sampler_ids", []).append(ids.where(values.isfinite(), -1).numpy())  # -1: impossible
        turn.setdefault("output_sampler_logprobs", []).append(values.numpy())
