"""The part of a tensor that one rank holds. FSDP and tensor parallelism split a tensor among ranks, as a DTensor."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor


class Place(NamedTuple):
    """A box within a tensor of shape `whole`."""

    offsets: tuple[int, ...]
    shape: tuple[int, ...]
    whole: tuple[int, ...]

    @property
    def slices(self) -> tuple[slice, ...]:
        return tuple(slice(at, at + size) for at, size in zip(self.offsets, self.shape, strict=True))


def local(tensor: Tensor) -> Tensor:
    """Return this rank's values, without a copy."""
    return getattr(tensor, "_local_tensor", tensor)


def place_of(tensor: Any) -> Place:
    if local(tensor) is tensor:
        return Place((0,) * tensor.ndim, tuple(tensor.shape), tuple(tensor.shape))
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    _, offsets = compute_local_shape_and_global_offset(tensor.shape, tensor.device_mesh, tensor.placements)
    return Place(tuple(offsets), tuple(local(tensor).shape), tuple(tensor.shape))


def like_gradient(parameter: Any, values: Tensor) -> Tensor:
    """Return the values as a gradient of this parameter, whose `grad_dtype` can differ from its dtype."""
    return like(parameter, values.to(getattr(parameter, "grad_dtype", None) or values.dtype))


def like(parameter: Any, values: Tensor) -> Tensor:
    """Move a gradient or an optimizer's state to the parameter's device, and make it a DTensor if the parameter is one.

    Also give it the parameter's memory format, such as channels_last, because a fused optimizer ignores the strides.
    """
    values, own = values.to(parameter.device), local(parameter)
    if values.shape == own.shape and not values.is_sparse and values.stride() != own.stride():
        values = torch.empty_like(own, dtype=values.dtype).copy_(values)
    if own is parameter or values.shape != own.shape:
        return values
    from torch.distributed.tensor import DTensor

    mesh, placements = parameter.device_mesh, parameter.placements
    return DTensor.from_local(values, mesh, placements, shape=parameter.shape, stride=parameter.stride())


def local_gradient(parameter: Any) -> Tensor | None:
    """Return this rank's part of the gradient. If the ranks have only terms of a sum, they add them up now."""
    gradient = parameter.grad
    if gradient is None or local(gradient) is gradient:
        return gradient
    return local(
        gradient if gradient.placements == parameter.placements else gradient.redistribute(placements=parameter.placements)
    )
