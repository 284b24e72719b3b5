"""Checks the arguments of `run.prepare`, and groups them into models, optimizers and loaders."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset

from plesio.errors import UserError
from plesio.training.prepared.accelerated import AcceleratedLoader
from plesio.training.prepared.order import is_in_order, without_repeats
from plesio.training.prepared.sampling.copies import is_endless
from plesio.training.prepared.schedules import unwrap
from plesio.training.prepared.script import PreparedScript
from plesio.training.prepared.split import SplitLoader
from plesio.training.prepared.turns import TurnLoader


class Sorted(NamedTuple):
    """The models, optimizers and loaders among a script's objects."""

    models: list[torch.nn.Module]
    optimizers: list[Optimizer]
    loaders: list[DataLoader[Any]]


def is_loader(found: Any) -> bool:
    return isinstance(_without_fabric(found), DataLoader)


def _without_fabric(found: Any) -> Any:
    """Return the DataLoader inside a result of Lightning's `fabric.setup_dataloaders`. Return any other object unchanged."""
    return found._dataloader if type(found).__name__ == "_FabricDataLoader" else found


def _is_other_optimizer(kind: type) -> bool:
    """Return whether this is an optimizer class of a library that does not build on torch's, such as Keras."""
    return any(base.__name__ == "Optimizer" for base in kind.__mro__)


def _wraps_optimizer(found: Any) -> bool:
    """Return whether this object acts as an optimizer, and contains one, as apex's LARC does."""
    parts = getattr(found, "__dict__", {}).values()
    return hasattr(found, "step") and hasattr(found, "zero_grad") and any(isinstance(part, Optimizer) for part in parts)


def sort(objects: Sequence[Any], *, first: bool, alone: bool = False) -> Sorted:
    """Sort the arguments of `run.prepare`. Raises UserError if they do not fit. `first`: whether it is the first call."""
    objects = [unwrap(found) for found in objects]
    for found in objects:
        if not is_loader(found) and not isinstance(found, (torch.nn.Module, Optimizer, LRScheduler)):
            kind = type(found)
            if kind.__name__ in ("OptimWrapper", "DataLoader", "TfmdDL") or _is_other_optimizer(kind):  # as in fastai
                raise UserError(
                    f"run.prepare(...) cannot use {kind.__module__}.{kind.__name__}, because it is no subclass of torch's "
                    "Optimizer or DataLoader; pass a torch optimizer or DataLoader, such as the one inside your object"
                )
            if _wraps_optimizer(found):
                raise UserError(
                    f"run.prepare(...) cannot use a {kind.__name__}, because it is no subclass of torch's Optimizer. If it "
                    "keeps no state, give run.prepare the optimizer inside it. Otherwise make it a subclass, and keep its "
                    "state in `self.state`, so that a restarted learner gets that state back"
                )
            if hasattr(kind, "__iter__") and not (first or isinstance(found, list | tuple | dict)):  # as in GluonTS
                raise UserError(
                    f"plesio cannot divide the batches of a {kind.__name__}, because it is no DataLoader. Let an "
                    "IterableDataset yield these batches, and train on DataLoader(dataset, batch_size=None)"
                )
            raise UserError(
                f"run.prepare(...) cannot use a {kind.__name__}; give it models, optimizers, DataLoaders and "
                "learning-rate schedulers of torch, each one as an argument of its own"
            )
    models = [found for found in objects if isinstance(found, torch.nn.Module)]
    optimizers = [found for found in objects if isinstance(found, Optimizer)]
    if first and not (models and optimizers):
        missing = "the model's optimizer" if models else "a model"
        raise UserError(f"run.prepare(...) also needs {missing}; for example: run.prepare(model, optimizer, loader)")
    if not first and (models or optimizers) and not alone:
        raise UserError(
            "run.prepare(...) got models or optimizers in a second call, but a run is one training; give all of them to the "
            "first call. An optimizer that you make later for these models needs no `prepare`. For cross-validation or "
            "a search of hyperparameters, start one run for each training"
        )
    return Sorted(models, optimizers, list(filter(is_loader, objects)))


def prepare_loaders(given: Sequence[Any], script: PreparedScript, *, may_deal: bool = True) -> list[Any]:
    """Return loaders that yield this learner's part of the batches.

    Of the loaders that can be dealt, the first that shuffles becomes the main one, or else the first; see TurnLoader.
    Without `may_deal`, each learner gets a fixed part of all these loaders.
    """
    script.loads = script.loads or bool(given)
    script.engine.replica.optimizers.loaded.hide_rates(script.replaying and script.loads and not script.passes)
    made: list[Any] = []
    loaders = [_without_fabric(loader) for loader in given]
    main = None if script.dealt is not None else min(filter(_can_be_dealt, loaders), key=is_in_order, default=None)
    for outer, loader in zip(given, loaders, strict=True):
        script.loaders += 1
        own = getattr(loader, "base_dataloader", loader)  # a loader of accelerate contains torch's loader
        script.originals.append(own)
        part = _class_for(loader, may_deal)(without_repeats(own), script)
        if loader is main and isinstance(part, TurnLoader):
            script.dealt = script.main = part
        if outer is not loader and outer.device is not None:
            part.move = partial(sys.modules[type(outer).__module__].move_data_to_device, device=outer.device)
        made.append(part if own is loader else AcceleratedLoader(loader, part, script))
    return made


def replace_loader(prepared: Any, new: Any, *, may_deal: bool = True) -> bool:
    """Between two passes, let a prepared loader use a new DataLoader. Return False if only one of them can be dealt."""
    if not isinstance(new, DataLoader) or type(prepared) is not _class_for(new, may_deal):
        return False
    prepared.replace(without_repeats(new))
    return True


def _class_for(loader: DataLoader[Any], may_deal: bool) -> type[SplitLoader]:
    return TurnLoader if may_deal and _can_be_dealt(loader) else SplitLoader


def _can_be_dealt(loader: DataLoader[Any]) -> bool:
    """Return whether the loader knows its length, and can load its batches in any order. Raises UserError."""
    if not hasattr(loader, "dataset"):  # as in TabPFN
        raise UserError(
            f"plesio cannot divide the batches of a {type(loader).__name__}, because it has not called DataLoader.__init__. "
            "If it draws random batches, do not give it to run.prepare; see 'A loop without a DataLoader' in "
            "docs/guides/port-a-script.md. Otherwise use a DataLoader with a data set"
        )
    return not isinstance(loader.dataset, IterableDataset) and not is_endless(loader) and len(loader) > 0
