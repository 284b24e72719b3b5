"""A learner's frozen parameters. They can be large, so state files leave them out if the receiver has the same values."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.protocol import NOT_IN_MODEL
from plesio.training.tensors import buffers, extra_states

EMBEDDINGS = (torch.nn.Embedding, torch.nn.EmbeddingBag)
LARGE, LARGE_EVERY = 1 << 22, 16  # frozen parameters with LARGE numbers are compared in pushes 1, 2, 4, 8, 16, 32, 48 ...
SAMPLE = 1024  # this many values of each frozen parameter are kept, because its checksum ignores their order
PRIME = 2654435761  # spreads the sample; a regular distance could hit only the diagonal of a matrix
NEGLIGIBLE = 1e-4  # a frozen parameter may change by this part of its norm, as through the rounding errors of a merge
ROUNDINGS = 8  # with 16 bits, it may change by so many times its dtype's precision, but then the learner warns
SLIGHTLY_CHANGED = (
    "the script has slightly changed the frozen parameter {!r}; " + NOT_IN_MODEL + ". That does no harm if it is "
    "the rounding error of an adapter that `eval()` merges and `train()` removes. Otherwise, keep the adapter unmerged "
    "until the training has ended, or let your script save its own model"
)


class FrozenParameters:
    """Notices changes of the frozen parameters among `kept`, which are the replica's buffers. Owned by the main thread.

    `fragment`: see Replica. A fragment's state files always contain its frozen parameters.
    """

    def __init__(self, models: list[torch.nn.Module], kept: dict[str, Tensor], fragment: bool) -> None:
        self._models, self._kept, self._fragment = models, kept, fragment
        self.sums: dict[str, int] | None = None  # the checksums in the last loaded version; None: no version was loaded
        self._sizes: dict[str, tuple[float, float]] = {}  # likewise, the sums and norms
        self._samples: dict[str, Tensor] = {}
        self.edited = False  # whether they may differ from those of the run's first version
        self._warned = False  # whether SLIGHTLY_CHANGED was printed
        self._checks = 0  # how often `check` was called

    def remember(self, edited: bool = False) -> None:
        """Record the values of a version that the model has just loaded. `edited`: see `buffers.EDITED`."""
        frozen, before = buffers.frozen(self._kept), self.sums
        self.sums, self.edited = buffers.checksums(frozen), self.edited or edited
        self._samples = {name: _sample(x) for name, x in frozen.items()}
        if self.sums != before:
            # an embedding with `max_norm` shortens each row that it reads, which does not change the model's results
            limited = {id(x.weight) for m in self._models for x in m.modules() if isinstance(x, EMBEDDINGS) and x.max_norm}
            self._sizes = {name: buffers.measure(x) for name, x in frozen.items() if id(x) not in limited}

    def digest(self) -> str:
        """Return `buffers.frozen_digest`; '' if each download must have the values, as `set_extra_state` may change them."""
        return "" if self._fragment or extra_states.holders(self._models) else buffers.frozen_digest(self._kept)

    def for_upload(self) -> dict[str, Tensor]:
        """Return the frozen parameters, unless they are those of the first version, which the run has in a file."""
        frozen = buffers.frozen(self._kept)
        if self._fragment or self.sums is None:
            return frozen
        self.edited = self.edited or buffers.checksums(frozen) != self.sums or any(map(self._sample_differs, frozen))
        return frozen if self.edited else {}

    def _sample_differs(self, name: str) -> bool:
        return not buffers.is_same(self._samples[name], _sample(self._kept[name]))

    def _change_of(self, name: str) -> float:
        """Estimate a parameter's change as a share of its norm. Rounding errors in the sample do not count."""
        before, tensor = self._samples[name].float(), self._kept[name]
        is_reordered = (_sample(tensor).float() - before).norm() > before.norm() / 4 > 0
        return math.inf if is_reordered else buffers.change_since(tensor, self._sizes[name])

    def check(self) -> None:
        """Raise UserError if the script has changed a frozen parameter by more than a rounding error."""
        self._checks += 1
        all_due = self._checks.bit_count() == 1 or self._checks % LARGE_EVERY == 0
        due = {name: x for name in self._sizes if (x := self._kept[name]).numel() < LARGE or all_due}
        for name, now in buffers.checksums(due).items():
            if now == (self.sums or {})[name] and not (all_due and self._sample_differs(name)):
                continue
            tensor, shown = due[name], name.removeprefix(buffers.FROZEN)
            change = self._change_of(name) if tensor.is_floating_point() else math.inf
            if change <= NEGLIGIBLE:
                continue
            if not (math.isfinite(change) and change <= ROUNDINGS * torch.finfo(tensor.dtype).eps):
                raise UserError(
                    f"the script changes the frozen parameter {shown!r}, but learners only "
                    "synchronize buffers and the parameters of an optimizer. If it is a counter, a statistic or a codebook, "
                    "make it a buffer with `register_buffer`. Only if it belongs to a target network that follows the "
                    "model, give it to the optimizer, too: an optimizer does not change parameters without gradients"
                )
            if not self._warned:
                self._warned = True
                logs.warn(SLIGHTLY_CHANGED.format(shown))


def _sample(tensor: Tensor) -> Tensor:
    places = torch.arange(min(SAMPLE, tensor.numel()), device=tensor.device) * PRIME % max(1, tensor.numel())
    return tensor.detach().reshape(-1)[places].cpu()
