"""Finds out how a script has divided its model among the ranks, and refuses divisions that would train wrongly."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad
from torch.utils._pytree import tree_leaves

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.groups.activations import encode_tensors
from plesio.training.groups.ranks import Ranks
from plesio.training.learner.user_optimizers import UserOptimizers
from plesio.training.synchronizer.snapshots import digest
from plesio.training.tensors.flat import Layout
from plesio.training.tensors.shards import local

CHECKED_STEPS = 3  # the gradients of copies are compared in this many steps
OTHER_BATCHES = (
    "the ranks of this learner have got different batches, so inputs may be paired with wrong targets; load the data "
    "with the same random numbers on all ranks, for example with a torch.Generator of its own"
)
TIED = "tied weights cannot be on both sides of a cut; give each side a parameter of its own, with its own first values"


class Division:
    """Describes how a learner's model is divided among its ranks. All ranks must create it at the same point of the script.

    `signature`, `numel`: describe the whole model, however it is divided. `data_part`: (index, count): the part of each
    batch that this rank gets. Several ranks can hold the same part of a parameter; the lowest rank's copy is the valid one.
    """

    def __init__(
        self, ranks: Ranks, layout: Layout, parameters: list[Tensor], models: list[nn.Module], optimizers: UserOptimizers
    ) -> None:
        self.ranks, self.parameters = ranks, dict(zip(layout.names, parameters, strict=True))
        self.layouts = [Layout.from_json(text) for text in ranks.gather("layouts", layout.to_json())]
        wholes = {(name, place.whole) for one in self.layouts for name, place in one.places.items()}
        trained = {name: one.places[name].whole for one in self.layouts for name in one.names}
        self.signature = digest(repr((sorted(wholes), sorted(trained), layout.dtype)).encode())
        self.numel = sum(map(math.prod, trained.values()))
        self._holders = {name: self._ranks_with(name, layout) for name in layout.names}
        self._copies = [name for name, holders in self._holders.items() if len(holders) > 1]
        self.overwritten = {self.parameters[name] for name in self._copies if self._holders[name][0] != ranks.rank}
        modules = [module for model in models for module in model.modules()]
        self._sharded = [module for module in modules if hasattr(module, "reshard")]  # FSDP's modules
        self.data_part = _data_part(modules, parameters if self._sharded else [])
        self._check_values(wholes, [] if any(hasattr(x, "plesio_stage") for x in modules) else modules)
        if ranks.rank == 0 and self.data_part[1] == 1 and all(len(x) == ranks.size for x in self._holders.values()):
            logs.warn("the script does not divide its model, so all ranks do the same work; use FSDP or run.stage")
        self._steps = 0
        for optimizer in optimizers.optimizers:
            optimizer.register_step_pre_hook(lambda *_: None if optimizers.applying else self._check_gradients())
        names = [one.names for one in self.layouts]
        staged = any(own != names[0] for own in names)
        _warn_of_saved_parts({x.data_ptr() for x in parameters if staged and local(x) is x})
        if staged:
            _clip_by_all_stages(
                ranks, [rank for rank, own in enumerate(names) if names.index(own) == rank], self._check_clipping
            )

    def _ranks_with(self, name: str, layout: Layout) -> list[int]:
        place = layout.places[name]
        return [rank for rank, one in enumerate(self.layouts) if one.places.get(name) == place and all(place.shape)]

    def _check_values(self, wholes: set[tuple[str, tuple[int, ...]]], modules: list[nn.Module]) -> None:
        """Raise UserError if ranks have different parameters under one name, or if they seem to share a tied embedding.

        `modules`: where to look for embeddings. It is empty after `run.stage`, which checks tied weights itself.
        """
        tables = {id(module.weight) for module in modules if isinstance(module, nn.Embedding)}
        own = {name: _checksum(local(x)) for name, x in self.parameters.items()}
        found = self.ranks.gather("values", own)
        names = [name for name, _ in wholes]
        for name in own:
            if names.count(name) > 1 or any(not _close(found[rank][name], own[name]) for rank in self._holders[name]):
                raise UserError(
                    f"the ranks have different parameters under the name {name!r}; each rank must keep the names of the "
                    "whole model, as `run.stage` and slices of an nn.Sequential do, and all must use the same seed"
                )
            if id(self.parameters[name]) in tables and bool(local(self.parameters[name]).diff().any()):
                for other in (key for theirs in found for key, x in theirs.items() if key not in own and x == own[name]):
                    raise UserError(f"{name!r} equals {other!r} on another rank; {TIED}")

    def _check_gradients(self) -> None:
        """A parameter on several ranks must get the same gradient there, because only one copy is saved."""
        self._steps += 1
        if self._steps > CHECKED_STEPS:
            return
        gradients = {name: self.parameters[name].grad for name in self._copies}
        partial = {name for name, x in gradients.items() if any(p.is_partial() for p in getattr(x, "placements", ()))}
        own = {name: [0.0] * 2 if x is None or name in partial else _checksum(local(x)) for name, x in gradients.items()}
        found = self.ranks.gather("gradients", own)
        for name in own:
            if any(not _close(found[rank][name], own[name]) for rank in self._holders[name]):
                raise UserError(
                    f"{name!r} is on the ranks {self._holders[name]}, but gets different gradients there; delete it on the "
                    f"ranks that do not use it, or add up its gradients before the step; {TIED}"
                )

    def _check_clipping(self) -> None:
        names = [one.names for one in self.layouts]
        for name in (x for x in self._copies if any(names[rank] != names[self.ranks.rank] for rank in self._holders[x])):
            raise UserError(
                f"clip_grad_norm_ would count {name!r} twice, because several stages have it; compute the norm yourself"
            )

    def after_writing(self) -> None:
        """Overwrite copies with the valid one, because codecs round them differently. Drop what FSDP has gathered."""
        ranks, key = self.ranks, self.ranks.next_key("copies")
        for other in ranks.others if self._copies else ():
            source, holder = sorted((ranks.rank, other))
            names = sorted(x for x in self._copies if self._holders[x][0] == source and holder in self._holders[x])
            tensors = [local(self.parameters[name]).detach() for name in names]
            if tensors and ranks.rank == source:
                ranks.send(other, key, functools.partial(bytes, encode_tensors(tensors)), tensors=True)
            elif tensors:
                for tensor, value in zip(tensors, ranks.take([(other, key)])[1], strict=True):
                    tensor.copy_(value)
        for module in self._sharded:
            module.reshard()  # type: ignore[operator]


def _checksum(tensor: Tensor) -> list[float]:
    """Return the sum of the absolute values, and that of the first half."""
    values = (tensor.detach().coalesce().values() if tensor.is_sparse else tensor.detach()).reshape(-1)
    return [float(torch.linalg.vector_norm(x, 1)) if len(x) else 0.0 for x in (values, values[: len(values) // 2])]


def batch_checksum(batch: Any) -> list[float]:
    """Return numbers that depend on the values in a batch, and on their order."""
    tensors = (x.detach().reshape(-1) for x in tree_leaves(batch) if isinstance(x, Tensor) and x.layout == torch.strided)
    samples = (x[:: len(x) // 256 + 1].cpu().double().abs() for x in tensors)
    return [float(x @ torch.arange(1.0, len(x) + 1, dtype=x.dtype, device="cpu")) for x in samples]


def all_equal(checksums: Sequence[Sequence[float]]) -> bool:
    return all(len(own) == len(checksums[0]) and _close(own, checksums[0]) for own in checksums)


def _close(first: Sequence[float], second: Sequence[float]) -> bool:
    return all(
        not math.isfinite(a + b) or math.isclose(a, b, rel_tol=1e-3, abs_tol=1e-9)
        for a, b in zip(first, second, strict=True)
    )


def _data_part(modules: list[nn.Module], sharded: list[Tensor]) -> tuple[int, int]:
    """Return (index, count) of this rank among those that FSDP or DistributedDataParallel averages."""
    for module in modules:
        if isinstance(module, nn.parallel.DistributedDataParallel):
            return module.process_group.rank(), module.process_group.size()
    meshes = [x.device_mesh for x in sharded if hasattr(x, "device_mesh")]
    mesh = max(meshes, key=lambda mesh: mesh.ndim, default=None)  # by torch's convention, its first dimension divides data
    return (0, 1) if mesh is None else (mesh.get_local_rank(0), mesh.size(0))


def _warn_of_saved_parts(addresses: set[int]) -> None:
    """Let `torch.save` warn once if it gets a DTensor, or a parameter at one of these addresses."""
    save, warned = torch.save, list[bool]()

    @functools.wraps(save)
    def save_and_warn(obj: Any, *args: Any, **kwargs: Any) -> None:
        tensors = (x for x in tree_leaves(obj.state_dict() if isinstance(obj, nn.Module) else obj) if isinstance(x, Tensor))
        parts = (local(x) is not x or (x.layout == torch.strided and x.data_ptr() in addresses) for x in tensors)
        if not warned and any(parts):
            warned.append(True)
            logs.warn("torch.save has saved only one rank's part of the model; the run's folder gets the whole model")
        save(obj, *args, **kwargs)

    torch.save = save_and_warn


def _clip_by_all_stages(ranks: Ranks, stages: list[int], check: Any) -> None:
    """Let `clip_grad_norm_` use the norm of the whole model. Torch has no hook for it. `stages`: one rank of each."""
    own_norm = clip_grad._get_total_norm

    def total_norm(tensors: Any, norm_type: float = 2.0, *args: Any, **kwargs: Any) -> Tensor:
        check()
        own = own_norm(tensors, norm_type, *args, **kwargs)
        own = own.full_tensor() if hasattr(own, "full_tensor") else own
        norms = ranks.gather("norm", float(own))
        return torch.linalg.vector_norm(own.new_tensor([norms[rank] for rank in stages]), float(norm_type))  # type: ignore[no-any-return]

    clip_grad._get_total_norm = total_norm
