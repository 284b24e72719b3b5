"""A learner's tensors: the user's models and optimizers, the newest version (the base), and the unsent changes.

The kind of round (Strategy.kind) decides how model and base relate. In 'replicated' rounds the model is the base. In
'served' rounds the model is a copy of the base.
In 'local' rounds the model is the base plus the work that is not merged yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from plesio import codecs
from plesio.codecs.packets import Packet
from plesio.errors import UserError
from plesio.training.learner.user_optimizers import UserOptimizers
from plesio.training.strategies.base import Kind
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import Layout, pack_state
from plesio.training.tensors.models import config_files, tensors_of


class Replica:
    """The user's model, and the run's newest version. Owned by the main thread; vectors have shape (n,).

    `base`: the newest version that has arrived. `anchor`: the model's parameters without its unsent changes.
    The next delta to push is anchor - parameters: like a gradient, it points away from the better model.
    `residual`: the part of that delta that comes from encoding errors of earlier pushes; None if there were none.
    """

    def __init__(
        self,
        models: list[torch.nn.Module],
        optimizers: list[torch.optim.Optimizer],
        evaluate: Callable[..., float] | None,
    ) -> None:
        self.models = models
        self.evaluate = evaluate
        tensors = tensors_of(models, (p for o in optimizers for group in o.param_groups for p in group["params"]))
        self.buffers = tensors.kept
        self.base_buffers = buffers.copy(self.buffers)
        self._marks: dict[str, float] | None = None  # the result of `buffers.marks` at the last `load`
        self.layout = Layout.of(tensors.trained, buffers.describe(self.buffers), tensors.aliases, tensors.untrained)
        self.parameters: list[Tensor] = list(tensors.trained.values())
        frozen = {
            id(t): name[len(buffers.FROZEN) :] for name, t in self.buffers.items() if name.startswith(buffers.FROZEN)
        }
        self.optimizers = UserOptimizers(optimizers, self.layout, self.parameters, frozen)
        self.kind: Kind | None = None  # 'replicated', 'served' or 'local'; see Strategy.kind
        self._scratch = torch.empty(self.layout.numel, dtype=self.layout.dtype)
        self.base = torch.empty_like(self._scratch)
        self.anchor = torch.empty_like(self._scratch)
        self.residual: Tensor | None = None
        self._unsent: Tensor | None = None  # (n,): after `show_base`, the changes that `hide_base` will restore

    def set_kind(self, kind: Kind) -> bool:
        """Prepare for rounds of this kind. Returns whether this changes what the learner pushes (gradients or deltas)."""
        former, self.kind = self.kind, kind
        self.optimizers.paused = kind != "local"
        if former == "replicated" and kind != "replicated":
            self.layout.gather(self.parameters, self.base)
            self.anchor.copy_(self.base)
        return former is not None and (former == "local") != (kind == "local")

    def take_gradient(self) -> tuple[Tensor, bytes]:
        """Return the last step's gradient, (n,), and the `rule` for protocol.Push. The caller may change the tensor."""
        gradient, step = self.optimizers.take_gradient()
        return gradient, self.optimizers.rule() if self.kind == "served" else step

    def take_delta(self) -> Tensor:
        """Return the unsent changes as a delta, (n,), and count them as sent. The caller may change the tensor."""
        local = self.layout.gather(self.parameters, self._scratch)
        delta = self.anchor - local
        self.anchor.copy_(local)
        self.residual = None
        return delta

    def add_residual(self, residual: Tensor | None) -> None:
        """Add the encoding error of earlier pushes to the unsent changes. `residual`: (n,)."""
        if residual is not None:
            self.anchor.add_(residual)
            self.residual = residual if self.residual is None else self.residual.add_(residual)

    @property
    def has_residual(self) -> bool:
        """Whether the unsent changes include encoding errors of earlier pushes."""
        return self.residual is not None and bool(self.residual.any())

    def return_deltas(self, packets: Iterable[bytes]) -> None:
        """Count the changes in these packets as unsent again, because their pushes were rolled back."""
        for data in packets:
            codecs.accumulate(Packet.from_bytes(data), self.anchor, 1.0)

    def changed_buffers(self) -> bytes:
        """Return the model's buffers that differ from those of the base; b'' if all are equal."""
        return buffers.pack(buffers.changed(self.buffers, self.base_buffers))

    def check_frozen(self) -> None:
        """Raise UserError if the script has changed frozen parameters. In local rounds, learners do not synchronize them."""
        now = buffers.marks(self.buffers)
        changed = next(
            (name.removeprefix(buffers.FROZEN) for name, mark in (self._marks or {}).items() if now[name] != mark), None
        )
        if changed is not None:
            raise UserError(
                f"the script changes the frozen parameter {changed!r}, maybe in a target network or a moving average, "
                "but learners only synchronize parameters that an optimizer has; give it to the optimizer, too: an "
                "optimizer does not change parameters without gradients"
            )

    def copy_state(self) -> Callable[[], bytes]:
        """Copy the learner's base version, and return a function that turns the copy into a state file.

        Any thread may call that function.
        The copy leaves out the frozen parameters if the synchronizer already has the same values.
        """
        if self.kind == "local":
            flat = self.base.clone()
        else:  # the model is the base, or there is no base yet
            flat = self.layout.gather(self.parameters, torch.empty_like(self._scratch))
        optimizer = self.optimizers.export()
        kept = buffers.copy(self.buffers)
        if buffers.marks(self.buffers) != self._marks:  # if equal, the synchronizer already has the frozen parameters
            kept |= {name: buffer.detach().clone() for name, buffer in buffers.frozen(self.buffers).items()}
        extra = {buffers.PREFIX + name: buffer for name, buffer in kept.items()} | config_files(self.models)
        return lambda: pack_state(self.layout, flat, optimizer, extra)

    def load(
        self, flat: Tensor, tensors: dict[str, Tensor], keep_work: bool = False, in_flight: Iterable[bytes] = ()
    ) -> None:
        """Load a state file as the new base. `keep_work`: whether the model keeps its unsent changes.

        `flat`: the file's parameters, (n,). `tensors`: all tensors of the file, by name. `in_flight`: see `advance`.
        """
        buffers.write({name: tensors[buffers.PREFIX + name] for name in self.buffers}, self.buffers)
        self._remember_buffers()
        self.base.copy_(flat)
        if keep_work:
            self._rebase(in_flight)
            return
        self.optimizers.load(tensors)
        self.layout.scatter(flat, self.parameters)
        self.anchor.copy_(flat)
        self.residual = self._unsent = None

    def keep_state(self) -> None:
        """Use the state that the script has created as the base, because it equals the run's version."""
        self._remember_buffers()
        self.layout.gather(self.parameters, self.base)
        self.anchor.copy_(self.base)

    def _remember_buffers(self) -> None:
        self.base_buffers, self._marks = buffers.copy(self.buffers), buffers.marks(self.buffers)

    def advance(
        self, kind: str, value: Tensor, new_buffers: bytes, step: bytes, in_flight: Iterable[bytes] = ()
    ) -> None:
        """Apply the next version to the base and the model.

        `value`: (n,). kind 'gradient': the optimizers step on this mean gradient, as `step`, an encoded MeanStep, says.
        kind 'delta': `value` is added to the base. kind 'params': `value` replaces the base.
        `new_buffers`: the buffers that have changed, as `buffers.pack` returns them.
        `in_flight`: packets of this learner's deltas that the version does not contain yet; the model keeps their changes.
        """
        if new_buffers:
            values = buffers.unpack(new_buffers, self.buffers)
            buffers.write(values, self.buffers)
            buffers.write(values, self.base_buffers)
        if kind == "gradient":
            self.optimizers.apply(self.layout.views(value), step)
            return
        if kind == "delta":
            self.base.add_(value)
        else:
            self.base.copy_(value)
        if self.kind == "local":
            self._rebase(in_flight)
        else:
            self.layout.scatter(self.base, self.parameters)

    def discard_steps(self) -> None:
        """Undo the steps since the last push, but keep the encoding errors of earlier pushes."""
        if self.kind == "local":
            self.layout.scatter(self.anchor if self.residual is None else self.anchor - self.residual, self.parameters)
        self.optimizers.recorded = None

    @property
    def shows_base(self) -> bool:
        """Whether the model equals the base now."""
        return self.kind != "local" or self._unsent is not None

    def show_base(self) -> None:
        """Copy the base into the model, so that the models of all learners are equal. `hide_base` ends this."""
        if self.kind == "local" and self._unsent is None:
            local = self.layout.gather(self.parameters, self._scratch)
            self._unsent = local - self.anchor
            self.anchor.copy_(self.base)
            self.layout.scatter(self.base, self.parameters)

    def hide_base(self) -> None:
        """Undo `show_base`: add the unsent changes to the model again, because training goes on."""
        if self._unsent is not None:
            local = self.layout.gather(self.parameters, self._scratch)
            self.layout.scatter(local.add_(self._unsent), self.parameters)
            self._unsent = None

    def drop_gradients(self) -> None:
        """Drop gradients that the user's loop has accumulated, because their units now belong to other learners."""
        for parameter in self.parameters:
            parameter.grad = None

    def reset_buffers(self) -> None:
        """Copy the base's buffers into the model, to undo changes by forward passes whose optimizer step is ignored."""
        buffers.write(self.base_buffers, self.buffers)

    def finish(self) -> None:
        """At the end of the run, copy the newest version that has arrived (the base) into the model."""
        if self.kind == "local":
            self.layout.scatter(self.base, self.parameters)
        self.reset_buffers()
        self.optimizers.paused = False

    def measure_loss(self) -> float:
        """Return the held-out loss of the newest merged version, as the user's function measures it."""
        assert self.evaluate is not None
        local = self.layout.gather(self.parameters, self._scratch).clone() if self.kind == "local" else None
        if local is not None:
            self.layout.scatter(self.base, self.parameters)
        training = [module for model in self.models for module in model.modules() if module.training]
        for model in self.models:
            model.eval()
        with torch.no_grad():
            loss = float(self.evaluate(*self.models))
        for module in training:
            module.training = True
        if local is not None:
            self.layout.scatter(local, self.parameters)
        return loss

    def _rebase(self, in_flight: Iterable[bytes]) -> None:
        """Apply the unsent changes and the deltas in flight to the new base.

        A delta is old minus new parameters. So anchor = base - deltas in flight; parameters += anchor - old anchor.
        """
        local = self.layout.gather(self.parameters, self._scratch)
        local.sub_(self.anchor)
        self.anchor.copy_(self.base)
        for data in in_flight:
            codecs.accumulate(Packet.from_bytes(data), self.anchor, -1.0)
        self.layout.scatter(local.add_(self.anchor), self.parameters)
