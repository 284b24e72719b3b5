"""Attention over TRL's packed prefix trees in plain PyTorch. TRL itself has only a kernel for GPUs."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import torch
from torch import Tensor
from transformers import AttentionInterface, AttentionMaskInterface

from plesio.errors import UserError

NAME = "plesio_tree"


def use_plain_attention(model: Any) -> None:
    """Let this model train without FlashAttention."""
    AttentionInterface.register(NAME, _attention)
    AttentionMaskInterface.register(NAME, lambda **_: None)
    model.set_attn_implementation(NAME)


def _attention(module: Any, query: Tensor, key: Tensor, value: Tensor, _: None, **given: Any) -> tuple[Tensor, None]:
    """Let each token see the earlier tokens on its path from the root. Tensors: (1, heads, tokens, width)."""
    for feature in ("sliding_window", "softcap", "indices", "position_bias"):
        if given.get(feature) is not None:
            raise UserError(
                f"this model's attention uses {feature}, which TRL's trainer supports only on a GPU; train on a GPU"
            )
    visible = torch.zeros(query.shape[2], query.shape[2], dtype=torch.bool)
    paths = given["tree_kv_index"].split(given["tree_cu_chains_k"].diff().tolist())
    for (start, end), path in zip(pairwise(given["tree_cu_chains_q"].tolist()), paths, strict=True):
        visible[start:end, path] = True
    key, value = (part.repeat_interleave(query.shape[1] // part.shape[1], 1) for part in (key, value))
    output = torch.nn.functional.scaled_dot_product_attention(
        query, key, value, visible.tril(), scale=given.get("scaling")
    )
    return output.transpose(1, 2), None
