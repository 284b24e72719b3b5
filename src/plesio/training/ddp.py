"""Codecs under torch's DistributedDataParallel (DDP): `ddp_model.register_comm_hook(None, ddp_hook("int8"))`.

Each rank has a separate codec state for each parameter, so no state is lost when DDP regroups its buckets after the first
step. Save `hook.state_dict(model)` in each rank's checkpoint.

All ranks compute exactly the same gradient:
- With plain PowerSGD, the ranks average their factors, with two all-reduces per bucket.
- With any other codec, each rank decodes the packets of all ranks, and averages them in the order of the ranks.

If a codec cannot encode a parameter's gradient (NaN, Inf), that gradient becomes NaN on all ranks, and that parameter's
codec state stays unchanged.

Values are encoded in the order in which they lie in memory. So if a parameter is a transposed view, PowerSGD gets a matrix
of the same shape with the values in another order.
"""
# No `from __future__ import annotations` here, because DDP compares the hook's annotations with classes.

import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, MutableMapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from plesio.codecs import Codec, ErrorFeedback, Packet, accumulate, load_state, parse, save_state, with_feedback
from plesio.codecs.compose import FeedbackState
from plesio.codecs.powersgd import PowerSGD
from plesio.errors import CodecError, UserError

REFUSED = bytes(4)  # a rank sends this if it cannot encode its gradient; no packet begins with four zero bytes

Rounds = Generator[Tensor, Tensor, tuple[Tensor, Tensor, Tensor | None]]  # the generators of PowerSGD.rounds


class Hook(ABC):
    """A function that DDP calls with each bucket of gradients. Owns the codec's state for each parameter."""

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        self.states: MutableMapping[Tensor, Any] = WeakIdKeyDictionary()
        self.__name__ = self.__qualname__ = "ddp_hook"  # DDP reads both names

    @abstractmethod
    def __call__(self, state: dist.ProcessGroup | None, bucket: GradBucket) -> Future[Tensor]:
        """Return a future whose result is the bucket's buffer with the averaged gradients. state: the process group."""

    def state_dict(self, model: torch.nn.Module) -> dict[str, Tensor]:
        """Return this rank's codec states, named after the model's parameters. model: with or without its DDP wrapper."""
        return {
            f"{name}/{part}": tensor
            for name, parameter in _named_parameters(model).items()
            if parameter in self.states
            for part, tensor in save_state(self.codec, self.states[parameter]).items()
        }

    def load_state_dict(self, model: torch.nn.Module, saved: Mapping[str, Tensor]) -> None:
        """Load the states that this rank saved. Raises CodecError, and changes nothing, if codec or model are different."""
        parts: dict[str, dict[str, Tensor]] = {}
        for key, tensor in saved.items():
            name, _, part = key.rpartition("/")
            parts.setdefault(name, {})[part] = tensor
        parameters = _named_parameters(model)
        if unknown := sorted({*parts} - {*parameters}):
            raise CodecError(f"the saved codec states are for the parameters {unknown}, which the model does not have")
        loaded = {name: self._loaded(name, parameters[name], each) for name, each in parts.items()}
        self.states.clear()
        self.states.update((parameters[name], state) for name, state in loaded.items())

    def _loaded(self, name: str, parameter: Tensor, parts: Mapping[str, Tensor]) -> Any:
        try:
            return load_state(self.codec, parameter.detach(), parts)
        except CodecError as error:
            raise CodecError(f"cannot load the state of parameter {name!r}: {error}") from error


def _named_parameters(model: torch.nn.Module) -> dict[str, Tensor]:
    return dict((model.module if isinstance(model, DistributedDataParallel) else model).named_parameters())


def ddp_hook(codec: Codec | str) -> Hook:
    """Return a hook for one model's `register_comm_hook(group, hook)`. group: None for the default process group.

    codec: a codec or its text, the same on all ranks. If it is lossy, each rank adds its encoding errors to its next
    gradients. Raises UserError for a wrong text, and for a codec whose packets vary in length. A hook does not know the
    parameters' names, so the codec `byrole` only looks at their shapes.
    """
    whole = with_feedback(parse(codec) if isinstance(codec, str) else codec)
    if whole.varies:
        raise UserError(
            f"ddp_hook cannot use {whole!r}, whose packets vary in length; use a codec without zstd or adaptive"
        )
    if isinstance(whole, ErrorFeedback) and isinstance(whole.codec, PowerSGD):
        return AveragedFactors(whole, whole.codec)
    return GatheredPackets(whole)


