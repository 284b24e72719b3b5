"""A learner's frozen parameters. They can be large, so state files leave them out if the receiver has the same values."""

from __future__ import annotations

import math
import sys

import torch
from torch import Tensor

from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.protocol import LOST_CHANGE, NOT_IN_MODEL
from plesio.training.tensors import buffers, extra_states

EMBEDDINGS = (torch.nn.Embedding, torch.nn.EmbeddingBag)
LARGE, LARGE_EVERY = 1 << 22, 16  # frozen parameters with LARGE numbers are compared in pushes 1, 2, 4, 8, 16, 32, 48 ...
COLUMNS, ROWS = 1021, 4096  # see `_line_sums`; it copies only ROWS rows at once
REPEAT_STEPS = 32  # a script that changes a frozen parameter again within this many steps keeps a moving average in it
NEGLIGIBLE = 1e-4  # a frozen parameter may change by this part of its norm, as through the rounding errors of a merge
ROUNDINGS = 8  # with 16 bits, it may change by so many times its dtype's precision, but then the learner warns
SLIGHTLY_CHANGED = (
    "the script has slightly changed the frozen parameter {!r}; " + NOT_IN_MODEL + ". That does no harm if it is "
    "the rounding error of an adapter that `eval()` merges and `train()` removes. Otherwise, keep the adapter unmerged "
    "until the training has ended, or let your script save its own model"
)
UNDONE = (
    "the script has changed the frozen parameter {!r}, and then a fault has set the run back to an earlier snapshot. "
    f"So {LOST_CHANGE}. Check the model, or start a new run for each stage"
)


