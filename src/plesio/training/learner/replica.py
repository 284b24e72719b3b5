"""A learner's tensors: the user's models and optimizers, the newest version (the base), and the unsent changes.

The kind of round (Strategy.kind) decides how model and base relate. In 'replicated' rounds the model is the base. In
'served' rounds it is a copy of the base. In 'local' rounds it is the base plus the work that is not merged yet.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping

import torch
from torch import Tensor

from plesio.errors import UserError
from plesio.records import WHOLE, Fragment
from plesio.training.learner.privacy import warn_of_opacus
from plesio.training.learner.step_calls import has_stepped
from plesio.training.learner.user_optimizers import UserOptimizers
from plesio.training.strategies.base import Kind
from plesio.training.tensors import buffers, extra_states, graphs, shards
from plesio.training.tensors.configs import UploadedConfigs
from plesio.training.tensors.flat import Copy, Layout, Range, state_parts
from plesio.training.tensors.frozen import FrozenParameters
from plesio.training.tensors.models import in_eval_mode, tensors_of
from plesio.training.tensors.unmerged_buffers import UnmergedBuffers
from plesio.training.tensors.updates import NO_UPDATE, Update, Values, write_rows

WHOLE_CHECK = 100  # see `_check_unchanged`: whole tables are compared once in this many steps


class Replica:
    """The user's model, and the run's newest version. Owned by the main thread; vectors have shape (n,).

    `base`: the newest version that has arrived. `anchor`: the model's parameters without its unsent changes.
    The next delta to push is anchor - parameters: like a gradient, it points away from the better model.
    `residual`: the part of that delta that comes from encoding errors of earlier pushes; None if there were none.
    `mix`: see Strategy. `pull`: see Strategy.pull; with it, the model keeps its distance from the anchor.
    `fragment`: whether the model is one rank's part of a larger one.
    """

    def __init__(
        self,
        models: list[torch.nn.Module],
        optimizers: list[torch.optim.Optimizer],
        evaluate: Callable[..., float] | None,
        fragment: bool = False,
    ) -> None:
        self.models, self._configs = models, UploadedConfigs(models)
        self.evaluate, self._has_checkpoint = evaluate, any(map(has_stepped, optimizers))
        tensors = tensors_of(models, (p for o in optimizers for group in o.param_groups for p in group["params"]))
        if not fragment and any(shards.local(x) is not x for x in tensors.trained.values()):
            raise UserError("the model has sharded parameters, as FSDP makes them; start it with `plesio run --ranks N`")
        self.buffers = {name: shards.local(tensor) for name, tensor in tensors.kept.items()}
        self.base_buffers, self._unmerged = buffers.copy(self.buffers), UnmergedBuffers()
        self.undone_buffer = ""  # the first buffer that `evaluate` has changed
        self.frozen = FrozenParameters(models, self.buffers, fragment)
        described = buffers.describe(self.buffers)
        places = {name: shards.place_of(x) for name, x in (tensors.trained | tensors.kept).items() if fragment}
        self.layout = Layout.of(tensors.trained, described, tensors.aliases, tensors.untrained, tensors.sparse, places)
        self.parameters: list[Tensor] = list(tensors.trained.values())
        frozen = {id(t): name[len(buffers.FROZEN) :] for name, t in buffers.frozen(tensors.kept).items()}
        self.optimizers = UserOptimizers(optimizers, self.layout, self.parameters, frozen, tensors.inert)
        warn_of_opacus(self.parameters)
        self.kind: Kind | None = None  # 'replicated', 'served' or 'local'; see Strategy.kind
        self._scratch = self.layout.new_flat()  # only the size of one range is used
        self.base = torch.empty_like(self._scratch)
        self.anchor = torch.empty_like(self._scratch)
        self.residual: Tensor | None = None
        self.mix = self.pull = 0.0
        self.overwritten: set[Tensor] = set()  # the parameters that `written` changes
        self.on_written: Callable[[], None] = lambda: None
        self._gradients = 0  # how many were pushed to a parameter server
        self._unsent: Tensor | None = None  # (n,): after `show_base`, the changes that `hide_base` will restore

    def written(self) -> None:
        """Called after plesio has changed the model's parameters. The ranks of a group call it equally often."""
        self.on_written()

    def set_kind(self, kind: Kind) -> bool:
        """Prepare for rounds of this kind. Returns whether this changes what the learner pushes (gradients or deltas)."""
        former, self.kind = self.kind, kind
        self.optimizers.paused, self.optimizers.served = kind != "local", kind == "served"
        if former == "replicated" and kind != "replicated":
            self.layout.gather(self.parameters, self.base)
            self.anchor.copy_(self.base)
        return former is not None and (former == "local") != (kind == "local")

    def take_gradient(self) -> tuple[Values, bytes]:
        """Return the last step's gradient, and the `rule` for protocol.Push. The caller may change the tensors."""
        self._check_shapes()
        gradient, step = self.optimizers.take_gradient()
        if self.kind != "served":
            return gradient, step
        self._check_unchanged(gradient)
        return gradient, self.optimizers.rule()

    def _check_unchanged(self, gradient: Values) -> None:
        """Raise UserError if the model differs from the base. A parameter server would never hear of the difference.

        Of sparse tables, usually only the used rows are compared.
        """
        whole, self._gradients = self._gradients % WHOLE_CHECK == 1, self._gradients + 1
        for index, parameter in enumerate(self.parameters):
            own, base = shards.local(parameter).detach(), self.layout.view(self.base, index)
            if index in self.layout.sparse and not whole:
                used = gradient.rows[index].indices if index in gradient.rows else base.new_zeros(0, dtype=torch.int64)
                own, base = own[used], base[used]
            if parameter not in self.overwritten and not torch.equal(own.cpu(), base):
                raise UserError(
                    f"the script changes {self.layout.names[index]!r} outside of its optimizer, for example with clamp_, "
                    "max_norm or a moving average, but a parameter server gets only gradients; use another strategy"
                )

    def take_delta(self, fragment: Fragment = WHOLE) -> Values:
        """Return a fragment of the unsent changes as a delta, and count it as sent. The caller may change the tensor."""
        if fragment.index is None:
            self.residual = None
        delta = Values(torch.empty_like(self.base), self.layout.ranges(fragment))
        for span, local in self._copies(delta.ranges):
            change, anchor = delta.flat[span], self.anchor[span]
            torch.sub(anchor, local, out=change)
            anchor.sub_(change.mul_(self.pull)) if self.pull else anchor.copy_(local)
        self._move_model(delta, 1.0)
        for start, stop in delta.ranges if self.residual is not None else ():
            self.residual[start:stop] = 0  # type: ignore[index]
        return delta

    def _move_model(self, change: Values, sign: float) -> None:
        """With `pull`, move the model as far as a push moves the run's model, but in the other direction."""
        for span, local in self._copies(change.ranges if self.pull else (), write=True):
            local.add_(change.flat[span], alpha=sign)

    def _copies(self, ranges: tuple[Range, ...], write: bool = False) -> Iterator[Copy]:
        """Yield the model's parameters one range at a time; see `Layout.copies`."""
        if not (write and ranges and _share_memory(self.parameters)):
            yield from self.layout.copies(self.parameters, ranges, self._scratch, write)
            return
        flat = self._gathered()  # otherwise a later range would read what an earlier one has written
        yield from ((slice(*span), flat[slice(*span)]) for span in ranges)
        self.layout.scatter(flat, self.parameters, ranges)

    def _gathered(self) -> Tensor:
        """Return a copy of the model's parameters, (n,)."""
        return self.layout.gather(self.parameters, torch.empty_like(self.base))

    def add_residuals(self, residuals: Iterable[Values]) -> None:
        """Add the encoding errors of earlier pushes to the unsent changes."""
        for residual in residuals:
            self._count_as_unsent(residual)
            if self.residual is None and residual.ranges == self.layout.ranges():
                self.residual = residual.flat
                continue
            self.residual = torch.zeros_like(self.base) if self.residual is None else self.residual
            for error, total in residual.beside(self.residual):
                total.add_(error)

    def _count_as_unsent(self, delta: Values) -> None:
        for part, anchor in delta.beside(self.anchor):
            anchor.add_(part)
        if self._unsent is None:
            self._move_model(delta, -1.0)

    @property
    def has_residual(self) -> bool:
        """Whether the unsent changes include what the codec dropped from earlier pushes."""
        return self.residual is not None and bool(self.residual.any())

    def return_deltas(self, packets: Iterable[bytes]) -> None:
        """Count the changes in these packets as unsent again, because their pushes were rolled back."""
        for data in packets:
            self._count_as_unsent(Update.from_bytes(data).decode(self.layout))

    def changed_buffers(self) -> bytes:
        """Return the model's buffers that differ from those of the base; b'' if all are equal. Call it once for a push."""
        changed = buffers.changed(self.buffers, self.base_buffers)
        if self.kind != "replicated":
            self._unmerged.on_push(changed)
        return buffers.pack(changed)

    def _check_shapes(self) -> None:
        """Raise UserError if the script has resized a buffer, as the observers of quantization-aware training do."""
        for name, before in self.base_buffers.items():
            buffers.check_shape(name, self.buffers[name], before)

    def check_frozen(self) -> None:
        """Raise UserError if the script has resized a buffer, or changed a frozen parameter, which no push contains."""
        self._check_shapes()
        self._configs.check(uploads_again=self.kind == "replicated")
        self.frozen.check()

    def state_tensors(self) -> dict[str, Tensor]:
        """Return the tensors of the learner's base version, named as in a state file. Makes no copy.

        This leaves out the frozen parameters if they are those of the run's first version.
        """
        found = self.layout.named(self.base)
        if self.kind != "local":  # the model is the base, or there is no base yet
            found = dict(zip(found, map(shards.local, self.parameters), strict=True))
        kept = buffers.copy(self.buffers) | self.frozen.for_upload()
        found |= {buffers.PREFIX + name: buffer for name, buffer in kept.items()}
        return found | self.optimizers.export() | self._configs.files()

    def copy_state(self) -> Callable[[], bytes]:
        """Copy the `state_tensors`. Return a function, for any thread, that turns the copy into a state file."""
        tensors = {name: tensor.detach().clone() for name, tensor in self.state_tensors().items()}
        return lambda: b"".join(state_parts(self.layout, self.base, tensors))

    def load(
        self, flat: Tensor, tensors: Mapping[str, Tensor], keep_work: bool = False, in_flight: Iterable[bytes] = ()
    ) -> None:
        """Load a state file as the new base. `keep_work`: whether the model keeps its unsent changes.

        `flat`: the file's parameters, (n,). `tensors`: all tensors of the file, by name. `in_flight`: see `advance`.
        """
        self._check_shapes()
        omitted = {name for name in buffers.frozen(self.buffers) if buffers.PREFIX + name not in tensors}
        values = {name: tensors[buffers.PREFIX + name] for name in self.buffers if name not in omitted}
        if self.frozen.sums is None and not self._has_checkpoint:  # otherwise, the script may have a newer extra state
            self.buffers |= extra_states.load_in_learner(self.models, self.buffers, values)
        buffers.write(values, self.buffers)
        self._remember_buffers(buffers.EDITED in tensors)
        self.base.copy_(flat)
        if keep_work:
            self._rebase(in_flight, self.layout.ranges())
            return
        self.optimizers.load(tensors)
        self._write(flat)
        self.anchor.copy_(flat)
        self.residual = self._unsent = None

    def keep_state(self) -> None:
        """Use the state that the script has created as the base, because it equals the run's version."""
        self._remember_buffers()
        self.layout.gather(self.parameters, self.base)
        self.anchor.copy_(self.base)

    def _remember_buffers(self, frozen_edited: bool = False) -> None:
        self.base_buffers, self._unmerged = buffers.copy(self.buffers), UnmergedBuffers()
        self.frozen.remember(frozen_edited)

    def advance(
        self, kind: str, value: Values, new_buffers: bytes, step: bytes, in_flight: Iterable[bytes] = (), lacks: int = 0
    ) -> None:
        """Apply the next version to the base and the model.

        kind 'gradient': the optimizers step on this mean gradient, as `step`, an encoded MeanStep, says.
        kind 'delta': `value` is added to the base. Other kinds: it replaces these parts of the base.
        `new_buffers`: the buffers that have changed, as `buffers.pack` returns them.
        `in_flight`: packets of this learner's deltas that the version does not contain yet; the model keeps their changes.
        `lacks`: how many pushes of this learner the version does not contain yet, also if they are gradients.
        """
        if new_buffers:
            self._check_shapes()
        values = buffers.unpack(new_buffers, self.buffers)
        if self.kind in ("local", "served"):
            self._unmerged.apply(values, self.buffers, self.base_buffers, lacks)
        else:
            buffers.write(values, self.buffers)
        buffers.write(values, self.base_buffers)
        if kind == "gradient":
            self.optimizers.apply(value.gradients(self.layout), step)
            self.written()
            return
        for new, base in value.beside(self.base):
            base.add_(new) if kind == "delta" else base.copy_(new)
        if self.kind == "local":
            self._rebase(in_flight, value.ranges, self.mix)
            return
        self.layout.scatter(self.base, self.parameters, value.ranges)
        write_rows(value.rows, self.layout, self.base)
        for index, (indices, rows) in value.rows.items():
            shards.local(self.parameters[index]).detach()[indices] = rows.to(self.parameters[index].device)
        self.written()

    def unmerged_work(self, in_flight: Iterable[bytes]) -> Tensor:
        """Return the learner's own changes that the base lacks, as a delta, (n,)."""
        work = self._gathered().neg_().add_(self.anchor)
        for data in in_flight:
            Update.from_bytes(data).add_to(work, 1.0)
        return work

    def shift(self, packet: bytes | memoryview, in_flight: Iterable[bytes]) -> None:
        """Move the model by an encoded vector, until the next version or shift. This is never pushed; see RegionalWork."""
        if self.kind == "local" and self._unsent is None:
            self._rebase(in_flight, self.layout.ranges(), shift=Update.from_bytes(packet))

    def discard_steps(self) -> None:
        """Undo the steps since the last push, but keep the encoding errors of earlier pushes."""
        if self.kind == "local":
            self._write(self.anchor if self.residual is None else self.anchor - self.residual)
        self.optimizers.recorded = None

    def show_base(self) -> None:
        """Set the model to the base, so that all learners have equal models. Keep the unsent changes for `hide_base`."""
        self._unmerged.show_base(self.buffers, self.base_buffers)
        if self.kind == "local" and self._unsent is None:
            self._unsent = self._gathered().sub_(self.anchor)
            self.anchor.copy_(self.base)
            self._write(self.base)

    def hide_base(self) -> None:
        """Undo `show_base`: add the unsent changes to the model again, because training goes on."""
        self._unmerged.hide_base(self.buffers, self.base_buffers)
        if self._unsent is not None:
            for span, local in self._copies(self.layout.ranges(), write=True):
                local.add_(self._unsent[span])
            self.written()
            self._unsent = None

    def drop_gradients(self) -> None:
        """Drop gradients that the user's loop has accumulated, because their units now belong to other learners."""
        for parameter in self.parameters:
            graphs.drop_gradient(parameter)

    def reset_buffers(self) -> None:
        """Copy the base's buffers into the model, to undo changes by forward passes whose optimizer step is ignored."""
        self._check_shapes()
        buffers.write(self.base_buffers, self.buffers)

    def finish(self) -> None:
        """At the end of the run, copy the newest version that has arrived (the base) into the model."""
        if self.kind == "local":
            self._write(self.base)
        self.reset_buffers()
        self.optimizers.paused = False

    def measure_loss(self) -> float:
        """Return the held-out loss of the newest merged version, as the user's function measures it.

        Undo the function's changes of buffers, because held-out data must not change the model; see `undone_buffer`.
        """
        assert self.evaluate is not None
        local = self._gathered() if self.kind == "local" else None
        if local is not None:
            self._write(self.base)
        own = self.base_buffers | buffers.copy(buffers.changed(self.buffers, self.base_buffers))
        buffers.write(shown := self.base_buffers if self.kind in ("local", "served") else own, self.buffers)
        torch.clear_autocast_cache()  # if the script steps inside `autocast`, that block has copies of other weights
        with in_eval_mode(self.models), torch.no_grad(), buffers.assigned_in_place(self.models, self.buffers):
            loss = self.evaluate(*self.models)
        torch.clear_autocast_cache()
        self.undone_buffer = self.undone_buffer or next(iter(buffers.changed(self.buffers, shown)), "")
        buffers.write({name: x for name, x in own.items() if x.shape == self.buffers[name].shape}, self.buffers)
        if local is not None:
            self._write(local)
        try:
            return float(loss)
        except TypeError, ValueError, RuntimeError:
            raise UserError(f"the function of `evaluate=` returned a {type(loss).__name__}; return one number") from None

    def _rebase(
        self, in_flight: Iterable[bytes], ranges: tuple[Range, ...], mix: float = 0.0, shift: Update = NO_UPDATE
    ) -> None:
        """Apply the unsent changes and the deltas in flight to these ranges of the new base.

        A delta is old minus new parameters. So anchor = base - deltas in flight; parameters += anchor - old anchor.
        """
        trains, updates = self._unsent is None, [Update.from_bytes(data) for data in in_flight]
        writes = not (self.pull and trains)
        for span, local in self._copies(ranges, writes):
            anchor, start, stop = self.anchor[span], span.start, span.stop
            old = anchor.clone() if mix and trains else None
            local.sub_(anchor)
            anchor.copy_(self.base[start:stop])
            for update in updates:
                update.add_to(self.anchor, -1.0, (start, stop))
            shift.add_to(self.anchor, 1.0, (start, stop))
            local.add_(anchor if old is None else anchor.lerp_(old, mix))
        if writes:
            self.written()

    def _write(self, flat: Tensor) -> None:
        self.layout.scatter(flat, self.parameters)
        self.written()


def _share_memory(parameters: list[Tensor]) -> bool:
    """Return whether two parameters overlap, as after `head.weight.data = embedding.weight.data`."""
    spans = sorted((x.data_ptr(), x.nbytes) for x in map(shards.local, parameters) if x.numel())
    return any(start + size > later for (start, size), (later, _) in itertools.pairwise(spans))
