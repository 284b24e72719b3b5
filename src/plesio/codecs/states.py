"""Converts the states of codecs to named tensors and back, without pickle: for safetensors files and torch checkpoints.

The codec's text is saved too, so that no other codec can load the state.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from plesio.codecs.base import Codec
from plesio.codecs.compose import FeedbackState
from plesio.errors import CodecError

CODEC = "codec"  # the name under which the codec's text is saved
ROOT = "state"  # all names of the state's tensors start with this


def save_state(codec: Codec, state: Any) -> dict[str, Tensor]:
    """Return a copy of the codec's state as named CPU tensors, for `load_state`."""
    text = torch.frombuffer(bytearray(repr(codec).encode()), dtype=torch.uint8)
    return {CODEC: text, **{name: _as_tensor(leaf) for name, leaf in _leaves(state, ROOT).items()}}


def load_state(codec: Codec, like: Tensor, tensors: Mapping[str, Tensor]) -> Any:
    """Return the state in these tensors. like: a tensor with the shape, dtype and device of the tensors to encode.

    Raises CodecError for the state of another codec, shape or dtype.
    """
    if CODEC not in tensors:
        raise CodecError(f"the tensors for codec {codec!r} are not a saved state; pass those that save_state returned")
    saved = bytes(tensors[CODEC].cpu().numpy()).decode(errors="replace")
    if saved != repr(codec):
        raise CodecError(
            f"the saved state belongs to codec {saved!r}, not to {codec!r}; use that codec, or create a new state"
        )
    form = codec.init(like)
    expected = {CODEC, *_leaves(form, ROOT)}
    if expected != {*tensors}:
        wrong = ", ".join(sorted(expected.symmetric_difference(tensors)))
        raise CodecError(f"a saved state does not fit codec {codec!r}; missing or unexpected tensors: {wrong}")
    return _loaded(codec, form, ROOT, tensors)


def has_residual(state: Any) -> bool:
    """Return whether this state contains a residual of error feedback that is not zero."""
    if isinstance(state, FeedbackState) and bool(state.residual.any()):
        return True
    return any(has_residual(part) for _, part in _parts(state))


def _parts(state: Any) -> list[tuple[str, Any]]:
    """Return (name, part) for each part of a tuple or dataclass. A leaf, which is a tensor or a number, has no parts."""
    if isinstance(state, tuple):
        return [(str(at), part) for at, part in enumerate(state)]
    if dataclasses.is_dataclass(state):
        return [(field.name, getattr(state, field.name)) for field in dataclasses.fields(state)]
    return []


def _leaves(state: Any, name: str) -> dict[str, Tensor | int | float]:
    """Return all tensors and numbers of a state, with names such as `state.inner.0.levels`."""
    if isinstance(state, Tensor | int | float):
        return {name: state}
    if not (state is None or isinstance(state, tuple) or dataclasses.is_dataclass(state)):
        raise CodecError(f"a codec's {name} is a {type(state).__name__}; use tensors, numbers, tuples and dataclasses")
    return {key: leaf for part, each in _parts(state) for key, leaf in _leaves(each, f"{name}.{part}").items()}


def _as_tensor(leaf: Tensor | int | float) -> Tensor:
    if isinstance(leaf, Tensor):
        return leaf.detach().cpu().clone(memory_format=torch.contiguous_format)
    return torch.tensor(leaf, dtype=torch.int64 if isinstance(leaf, int) else torch.float64, device="cpu")


def _loaded(codec: Codec, form: Any, name: str, tensors: Mapping[str, Tensor]) -> Any:
    if isinstance(form, Tensor | int | float):
        return _loaded_leaf(codec, form, name, tensors[name])
    parts = {part: _loaded(codec, each, f"{name}.{part}", tensors) for part, each in _parts(form)}
    if isinstance(form, tuple):
        return tuple(parts.values())
    return None if form is None else dataclasses.replace(form, **parts)


def _loaded_leaf(codec: Codec, form: Tensor | int | float, name: str, found: Tensor) -> Any:
    wanted = form if isinstance(form, Tensor) else _as_tensor(form)
    if (found.shape, found.dtype) != (wanted.shape, wanted.dtype):
        was, now = (f"{each.dtype} of shape {tuple(each.shape)}" for each in (found, wanted))
        raise CodecError(f"the saved state does not fit codec {codec!r}: {name!r} must be {now}, but is {was}")
    if isinstance(form, Tensor):
        return found.detach().to(form.device).clone(memory_format=torch.contiguous_format)
    return found.item()
