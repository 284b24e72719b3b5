"""The synchronizer's tensors: the merged model and the outer optimizer's state, and how they are saved and encoded."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from safetensors.torch import load as load_tensors
from safetensors.torch import save
from torch import Tensor

from plesio import codecs
from plesio.codecs.merging import sums_dtype
from plesio.codecs.packets import Packet
from plesio.errors import CodecError
from plesio.records import Version
from plesio.training.core.effects import CloseRound
from plesio.training.strategies import outer
from plesio.training.strategies.base import Kind, Outer, Strategy
from plesio.training.tensors import buffers
from plesio.training.tensors.flat import Layout, pack_state, unpack_state
from plesio.training.tensors.models import FILE, model_files
from plesio.training.tensors.optimizers import ServedOptimizer, read_rule, read_step, without_state

LARGEST = 1e15  # the largest magnitude allowed in a push; sums of squares of larger values overflow in float32
GROWTH = 1000.0  # a delta's values may be at most this many times the largest value in the model or in earlier deltas


class OuterState:
    """The newest version of the model. `theta`: its parameters. `shadow`: its parameters as the learners have decoded them.

    theta, shadow and the outer optimizer's momentum are vectors of shape (n,), in the model's dtype. If versions are
    sent with a lossless codec, shadow is the same tensor as theta. Owned by the synchronizer's tensor thread.
    """

    def __init__(self, downlink: str, frozen: bytes = b"") -> None:
        """`frozen`: an earlier result of `frozen_file`; b'' if there is none."""
        self.codec = codecs.parse(downlink)
        # This codec encodes theta - shadow. That difference includes earlier encoding errors, so it needs no ErrorFeedback.
        self._changes = codecs.without_feedback(self.codec).under_feedback()
        self.layout: Layout | None = None
        self.theta = torch.empty(0)
        self.shadow = torch.empty(0)
        self.momentum = torch.empty(0)
        self.agreement = torch.zeros(outer.BLOCKS, 2, dtype=torch.float64)  # see `outer.adaptive_step`
        self.optimizer: dict[str, Tensor] = {}
        self.buffers: dict[str, Tensor] = load_tensors(frozen) if frozen else {}
        # The names of all buffers that learners have ever sent. A version with changed buffers contains all these buffers.
        self.changed: set[str] = set()
        self.files: dict[str, Tensor] = {}  # the models' configuration files; see `models.config_files`
        self.served: ServedOptimizer | None = None  # the optimizer for 'served' rounds; see Strategy.kind
        self._gradient_state: Any = None
        self._feedback: Any = None
        self._change_state: Any = None
        self._mean = torch.empty(0)  # memory that `_average` reuses for its result
        # The largest magnitude in the loaded model, and the largest magnitude in any accepted delta.
        self._largest_parameter = self._largest_delta = 0.0

    @property
    def parameter_bytes(self) -> int:
        """The size of the model's parameters in bytes; 0 while no model is loaded."""
        return 0 if self.layout is None else self.layout.numel * self.layout.dtype.itemsize

    def load(self, data: bytes | memoryview) -> None:
        """Load a state file. If the file lacks frozen parameters, keep the present ones.

        A learner's upload must have passed `check_state`.
        """
        self.layout, self.theta, tensors = unpack_state(data)
        self.shadow = tensors.get("shadow", self.theta)
        if self._changes.needs_feedback:
            self.shadow = self.shadow.clone()
        self.momentum = tensors.get("momentum", torch.zeros_like(self.theta)).clone()
        self.agreement = tensors.get("agreement", torch.zeros_like(self.agreement)).clone()
        self.optimizer = {k: v for k, v in tensors.items() if k.startswith("optim.")}
        self.buffers = buffers.frozen(self.buffers) | _buffers_in(tensors)
        self.files = {k: v for k, v in tensors.items() if k.startswith(FILE)}
        self._largest_parameter = _largest(self.theta)
        self._largest_delta = float(tensors.get("largest_delta", 0.0))
        self.served = self._feedback = self._change_state = None
        self.codec, self._changes = map(self.layout.bound, (self.codec, self._changes))

    def dump(self) -> bytes:
        """Return the newest version as a state file, with the outer optimizer's state, but without frozen parameters."""
        assert self.layout is not None
        extra = {
            "shadow": self.shadow,
            "momentum": self.momentum,
            "agreement": self.agreement,
            "largest_delta": torch.tensor(self._largest_delta),
            **{buffers.PREFIX + name: buffer for name, buffer in buffers.copy(self.buffers).items()},
            **self.files,
        }
        return pack_state(self.layout, self.theta, self._optimizer_state(), extra)

    def dense(self) -> bytes:
        """Return the state file for a learner that joins: the model as the other learners have decoded it."""
        assert self.layout is not None
        kept = {buffers.PREFIX + name: buffer for name, buffer in self.buffers.items()}
        return pack_state(self.layout, self.shadow, self._optimizer_state(), kept)

    def frozen_file(self) -> bytes:
        """Return a file with the frozen parameters, which snapshots do not contain. Returns b'' if there are none."""
        found = buffers.frozen(self.buffers)
        return save(found) if found else b""

    def _optimizer_state(self) -> dict[str, Tensor]:
        return self.optimizer if self.served is None else self.served.state()

    def model_files(self) -> dict[str, bytes]:
        """Return the files that users load: a complete state_dict for each model, and the models' configurations."""
        assert self.layout is not None
        kept = {name.removeprefix(buffers.FROZEN): tensor for name, tensor in self.buffers.items()}
        tensors = {**self.layout.named(self.theta, ""), **kept}
        tensors |= {name: tensors[first] for name, first in self.layout.aliases.items()}
        return model_files(tensors | self.files)

    def check_state(self, data: bytes | memoryview) -> None:
        """Check a state file that a learner uploaded. Raises CodecError unless it fits this model and is finite."""
        layout, theta, tensors = unpack_state(data)
        if self.layout is not None and layout.signature() != self.layout.signature():
            raise CodecError("the uploaded state belongs to another model")
        if tensors.keys() & {"shadow", "momentum", "agreement", "largest_delta"}:
            raise CodecError("the uploaded state contains the outer optimizer's state, which learners do not have")
        if not bool(theta.isfinite().all()):
            raise CodecError("the uploaded state contains NaN or Inf")
        if buffers.describe(buffers.frozen(self.buffers) | _buffers_in(tensors)) != layout.buffers:
            raise CodecError("the uploaded state's buffers do not match its model")

    def check(self, data: bytes | memoryview, mine: bytes, rule: bytes, kind: Kind) -> Packet:
        """Parse a learner's push. Raises CodecError unless the push fits this model.

        `mine`: the buffers that came with the push. `rule`: see protocol.Push. `kind`: the kind of round; see Strategy.kind.
        """
        buffers.unpack(mine, self.buffers)
        packet = Packet.from_bytes(data)
        if self.layout is None:
            raise CodecError("a push arrived before the synchronizer had a model")
        if packet.shape != (self.layout.numel,):
            raise CodecError(f"a push has shape {packet.shape}, but the model has {self.layout.numel} parameters")
        if not codecs.is_finite(packet):
            raise CodecError("a push contains NaN or Inf")
        if kind == "served":
            read_rule(rule, len(self.layout.names))
        elif kind == "replicated":
            read_step(rule)
        return packet

    def excess(self, packet: Packet, kind: Kind) -> str:
        """Return why the values of a push would destroy the model, or '' if they would not. Call it after `check`."""
        largest = max(_largest(piece) for _, piece in codecs.merged([packet], [1.0]))
        known = max(1.0, self._largest_parameter, self._largest_delta)
        if not largest <= (min(LARGEST, GROWTH * known) if kind == "local" and self._largest_delta else LARGEST):
            return f"its update contains the value {largest:.3g}, which is far too large"
        if kind == "local":
            self._largest_delta = max(self._largest_delta, largest)
        return ""

    def merge(
        self, order: CloseRound, packets: Sequence[Packet], rules: Sequence[bytes], strategy: Strategy
    ) -> tuple[str, bytes]:
        """Merge the pushes of a round into the next version. Returns (kind, payload), as VersionMade describes them.

        Raises CodecError if the result is not finite. This object is then unusable.
        """
        if strategy.kind == "served":
            return self._serve(packets, rules)
        if strategy.kind == "replicated":
            return "gradient", self._encode_gradient(self._average(packets, order.factors).to(self.theta.dtype))
        # From now on, each learner's optimizer has its own state. The saved one is outdated, and would triple downloads.
        self.optimizer, self.served = without_state(self.optimizer), None
        rule = Outer() if order.averaging else strategy.outer
        averaged = self._averaged_untrained(packets, order.factors)
        self.step(rule, packets, order.factors, order.contributors, order.chance)
        for parameter, value, momentum in averaged:
            parameter.copy_(value)
            momentum.zero_()
        return self._encode_change()

    def _averaged_untrained(self, packets: Sequence[Packet], factors: Sequence[float]) -> list[tuple[Tensor, ...]]:
        """Return (view of theta, its value after plain averaging, view of the momentum) for each untrained parameter.

        The script moves a target network or a moving average towards its model. With momentum, it would overshoot.
        """
        if self.layout is None or not self.layout.untrained:
            return []
        views = map(self.layout.untrained_views, (self.theta, self._average(packets, factors), self.momentum))
        return [(parameter, parameter - delta, momentum) for parameter, delta, momentum in zip(*views, strict=True)]

    def step(
        self, rule: Outer, packets: Sequence[Packet], factors: Sequence[float], contributors: int, chance: float = 0.0
    ) -> None:
        """Let the outer optimizer apply the weighted sum of the packets. `chance`: see RoundClosed."""
        share = min(1.0, sum(factors))
        share = 1.0 if share > 1.0 - 1e-9 else share
        if rule.adaptive:
            mean = self._average(packets, factors)
            outer.adaptive_step(rule, self.theta, self.momentum, mean, chance, share, self.agreement)
            return
        self._mean = torch.empty(0)
        for start, sums in codecs.merged(packets, factors):  # in pieces that fit the processor's cache
            own = slice(start, start + len(sums))
            outer.step(rule, self.theta[own], self.momentum[own], sums, contributors, share)

    def _average(self, packets: Sequence[Packet], factors: Sequence[float]) -> Tensor:
        """Return the weighted sum of the packets: shape (n,), float32 or wider. The next call overwrites the result."""
        dtype = sums_dtype(packets)
        if (self._mean.shape, self._mean.dtype) != (packets[0].shape, dtype):
            self._mean = torch.empty(packets[0].shape, dtype=dtype)
        for _ in codecs.merged(packets, factors, self._mean):
            pass
        return self._mean

    def _serve(self, packets: Sequence[Packet], rules: Sequence[bytes]) -> tuple[str, bytes]:
        """Take one optimizer step for each pushed gradient. Returns (kind, payload), as VersionMade describes them."""
        assert self.layout is not None
        if self.served is None:
            self.served = ServedOptimizer(self.layout.views(self.theta), self.optimizer)
        for packet, rule in zip(packets, rules, strict=True):
            self.served.step(rule, self.layout.views(codecs.decode(packet)))
        return self._encode_change()

    def merge_buffers(self, factors: Sequence[float], parts: Sequence[bytes]) -> bytes:
        """Merge `parts`, the buffers that came with pushes. Returns all buffers that ever changed; b'' if none came."""
        merged = buffers.mean([buffers.unpack(part, self.buffers) for part in parts], factors)
        self.buffers.update(merged)
        self.changed.update(merged)
        return buffers.pack({name: self.buffers[name] for name in sorted(self.changed)}) if merged else b""

    def _encode_gradient(self, mean: Tensor) -> bytes:
        _check_merged(mean)
        if self._feedback is None:
            self._feedback = codecs.with_feedback(self.codec)
            self._gradient_state = self._feedback.init(mean)
        packet, self._gradient_state = self._feedback.encode(mean, self._gradient_state)
        data: bytes = packet.to_bytes()
        return data

    def _encode_change(self) -> tuple[str, bytes]:
        """Encode theta - shadow, the change that learners do not have yet. Later changes correct the codec's errors.

        With a lossless codec, encode theta itself instead. This takes no more bytes, and is exact.
        """
        _check_merged(self.theta)
        if not self._changes.needs_feedback:
            self.shadow = self.theta
            packet, _ = self._changes.encode(self.theta, self._changes.init(self.theta))
            return "params", packet.to_bytes()
        change = self.theta - self.shadow
        if self._change_state is None:
            self._change_state = self._changes.init(change)
        packet, self._change_state = self._changes.encode(change, self._change_state)
        codecs.accumulate(packet, self.shadow, 1.0)
        return "delta", packet.to_bytes()


def _buffers_in(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the buffers among the tensors of a state file."""
    return {k.removeprefix(buffers.PREFIX): v for k, v in tensors.items() if k.startswith(buffers.PREFIX)}


def _largest(values: Tensor) -> float:
    """Return the largest absolute value; NaN if the tensor contains one."""
    lowest, highest = torch.aminmax(values)
    return float(torch.maximum(-lowest, highest))


def _check_merged(values: Tensor) -> None:
    if not math.isfinite(_largest(values)):
        raise CodecError("the merged model contains NaN or Inf")


def snapshot_name(version: Version) -> str:
    """Return the file name of a version's snapshot in the run's folder."""
    return f"snapshot-{version.lineage}-{version.number}.safetensors"
