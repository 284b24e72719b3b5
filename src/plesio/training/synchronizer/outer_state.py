"""The synchronizer's tensors: the merged model and the outer optimizer's state, and how they are saved and encoded."""

from __future__ import annotations

import functools
import itertools
import math
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import torch
from safetensors.torch import load as load_tensors
from safetensors.torch import save
from torch import Tensor

from plesio import codecs, formats
from plesio.codecs.packets import FREE_VALUES, Packet, dtype_of
from plesio.errors import CodecError
from plesio.records import Fragment, Version
from plesio.training.core.effects import CloseRound
from plesio.training.core.names import OWN
from plesio.training.strategies.base import Kind, Strategy
from plesio.training.synchronizer import state_checks
from plesio.training.synchronizer.guests import GuestLimits
from plesio.training.synchronizer.outer_step import PREFIX, OuterOptimizer, Terms, by_range
from plesio.training.synchronizer.parameter_server import ParameterServer
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import Layout, Range, state_parts, unpack_state
from plesio.training.tensors.models import FILE, model_files
from plesio.training.tensors.optimizers import merge_steps, read_step, without_state
from plesio.training.tensors.served import read_rule
from plesio.training.tensors.tensor_files import Parts, starting_with
from plesio.training.tensors.updates import Rows, Update, write_rows

LARGEST = 1e15  # the largest magnitude allowed in a push; sums of squares of larger values overflow in float32
GROWTH = 1000.0  # a delta's values may be at most this many times the largest value in the model or in earlier deltas
RATES = ("lr", "momentum", "weight_decay")  # these settings may be at most GROWTH times those of the other learners