class FrozenParameters:
    """Notices changes of the frozen parameters among `kept`, which are the replica's buffers. Owned by the main thread.

    `fragment`: see Replica. A fragment's state files always contain its frozen parameters.
    """

    def __init__(self, models: list[torch.nn.Module], kept: dict[str, Tensor], fragment: bool) -> None:
        self._models, self._kept, self._fragment = models, kept, fragment
        self.sums: dict[str, int] | None = None  # the checksums in the last loaded version; None: no version was loaded
        self._sizes: dict[str, tuple[float, float]] = {}  # likewise, the sums and norms
        self._lines: dict[str, Tensor] = {}  # likewise, the `_line_sums`
        self._replaced: dict[str, Tensor] = {}  # during a roll-back: the `_line_sums` before it
        self._undone: list[str] = []  # the parameters that a roll-back has changed
        self._lineage = self._steps = 0  # the last loaded version's lineage, and the synchronous steps since it was loaded
        self.edited = False  # whether they may differ from those of the run's first version
        self._warned = False  # whether SLIGHTLY_CHANGED was printed
        self._checks = 0  # how often `check` was called

    def before_load(self, lineage: int, synchronous: bool) -> None:
        """Call this before the model loads a version. `synchronous`: whether the script may have changed the parameters."""
        if synchronous and lineage != self._lineage:
            self._replaced = {name: _line_sums(self._kept[name]) for name in self._sizes}
        self._lineage = lineage

    def remember(self, edited: bool = False) -> None:
        """Record the values of a version that the model has just loaded. `edited`: see `buffers.EDITED`."""
        frozen, before = buffers.frozen(self._kept), self.sums
        self.sums, self.edited = buffers.checksums(frozen), self.edited or edited
        self._lines = {name: _line_sums(x) for name, x in frozen.items()}
        if self.sums != before:
            # an embedding with `max_norm` shortens each row that it reads, which does not change the model's results
            limited = {id(x.weight) for m in self._models for x in m.modules() if isinstance(x, EMBEDDINGS) and x.max_norm}
            self._sizes = {name: buffers.measure(x) for name, x in frozen.items() if id(x) not in limited}
        self._undone += [name for name, lines in self._replaced.items() if self._is_far(name, lines)]
        self._replaced, self._steps = {}, 0

    def count_step(self) -> None:
        """Call this for each synchronous step."""
        self._steps += 1
        if self._steps == REPEAT_STEPS:
            self.report_undone()

    def report_undone(self) -> None:
        """Warn if a roll-back has undone a change of the script, and the script has not changed that parameter again."""
        names, self._undone = self._undone, []
        now = buffers.checksums({name: self._kept[name] for name in names})
        if name := next((x for x in names if now[x] == (self.sums or {})[x] and not self._is_reordered(x)), ""):
            logs.warn(UNDONE.format(name.removeprefix(buffers.FROZEN)))

    def digest(self) -> str:
        """Return `buffers.frozen_digest`; '' if each download must have the values, as `set_extra_state` may change them."""
        return "" if self._fragment or extra_states.holders(self._models) else buffers.frozen_digest(self._kept)

    def for_upload(self) -> dict[str, Tensor]:
        """Return the frozen parameters, unless they are those of the first version, which the run has in a file."""
        frozen = buffers.frozen(self._kept)
        if self._fragment or self.sums is None:
            return frozen
        self.edited = self.edited or buffers.checksums(frozen) != self.sums or any(map(self._is_reordered, self._sizes))
        return frozen if self.edited else {}

    def _is_reordered(self, name: str) -> bool:
        """Return whether a parameter has changed, even if its checksum has not: that ignores the order of its values."""
        return self._distance(name, _line_sums(self._kept[name])) > NEGLIGIBLE

    def _is_far(self, name: str, lines: Tensor) -> bool:
        """Return whether the `_distance` exceeds the rounding error of an adapter that was merged and removed."""
        precision = torch.finfo(self._kept[name].dtype).eps if self._kept[name].is_floating_point() else 0.0
        return self._distance(name, lines) > max(NEGLIGIBLE, precision)

    def _distance(self, name: str, lines: Tensor) -> float:
        """Estimate how far a tensor with these `_line_sums` is from the loaded parameter, as a share of its norm."""
        norm = self._sizes[name][1]
        if not (math.isfinite(norm) and lines.is_floating_point()):  # a mask with -inf, or integers
            return 0.0 if buffers.is_same(lines, self._lines[name]) else math.inf
        return float((lines - self._lines[name]).norm()) / math.sqrt(2) / max(norm, sys.float_info.min)

    def _change_of(self, name: str) -> float:
        """Estimate a parameter's change as a share of its norm."""
        tensor = self._kept[name]
        return max(buffers.change_since(tensor, self._sizes[name]), self._distance(name, _line_sums(tensor)))

    def check(self) -> None:
        """Raise UserError if the script has changed a frozen parameter by more than a rounding error."""
        self._checks += 1
        all_due = self._checks.bit_count() == 1 or self._checks % LARGE_EVERY == 0
        due = {name: x for name in self._sizes if (x := self._kept[name]).numel() < LARGE or all_due}
        for name, now in buffers.checksums(due).items():
            if now == (self.sums or {})[name] and not (all_due and self._is_reordered(name)):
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
                    "model, give it to the optimizer, too: an optimizer does not change parameters without gradients. "
                    "Both corrections change the model, so start a new run instead of resuming this one"
                )
            if not self._warned:
                self._warned = True
                logs.warn(SLIGHTLY_CHANGED.format(shown))


def _line_sums(tensor: Tensor) -> Tensor:
    """Write a tensor's numbers into rows of COLUMNS numbers. Return the sums of all columns, and those of all rows."""
    real = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()
    wide = (torch.float64 if real.dtype == torch.float64 else torch.float32) if real.is_floating_point() else torch.int64
    columns, rows = real.new_zeros(COLUMNS, dtype=wide), []
    for piece in torch.split(real.reshape(-1), ROWS * COLUMNS):
        finite = piece.to(wide).nan_to_num(nan=1.0, posinf=2.0, neginf=-2.0)
        table = torch.nn.functional.pad(finite, (0, -len(piece) % COLUMNS)).view(-1, COLUMNS)
        columns += table.sum(0)
        rows.append(table.sum(1))
    return torch.cat([columns, *rows]).cpu()
