"""Checks the tensors that a learner uploads beside its parameters: files, buffers and the optimizers' states."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from plesio.errors import CodecError, ValueRefused
from plesio.training.config_checks import check_config
from plesio.training.tensors.buffers import FROZEN
from plesio.training.tensors.models import FILE, config_names
from plesio.training.tensors.optimizers import SETTINGS, Setting, from_tensor

AllSettings = list[list[dict[str, Setting]]]  # for each optimizer and each of its parameter groups
STATE_NAME = re.compile(r"optim\.[0-9]{1,9}\.([0-9]{0,9})\.")  # see `export_state`
PIECE = 1 << 20  # how many values are checked at once, so that a large tensor needs little further memory


def check_names(names: Iterable[str]) -> None:
    """Raise CodecError if a tensor of the model could pass for a configuration file, or for several tensors.

    The model's signature joins names, shapes and dtypes to one text; see `buffers.describe`.
    """
    for name in names:
        if ":torch." in name or config_names([name.lstrip(FROZEN)]):
            raise CodecError(f"the uploaded state has a tensor with the reserved name {name[:80]!r}; rename it")


def check_files(tensors: Mapping[str, Tensor]) -> None:
    """Raise CodecError unless all files in a state file are configuration files, which the run may write to its folder."""
    allowed = {FILE + name for name in config_names(tensors)}
    for name in tensors:
        if name.startswith(FILE) and (name not in allowed or tensors[name].dtype != torch.uint8):
            file = name[len(FILE) :][:80]
            raise CodecError(f"the uploaded state contains the file {file!r}, which is not a configuration file")
    for name in allowed:
        check_config(name[len(FILE) :], tensors[name].numpy().tobytes())


def check_buffers(uploaded: Mapping[str, Tensor], known: Mapping[str, Tensor]) -> None:
    """Raise CodecError if a buffer or a frozen parameter has NaN or Inf where `known` has not, as in a mask."""
    for name in uploaded.keys() & known.keys():
        for new, old in zip(_pieces(uploaded[name]), _pieces(known[name]), strict=True):
            if not new.isfinite().all() and not (new.isfinite() | (new == old) | (new.isnan() & old.isnan())).all():
                raise CodecError(f"the uploaded state contains NaN or Inf in {name[:80]!r}")


def check_optimizers(tensors: Mapping[str, Tensor], parameters: int) -> None:
    """Raise CodecError if an optimizer's state cannot be read, or has NaN or Inf. `parameters`: how many the model has."""
    for name in (name for name in tensors if name.startswith("optim.")):
        found = STATE_NAME.match(name)
        if name.count(".") >= 3 and (found is None or (found[1] and int(found[1]) >= parameters)):
            raise CodecError(f"the uploaded state contains {name[:80]!r}, which belongs to no optimizer or parameter")
        with _reading(name):
            valid = _is_valid(from_tensor(tensors[name]) if name.endswith("#") or name == SETTINGS else tensors[name])
        if not valid:
            raise CodecError(f"the uploaded state contains NaN or Inf in {name[:80]!r}")


def changed_settings(tensors: Mapping[str, Tensor]) -> list[dict[str, Setting]]:
    """Return, for each parameter group, the settings that other learners may load. Raises CodecError if they are invalid."""
    if SETTINGS not in tensors:
        return []
    with _reading(SETTINGS):
        initial, now = msgspec.convert(from_tensor(tensors[SETTINGS]), tuple[AllSettings, AllSettings])
    groups = (pair for before, after in zip(initial, now, strict=False) for pair in zip(before, after, strict=False))
    return [{key: value for key, value in new.items() if value != old.get(key)} for old, new in groups]


@contextlib.contextmanager
def _reading(name: str) -> Iterator[None]:
    try:
        yield
    except (ValueRefused, msgspec.MsgspecError, TypeError, ValueError, RuntimeError) as error:
        raise CodecError(f"the uploaded state contains {name[:80]!r}, which cannot be read") from error


def _is_valid(state: Any) -> bool:
    """Return whether a state, which may be nested, has neither NaN nor Inf.

    Inf is allowed in single numbers, such as the lowest loss so far, and in float16, where squared gradients overflow.
    """
    if isinstance(state, Tensor):
        may_be_infinite = state.numel() == 1 or state.dtype == torch.float16
        return not any((x.isnan() if may_be_infinite else ~x.isfinite()).any() for x in _pieces(state))
    if isinstance(state, dict | list | tuple | set | frozenset):
        return all(map(_is_valid, state.values() if isinstance(state, dict) else state))
    if isinstance(state, np.ndarray | np.generic | float | complex) and (array := np.array(state)).dtype.kind in "fc":
        return _is_valid(torch.from_numpy(array))
    return True


def _pieces(tensor: Tensor) -> tuple[Tensor, ...]:
    """Return the values in flat pieces; () if the dtype has no NaN."""
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return ()
    return torch.split((tensor.bfloat16() if tensor.element_size() == 1 else tensor).reshape(-1), PIECE)