class OuterState:
    """The newest version of the model. `theta`: its parameters. `shadow`: its parameters as the learners have decoded them.

    theta and shadow are vectors of shape (n,), in the model's dtype. Until a version is
    sent with a lossy codec, shadow is the same tensor as theta. Owned by the synchronizer's tensor thread.
    """

    def __init__(self, downlink: str, frozen: bytes = b"") -> None:
        """`frozen`: an earlier result of `frozen_file`; b'' if there is none."""
        self.codec = codecs.parse(downlink)
        self._changes = _change_codec(downlink)
        self.layout: Layout | None = None
        self.theta = torch.empty(0)
        self.shadow = torch.empty(0)
        self.outer_optimizer: OuterOptimizer | None = None
        self.optimizer: dict[str, Tensor] = {}
        self.buffers: dict[str, Tensor] = load_tensors(frozen) if frozen else {}
        self._frozen_edited = False  # see `buffers.EDITED`
        self._frozen_digest: str | None = None  # None: not computed yet
        self._loaded_buffers: dict[str, Tensor] = {}  # an upload may have NaN or Inf only where these have it
        # The names of all buffers that learners have ever sent. A version with changed buffers contains all these buffers.
        self.changed: set[str] = set()
        self.files: dict[str, Tensor] = {}  # the models' configuration files; see `models.config_files`
        self.served: ParameterServer | None = None  # for 'served' rounds; see Strategy.kind
        self._encoders: dict[tuple[Any, Range], tuple[Any, Any]] = {}  # (codec, range) -> (codec for the range, its state)
        # The largest magnitude in the loaded model, and the largest magnitude in any accepted delta.
        self._largest_parameter = self._largest_delta = 0.0
        self._largest_step = 0.0  # the largest product of learning rate and gradient that a parameter server has accepted
        self._largest_rates: dict[str, float] = {}  # for the two learners with the largest rates; see `_largest_rate`
        self.guests = GuestLimits()

    @property
    def parameter_bytes(self) -> int:
        """The size of the model's parameters in bytes; 0 while no model is loaded."""
        return 0 if self.layout is None else self.layout.numel * self.layout.dtype.itemsize

    @property
    def untrained_bytes(self) -> int:
        """The size of the buffers and the frozen parameters. Any thread may read it."""
        return sum(x.nbytes for x in list(self.buffers.values()))

    def load(self, data: bytes | memoryview) -> None:
        """Load a state file. If the file lacks frozen parameters, keep the present ones.

        A learner's upload must have passed `check_state`.
        """
        self._loaded_buffers = {}
        self.theta = self.shadow = torch.empty(0)  # frees memory for the new state
        self.outer_optimizer, self.served, self.optimizer, self._encoders = None, None, {}, {}
        self.layout, self.theta, tensors = unpack_state(data)
        self.shadow = tensors.get("shadow", self.theta)
        self.outer_optimizer = OuterOptimizer(self.layout, self.theta, tensors)
        self.optimizer = starting_with(tensors, "optim.")
        before, loaded = buffers.frozen(self.buffers), _buffers_in(tensors)
        self._frozen_edited |= any(name in loaded and not buffers.is_same(x, loaded[name]) for name, x in before.items())
        self._frozen_digest = None if buffers.frozen(loaded) else self._frozen_digest
        self.buffers = before | loaded
        self._loaded_buffers = dict(self.buffers)
        self.files = starting_with(tensors, FILE)
        self._largest_parameter = _largest(self.theta)
        self._largest_delta = float(tensors.get("largest_delta", 0.0))

    def dump(self) -> bytes:
        return b"".join(self.snapshot_parts())

    def snapshot_parts(self, frozen: bool = False) -> Parts:
        """Return the newest version as a state file, with the outer optimizer's state. `frozen`: with frozen parameters."""
        assert self.layout is not None and self.outer_optimizer is not None
        kept = self.buffers if frozen or self._frozen_edited else buffers.copy(self.buffers)
        extra = {
            **({} if self.shadow is self.theta else {"shadow": self.shadow}),
            "momentum": self.outer_optimizer.momentum,
            **self.outer_optimizer.history,
            "largest_delta": torch.tensor(self._largest_delta),
            **{buffers.PREFIX + name: buffer for name, buffer in kept.items()},
            **self.files,
        }
        return state_parts(self.layout, self.theta, self._optimizer_state() | extra, {formats.KEY: str(formats.SNAPSHOT)})

    def dense(self, frozen: bool = True) -> bytes:
        return b"".join(self.dense_parts(frozen))

    def dense_parts(self, frozen: bool = True) -> Parts:
        """Return the state file for a learner that joins: the model as the other learners have decoded it."""
        assert self.layout is not None
        kept = {buffers.PREFIX + name: x for name, x in (self.buffers if frozen else buffers.copy(self.buffers)).items()}
        kept |= {buffers.EDITED: torch.tensor(1)} if self._frozen_edited else {}
        return state_parts(self.layout, self.shadow, self._optimizer_state() | kept)

    def frozen_digest(self) -> str:
        if self._frozen_digest is None:
            self._frozen_digest = buffers.frozen_digest(self.buffers)
        return self._frozen_digest

    def frozen_file(self) -> bytes:
        """Return a file with the frozen parameters, or b''. Snapshots contain them only after they have changed."""
        found = buffers.frozen(self.buffers)
        return save(found) if found else b""

    def _optimizer_state(self) -> dict[str, Tensor]:
        return self.optimizer if self.served is None else self.served.optimizer.state()

    def model_files(self) -> dict[str, Parts]:
        """Return the files that users load: a complete state_dict for each model, and the models' configurations."""
        assert self.layout is not None
        kept = {name.removeprefix(buffers.FROZEN): tensor for name, tensor in self.buffers.items()}
        tensors = {**self.layout.named(self.theta, ""), **kept}
        tensors |= {name: tensors[first] for name, first in self.layout.aliases.items()}
        return model_files(tensors | self.files)

    def check_state(self, data: bytes | memoryview, learner: str = "") -> None:
        """Check a state file that `learner` has uploaded. Raises CodecError unless it fits this model and is finite."""
        layout, theta, tensors = unpack_state(data)
        if self.layout is not None and layout.signature() != self.layout.signature():
            raise CodecError("the uploaded state belongs to another model")
        if any(name.startswith(("shadow", "momentum", PREFIX, "largest_delta")) for name in tensors):
            raise CodecError("the uploaded state contains the outer optimizer's state, which learners do not have")
        if not math.isfinite(_largest(theta)):
            raise CodecError("the uploaded parameters contain NaN or Inf")
        uploaded = _buffers_in(tensors)
        kept = {} if layout.places else buffers.frozen(self.buffers)  # a fragment's snapshot is the upload alone
        if buffers.describe(kept | uploaded) != layout.buffers:
            raise CodecError("the uploaded state's buffers do not match its model")
        state_checks.check_names([*layout.names, *layout.aliases, *uploaded])
        state_checks.check_files(tensors)
        state_checks.check_buffers(uploaded, self._loaded_buffers)
        state_checks.check_optimizers(tensors, len(layout.names))
        changed = state_checks.changed_settings(tensors)
        if not learner.startswith(OWN) and (reason := self._excess_of_rate(learner, _largest_rate(changed, RATES))):
            raise CodecError(f"the uploaded state is refused: {reason}")

    def _excess_of_rate(self, learner: str, rate: float) -> str:
        """Return an error message if `rate` is far too large, and '' otherwise.

        `rate`: the largest magnitude of this learner's learning rates, momenta and weight decays.
        The limit is GROWTH * max(1, the other learners' largest rate). If they have sent no rate above 0, it is LARGEST.
        """
        others = max((x for name, x in list(self._largest_rates.items()) if name != learner), default=0.0)
        if rate <= (GROWTH * max(1.0, others) if others else LARGEST):
            return ""
        return f"its optimizer has a learning rate, momentum or weight decay of {rate:.3g}, which is far too large"

    def check(self, data: bytes | memoryview, mine: bytes, rule: bytes, kind: Kind, cuts: Collection[int] = (1,)) -> Update:
        """Parse a learner's push. Raises CodecError unless the push fits this model.

        `mine`: the buffers that came with the push. `rule`: see protocol.Push. `kind`: the kind of round; see Strategy.kind.
        `cuts`: the numbers of fragments that the run's strategies have.
        """
        update = Update.from_bytes(data, FREE_VALUES + (self.layout.numel if self.layout else 0))
        self.check_header(update.packets.keys(), mine, rule, kind, cuts)
        assert self.layout is not None
        if not all(map(codecs.is_finite, update.packets.values())):
            raise CodecError("a push contains NaN or Inf")
        if kind == "served" and any(dtype_of(packet) != self.layout.dtype for packet in update.packets.values()):
            raise CodecError(f"a gradient must have the model's dtype, {self.layout.dtype}")
        if kind == "local" and update.rows:
            raise CodecError("a delta cannot have sparse rows")
        update.check_rows(self.layout)
        return update

    def check_header(self, ranges: Collection[Range], mine: bytes, rule: bytes, kind: Kind, cuts: Collection[int]) -> None:
        """Check all parts of a push except its values; see `check`."""
        buffers.unpack(mine, self.buffers)
        if (layout := self.layout) is None:
            raise CodecError("a push arrived before the synchronizer had a model")
        if kind == "local":
            fits = any(set(ranges) <= set(layout.ranges(Fragment(None, count))) for count in cuts)
        else:
            fits = set(ranges) == set(layout.ranges(dense=True))
        if not fits:
            size = sum(stop - start for start, stop in ranges)
            raise CodecError(f"a push has shape ({size},), which does not fit the model's {layout.numel} parameters")
        if kind == "served":
            read_rule(rule, len(layout.names), layout.sparse)
        elif kind == "replicated":
            read_step(rule)

    def limit(self, kind: Kind) -> float:
        """Return the largest absolute value that `excess` accepts now."""
        known = max(1.0, self._largest_parameter, self._largest_delta)
        return min(LARGEST, GROWTH * known) if kind == "local" and self._largest_delta else LARGEST

    def excess(self, largest: float, kind: Kind) -> str:
        """Return why a push with this largest absolute value would destroy the model, or '' if it would not."""
        if not largest <= self.limit(kind):
            return f"its update contains the value {largest:.3g}, which is far too large"
        if kind == "local":
            self._largest_delta = max(self._largest_delta, largest)
        return ""

    def excess_of_step(self, learner: str, largest: float, mine: bytes, rule: bytes, kind: Kind) -> str:
        """Like `excess`, but also judge a push's buffers, `mine`, and its optimizers' settings. Both have passed `check`."""
        sent, loaded = buffers.unpack(mine, self.buffers), self._loaded_buffers  # `load` may replace them meanwhile
        reason = self.guests.excess(learner, kind, largest, sent.values(), (loaded[x] for x in sent if x in loaded))
        if (reason := reason or self.excess(largest, kind)) or kind == "local":
            return reason
        assert self.layout is not None
        groups: list[Mapping[str, Any]]
        if kind == "served":
            optimizers = read_rule(rule, len(self.layout.names), self.layout.sparse).optimizers
            groups = [group.options for _, own in optimizers for group in own]
            plain = all(name == "SGD" for name, _ in optimizers)  # other optimizers normalize the gradient
            step = largest * _largest_rate(groups, ("lr",)) if plain else 0.0
        else:
            groups, step = [group for own in read_step(rule).groups for group in own or ()], 0.0
        if any(x != x for x in _numbers(value for group in groups for value in group.values())):
            return "a setting of its optimizer is NaN"
        rate, rates = _largest_rate(groups, RATES), self._largest_rates
        if reason := self._excess_of_rate(learner, rate):
            return reason
        if self._largest_step and step > GROWTH * max(1.0, self._largest_parameter, self._largest_step):
            return f"its gradient would change a parameter by {step:.3g}, which is far too large"
        self._largest_step, rates[learner] = max(self._largest_step, step), max(rate, rates.get(learner, 0.0))
        self._largest_rates = dict(sorted(rates.items(), key=lambda pair: pair[1])[-2:])
        return ""

    def merge(
        self, order: CloseRound, updates: Sequence[Update], rules: Sequence[bytes], strategy: Strategy,
        sums: Mapping[Range, Terms] = MappingProxyType({}),
    ) -> tuple[str, bytes]:  # fmt: skip
        """Merge the pushes of a round into the next version. Returns (kind, payload), as VersionMade describes them.

        `sums`: what regional synchronizers have added up; the updates of these pushes are empty.
        Raises CodecError if the result is not finite. This object is then unusable.
        """
        assert self.layout is not None and self.outer_optimizer is not None
        if strategy.kind != "replicated" and self._changes.needs_feedback and self.shadow is self.theta:
            self.shadow = self.theta.clone()  # only now, because the state file is in memory during `load`
        if strategy.kind == "served":
            if self.served is None:
                self.served, self.optimizer = ParameterServer(self.layout, self.theta, self.optimizer), {}
            rows = self.served.apply(order, updates, rules, strategy)
            return self._encode_change(self.layout.ranges(dense=True), rows)
        terms = by_range(order, updates, sums)
        if strategy.kind == "replicated":
            return "gradient", self._encode_gradient(terms, _mean_rows(updates, order.factors, self.layout))
        # From now on, each learner's optimizer has its own state. The saved one is outdated, and would triple downloads.
        self.optimizer, self.served = without_state(self.optimizer), None
        for span, own in terms.items():
            self.outer_optimizer.step(order, strategy, span, own)
            if strategy.outer.delayed:  # this momentum reaches theta only in a later round
                _checked(self.outer_optimizer.momentum[slice(*span)])
        return self._encode_change(_disjoint(terms, self.layout), {}, order.codec)

    def merge_buffers(self, factors: Sequence[float], parts: Sequence[bytes]) -> bytes:
        """Merge `parts`, the buffers that came with pushes. Returns all buffers that ever changed; b'' if none came."""
        merged = buffers.mean([buffers.unpack(part, self.buffers) for part in parts], factors)
        self.buffers.update(merged)
        self.changed.update(merged)
        return buffers.pack({name: self.buffers[name] for name in sorted(self.changed)}) if merged else b""

    def _encode(self, codec: codecs.Codec, span: Range, values: Tensor) -> Packet:
        """Encode the values of a range. Each range has its own state of the codec."""
        assert self.layout is not None
        if (codec, span) not in self._encoders:
            bound = self.layout.part(span).bound(codec)
            self._encoders[codec, span] = bound, bound.init(values)
        bound, state = self._encoders[codec, span]
        packet, state = bound.encode(values, state)
        self._encoders[codec, span] = bound, state
        return packet  # type: ignore[no-any-return]

    def _encode_gradient(self, terms: dict[Range, Terms], rows: dict[int, Rows]) -> bytes:
        codec = codecs.with_feedback(self.codec)
        means = ((span, _checked(own.total().to(self.theta.dtype))) for span, own in terms.items())
        return Update({span: self._encode(codec, span, mean) for span, mean in means}, rows).to_bytes()

    def _encode_change(self, ranges: Sequence[Range], rows: dict[int, Rows], text: str = "") -> tuple[str, bytes]:
        """Encode `theta - shadow` in these ranges: the change that the learners do not have yet.

        The decoded change is added to `shadow`, so the next change corrects the codec's error. With a lossless codec,
        encode `theta` itself; that is exact, and needs no more bytes. `text`: a codec to use instead of the run's codec.
        """
        assert self.layout is not None
        lossless, packets = not self._changes.needs_feedback, {}
        if lossless and self.shadow is not self.theta:  # the run has had a lossy codec
            self.shadow, ranges = self.theta, self.layout.ranges()
        for start, stop in ranges:
            theta, shadow = _checked(self.theta[start:stop]), self.shadow[start:stop]
            codec = _change_codec(text) if text else self._changes
            packets[start, stop] = self._encode(codec, (start, stop), theta if lossless else theta - shadow)
            if not lossless:
                codecs.accumulate(packets[start, stop], shadow, 1.0)
                _checked(shadow)
        for own in rows.values():
            _checked(own.values)
        write_rows(rows, self.layout, self.shadow)
        whole = sum(stop - start for start, stop in ranges) == self.layout.numel
        return "delta" if not lossless else "params" if whole else "values", Update(packets, rows).to_bytes()


