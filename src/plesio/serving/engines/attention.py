"""Attention for a batch whose sequences have different lengths. It replaces the attention of a model of transformers.

The model gets the new tokens of all sequences as one row, without padding. Each sequence has a row in the cache.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention
from transformers import AttentionInterface

from plesio.errors import UserError

NAME = "plesio_packed"
UNSUPPORTED = ("softcap", "s_aux", "position_bias", "indices")


class KeyValueCache:
    """The attention cache: the keys of layer 0, its values, the keys of layer 1, and so on.

    Each tensor is (rows, key heads, capacity, head width). A negative row number names a prefix that is stored separately
    for later prompts. If `changes` is a list, `change` records its calls there, so that other stages can repeat them.
    """

    def __init__(self) -> None:
        self.tensors: list[Tensor] = []
        self.rows = self.capacity = 0
        self.changes: list[Any] | None = None
        self._kept: dict[int, list[Tensor]] = {}

    @torch.inference_mode()
    def change(self, method: str, arguments: tuple[int, ...]) -> None:
        """Call `resize`, `copy` or `clear`."""
        getattr(self, method)(*arguments)
        if self.changes is not None:
            self.changes.append((method, arguments))

    def resize(self, rows: int, capacity: int) -> None:
        """Change the size, and keep the contents that fit."""
        kept_rows, kept = min(rows, self.rows), min(capacity, self.capacity)
        self.rows, self.capacity = rows, capacity
        for number, old in enumerate(self.tensors):
            self.tensors[number] = self._new(old)
            self.tensors[number][:kept_rows, :, :kept] = old[:kept_rows, :, :kept]

    def copy(self, source: int, row: int, length: int) -> None:
        """Copy the beginning of the row `source` into another row."""
        parts = [x[:, :length] for x in (self._kept[source] if source < 0 else (x[source] for x in self.tensors))]
        if row < 0:
            self._kept[row] = [part.clone() for part in parts]
        for tensor, part in zip(self.tensors, parts, strict=True) if row >= 0 else ():
            tensor[row, :, :length] = part

    def clear(self, row: int) -> None:
        self._kept.pop(row, None)
        for tensor in self.tensors if row >= 0 else ():
            tensor[row].zero_()

    def tensor(self, number: int, like: Tensor) -> Tensor:
        if number == len(self.tensors):
            self.tensors.append(self._new(like))
        return self.tensors[number]

    def _new(self, like: Tensor) -> Tensor:
        return like.new_zeros(self.rows, like.shape[1], self.capacity, like.shape[3])  # masked NaNs would still spread


class PackedStep:
    """One call of the model. `spans`: for each row of the cache, the positions [start, stop) of its new tokens."""

    def __init__(self, cache: KeyValueCache, spans: list[tuple[int, int]], device: torch.device) -> None:
        self.cache = cache
        self.spans = spans
        self.ends = list(accumulate(stop - start for start, stop in spans))  # in the packed row
        self.last = torch.tensor(self.ends, device=device) - 1  # (rows,)
        self.rows = torch.tensor(
            [row for row, span in enumerate(spans) for _ in range(*span)], device=device
        )  # (tokens,)
        self.positions = torch.tensor([position for span in spans for position in range(*span)], device=device)
        self.windows: set[int | None] = set()  # the sliding windows that the model's layers have named
        self._longest = max(stop for _, stop in spans)
        self._masks: dict[int | None, Tensor] = {}
        self._stored = 0

    def attend(self, query: Tensor, key: Tensor, value: Tensor, scale: float | None, window: int | None) -> Tensor:
        """Store a layer's keys and values, and attend. Takes (1, heads, tokens, width); returns (tokens, heads, width)."""
        keys, values, count = self._store(key), self._store(value), len(self.spans)
        if window not in self._masks:
            self.windows.add(window)
            self._masks[window] = _visible(self.positions[self.last], self._longest, window)[:, None, None]
        queries = query[0].transpose(0, 1)  # (tokens, heads, width)
        decodes_only = count == len(queries)
        grouped = (queries if decodes_only else queries[self.last]).reshape(count, keys.shape[1], -1, keys.shape[3])
        newest = scaled_dot_product_attention(
            grouped,
            keys[:count, :, : self._longest],
            values[:count, :, : self._longest],
            self._masks[window],
            scale=scale,
        ).flatten(1, 2)  # (rows, heads, width): each row's last token
        if decodes_only:
            return newest
        output = newest[self.rows]
        for row, ((start, stop), end) in enumerate(zip(self.spans, self.ends, strict=True)):
            if stop - start > 1:
                part = slice(end - (stop - start), end)
                output[part] = scaled_dot_product_attention(
                    query[:, :, part], keys[row : row + 1, :, :stop], values[row : row + 1, :, :stop],
                    _visible(self.positions[part], stop, window), scale=scale, enable_gqa=True,
                )[0].transpose(0, 1)  # fmt: skip
        return output

    def _store(self, new: Tensor) -> Tensor:
        cached = self.cache.tensor(self._stored, new)
        cached[self.rows, :, self.positions] = new[0].transpose(0, 1)
        self._stored += 1
        return cached


def _visible(positions: Tensor, length: int, window: int | None) -> Tensor:
    """Return which of the first `length` positions each of `positions` may see, as (positions, length)."""
    distance = positions[:, None] - torch.arange(length, device=positions.device)
    return distance >= 0 if window is None else (distance >= 0) & (distance < window)


def _attention(module: Any, query: Tensor, key: Tensor, value: Tensor, _: None, **given: Any) -> tuple[Tensor, None]:
    for feature in UNSUPPORTED:
        if given.get(feature) is not None:
            raise UserError(f"its attention uses {feature}")
    step: PackedStep = given["packed_step"]
    return step.attend(query, key, value, given.get("scaling"), given.get("sliding_window"))[None], None


def use_packed_attention(model: Any) -> None:
    AttentionInterface.register(NAME, _attention)
    model.set_attn_implementation(NAME)


def run_packed(model: Any, step: PackedStep, tokens: list[int], every: bool = False) -> Tensor:
    """Run the model on the new tokens of all rows. Return the logits after each row's last token, or after `every` token."""
    ids, kept = torch.tensor([tokens], device=step.last.device), 0 if every else step.last
    output = model(ids, position_ids=step.positions[None], use_cache=False, logits_to_keep=kept, packed_step=step)
    logits: Tensor = output.logits[0]  # (rows or tokens, vocabulary)
    return logits.float()