class GatheredPackets(Hook):
    """Sends each rank's packets to all ranks. Each rank then averages the decoded gradients."""

    def __call__(self, state: dist.ProcessGroup | None, bucket: GradBucket) -> Future[Tensor]:
        """See Hook.__call__. Encodes now, and decodes when all packets have arrived."""
        group, buffer, gradients = _group(state), bucket.buffer(), bucket.gradients()
        sizes = [self.codec.wire_bytes(each.shape, each.dtype) for each in gradients]
        sent = torch.zeros(sum(sizes), dtype=torch.uint8, device="cpu")
        parameters = bucket.parameters()
        after = [self._write(*each) for each in zip(parameters, gradients, torch.split(sent, sizes), strict=True)]
        device = buffer.device if dist.get_backend(group) == "nccl" else torch.device("cpu")
        gathered = [torch.empty(len(sent), dtype=torch.uint8, device=device) for _ in range(group.size())]
        work = dist.all_gather(gathered, sent.to(device), group=group, async_op=True)

        def averaged(done: Future[Any]) -> Tensor:
            done.value()  # raises the exception of all_gather, if it failed
            rows = [torch.split(row.cpu(), sizes) for row in gathered]
            for parameter, gradient, next_state, *packets in zip(parameters, gradients, after, *rows, strict=True):
                if _average(gradient, [packet.numpy().data for packet in packets]):
                    self.states[parameter] = next_state
            return buffer

        future: Future[Tensor] = work.get_future().then(averaged)
        return future

    def _write(self, parameter: Tensor, gradient: Tensor, out: Tensor) -> Any:
        """Encode a gradient into `out`, and return the next codec state. If the codec cannot encode it, `out` stays zero."""
        if parameter not in self.states:
            self.states[parameter] = self.codec.init(gradient)
        try:
            packet, after = self.codec.encode(gradient, self.states[parameter])
        except CodecError:  # not raised, because the other ranks wait for a packet; the zeros tell them
            return None
        out.copy_(torch.frombuffer(bytearray(packet.to_bytes()), dtype=torch.uint8))
        return after


def _average(gradient: Tensor, packets: Sequence[memoryview]) -> bool:
    """Set gradient to the mean of all ranks' packets. If a rank could not encode its gradient, set NaN and return False."""
    if any(packet[: len(REFUSED)] == REFUSED for packet in packets):
        gradient.fill_(torch.nan)
        return False
    dtype = torch.promote_types(gradient.dtype, torch.float32)
    mean = torch.zeros(gradient.shape, dtype=dtype, device=gradient.device)
    for packet in packets:
        accumulate(Packet.from_bytes(packet), mean, 1 / len(packets))
    gradient.copy_(mean)
    return True


class AveragedFactors(Hook):
    """PowerSGD with factors averaged over all ranks. Each rank adds its encoding error to its next gradient."""

    def __init__(self, codec: ErrorFeedback, power: PowerSGD) -> None:
        super().__init__(codec)
        self.power, self.decay = power, codec.decay

    def __call__(self, state: dist.ProcessGroup | None, bucket: GradBucket) -> Future[Tensor]:
        """See Hook.__call__. Returns after the all-reduces: on some backends, those of two buckets must not overlap."""
        parameters, gradients = bucket.parameters(), bucket.gradients()
        states = [self._state(*each) for each in zip(parameters, gradients, strict=True)]
        carried = [torch.add(g, s.residual, alpha=self.decay) for g, s in zip(gradients, states, strict=True)]
        rounds = [self.power.rounds(c, s.inner) for c, s in zip(carried, states, strict=True)]
        results = run_together(rounds, functools.partial(_all_averaged, group=_group(state)))
        for parameter, gradient, whole, (mean, own, inner) in zip(parameters, gradients, carried, results, strict=True):
            if bool(mean.isfinite().all()):
                gradient.copy_(mean)
                self.states[parameter] = FeedbackState(whole - own, inner)
            else:
                gradient.fill_(torch.nan)
        future: Future[Tensor] = Future()
        future.set_result(bucket.buffer())
        return future

    def _state(self, parameter: Tensor, gradient: Tensor) -> FeedbackState:
        found: FeedbackState = self.states.get(parameter) or self.codec.init(gradient)
        return found


def run_together(rounds: Sequence[Rounds], average: Callable[[list[Tensor]], list[Tensor]]) -> list[Any]:
    """Run generators together, and return their results. In each round, `average` gets one tensor from each generator."""
    results: list[Any] = [None] * len(rounds)
    pending = {at: next(each) for at, each in enumerate(rounds)}
    while pending:
        means, following = average(list(pending.values())), {}
        for at, mean in zip(pending, means, strict=True):
            try:
                following[at] = rounds[at].send(mean)
            except StopIteration as ended:
                results[at] = ended.value
        pending = following
    return results


def _all_averaged(tensors: list[Tensor], group: dist.ProcessGroup) -> list[Tensor]:
    """Return the means of these tensors over all ranks, with one all-reduce."""
    flat = torch.cat([each.reshape(-1) for each in tensors])
    dist.all_reduce(flat, group=group)
    parts = torch.split(flat.div_(group.size()), [each.numel() for each in tensors])
    return [part.view(each.shape).to(each.dtype) for part, each in zip(parts, tensors, strict=True)]


def _group(state: dist.ProcessGroup | None) -> dist.ProcessGroup:
    found = state if state is not None else dist.group.WORLD
    assert found is not None, "DDP has a process group"
    return found