@functools.cache
def _change_codec(text: str) -> codecs.Codec:
    """Return the codec for theta - shadow. That difference includes earlier encoding errors, so it needs no feedback."""
    return codecs.without_feedback(codecs.parse(text)).under_feedback()


def _disjoint(ranges: Collection[Range], layout: Layout) -> Sequence[Range]:
    """Return these ascending ranges. If pushes from phases with different fragments overlap, return all ranges instead."""
    overlap = any(first[1] > second[0] for first, second in itertools.pairwise(ranges))
    return layout.ranges() if overlap else list(ranges)


def mean_step(order: CloseRound, rules: Sequence[bytes]) -> bytes:
    """Combine the MeanSteps of a round. All learners apply the result, so the settings of the run's own learners win."""
    own = [name.startswith(OWN) for name, *_ in order.pushes]
    indices = sorted(range(len(own)), key=lambda index: not own[index])
    return merge_steps([rules[i] for i in indices], [order.factors[i] for i in indices], sum(own))


def _mean_rows(updates: Sequence[Update], factors: Sequence[float], layout: Layout) -> dict[int, Rows]:
    """Return the weighted sum of the pushes' sparse gradients."""
    sums: dict[int, Tensor] = {}
    for update, factor in zip(updates, factors, strict=True):
        for index, (indices, values) in update.rows.items():
            wide = values.float() if values.dtype == torch.float16 else values  # torch cannot add sparse float16
            term = Rows(indices, wide * factor).to_sparse(layout.shapes[index])
            sums[index] = sums[index] + term if index in sums else term
    return {index: Rows.of(total.to(layout.dtype)) for index, total in sums.items()}


def largest_in(update: Update) -> float:
    """Return the largest absolute value in an update."""
    pieces = (piece for packet in update.packets.values() for _, piece in codecs.merged([packet], [1.0]))
    return max((*map(_largest, pieces), *(_largest(rows.values) for rows in update.rows.values())), default=0.0)


def _largest_rate(groups: Sequence[Mapping[str, Any]], keys: Sequence[str]) -> float:
    """Return the largest magnitude of these settings in the parameter groups; Inf if one is NaN."""
    values = _numbers(group[key] for group in groups for key in keys if key in group)
    return max((abs(x) if abs(x) <= sys.float_info.max else math.inf for x in values), default=0.0)


def _numbers(settings: Iterable[Any]) -> Iterator[Any]:
    return (x for setting in settings for x in (setting if isinstance(setting, tuple) else (setting,)))


def _buffers_in(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the buffers among the tensors of a state file."""
    return {k.removeprefix(buffers.PREFIX): v for k, v in starting_with(tensors, buffers.PREFIX).items()}


def _largest(values: Tensor) -> float:
    """Return the largest absolute value; NaN if the tensor contains one."""
    if not values.numel():
        return 0.0
    lowest, highest = torch.aminmax(values)
    return float(torch.maximum(-lowest, highest))


def _checked(values: Tensor) -> Tensor:
    if not math.isfinite(_largest(values)):
        raise CodecError("the merged model contains NaN or Inf")
    return values


def snapshot_name(version: Version) -> str:
    """Return the file name of a version's snapshot in the run's folder."""
    return f"snapshot-{version.lineage}-{version.number}.safetensors"
