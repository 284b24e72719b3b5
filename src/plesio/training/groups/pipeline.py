"""Runs a model's stages as a pipeline. The network may be slow, so background threads encode, send and decode."""

from __future__ import annotations

import functools
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn

from plesio import codecs
from plesio.errors import UserError
from plesio.processes import logs
from plesio.training.groups.activations import encode_tensors
from plesio.training.groups.division import CHECKED_STEPS, OTHER_BATCHES, all_equal, batch_checksum
from plesio.training.groups.ranks import Ranks
from plesio.training.groups.stages import as_input, as_tuple
from plesio.training.tensors.seeds import mix, of_torch


def share_by_speed(seconds: Sequence[float], count: int) -> list[int]:
    """Return the replica for each of `count` micro-batches. `seconds`: how long each replica takes for one.

    Each replica gets one if there are enough, so that its speed stays known.
    """
    given, found = [0] * len(seconds), []
    for _ in range(count):
        found.append(min(range(len(seconds)), key=lambda i: (given[i] > 0, (given[i] + 1) * seconds[i])))
        given[found[-1]] += 1
    return found


class MicroLosses:
    """Weights the loss of each micro-batch by its share of the counted targets. `checks`: keep outputs for `check`."""

    def __init__(self, loss_fn: Callable[[Any, Any], Tensor], targets: Tensor, count: int, checks: bool) -> None:
        self.loss_fn, self.parts, self.checks = loss_fn, targets.tensor_split(count), checks
        ignored = getattr(loss_fn, "ignore_index", -100)
        counted = [int((x != ignored).sum()) if x.dtype == torch.int64 else len(x) for x in self.parts]
        self.weights = [own / max(1, sum(counted)) for own in counted]
        self._seen: dict[int, tuple[Tensor, float]] = {}  # micro-batch -> (output, weighted loss)

    def __call__(self, micro: int, output: Any) -> Tensor:
        if not self.weights[micro]:  # the mean of no targets would be NaN
            return as_tuple(output)[0].sum() * 0.0
        loss = self.loss_fn(output, self.parts[micro]) * self.weights[micro]
        if self.checks and isinstance(output, Tensor):
            self._seen[micro] = output.detach(), float(loss.detach())
        return loss

    @torch.no_grad()
    def check(self) -> None:
        """Raise UserError unless the weighted losses add up to the loss of the joined micro-batches."""
        if len(self._seen) < 2:
            return
        outputs, losses = zip(*self._seen.values(), strict=True)
        whole = float(self.loss_fn(torch.cat(outputs), torch.cat([self.parts[micro] for micro in self._seen])))
        found = sum(losses) / sum(self.weights[micro] for micro in self._seen)
        tolerance = 1e-4 if outputs[0].element_size() > 2 else 2e-2
        if math.isfinite(whole) and not math.isclose(whole, found, rel_tol=tolerance, abs_tol=1e-6):
            raise UserError(
                f"the loss of a batch is {whole:.5g}, but the mean of its micro-batches is {found:.5g}; the loss function "
                "must return a mean without class weights, and ignored targets must be -100; or set micro_batches=1"
            )


class Pipeline:
    """One rank's part in a pipeline; see `Run.pipeline`. All ranks must make the same calls with the same batches."""

    def __init__(
        self, ranks: Ranks | None, stage: Any, loss_fn: Callable[[Any, Any], Tensor], link: str, micro_batches: int,
        log: Callable[..., None],
    ) -> None:  # fmt: skip
        if not hasattr(stage, "plesio_stage") or micro_batches < 1:
            raise UserError("run.pipeline(...) needs the result of run.stage(...), and at least one micro-batch")
        self._ranks, self._stage, self._loss_fn, self._micro_batches, self._log = ranks, stage, loss_fn, micro_batches, log
        self._codec = None if link == "none" else codecs.without_feedback(codecs.parse(link))
        self._holders, self._forward = stage.plesio_stage
        self._steps = 0
        if micro_batches > 1 and any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in stage.modules()):
            logs.warn(f"BatchNorm sees each of the {micro_batches} micro-batches alone; use LayerNorm, or micro_batches=1")
        self._rank = ranks.rank if ranks is not None else 0
        self._number = next(i for i, own in enumerate(self._holders) if self._rank in own)
        self._seconds = [0.0] * (ranks.size if ranks is not None else 1)  # by rank: the time for one micro-batch; 0: unknown

    def step(self, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss of a batch on all ranks, and add its gradients to the stage's. This replaces `loss.backward()`.

        Under `torch.no_grad()`, only compute the loss, without the codec.
        """
        if not (isinstance(inputs, Tensor) and isinstance(targets, Tensor) and len(inputs) == len(targets) > 0):
            raise UserError("a pipeline's step needs two tensors, inputs and targets, that have one row for each sample")
        count, trains = min(self._micro_batches, len(inputs)), torch.is_grad_enabled()
        self._steps += trains
        loss_of = MicroLosses(self._loss_fn, targets.to(self._device), count, trains and self._steps <= CHECKED_STEPS)
        parameters = list(self._stage.parameters()) if trains and len(self._holders[self._number]) > 1 else []
        earlier = [parameter.grad for parameter in parameters]
        for parameter in parameters:
            parameter.grad = None
        with self._own_random_numbers():
            losses, busy_s = self._work(inputs.tensor_split(count), loss_of, trains)
        loss_of.check()
        self._add_replicas(parameters, earlier)
        own = sum(float(x) for x in losses.values()), busy_s, batch_checksum((inputs, targets))
        sums, seconds, checksums = zip(*(self._ranks.gather("flush", own) if self._ranks else [own]), strict=True)
        if not all_equal(checksums):
            raise UserError(OTHER_BATCHES)
        if trains:
            pairs = zip(self._seconds, seconds, strict=True)
            self._seconds = [(old + new) / 2 if old and new else old or new for old, new in pairs]
            self._log(loss=sum(sums))
        return torch.tensor(sum(sums), dtype=torch.float64, device="cpu")

    @torch.no_grad()
    def predict(self, inputs: Tensor) -> Tensor:
        """Return the model's output on all ranks. This does not use the codec."""
        parts = inputs.tensor_split(min(self._micro_batches, len(inputs)))
        with self._own_random_numbers():
            outputs, _ = self._work(parts, lambda micro, output: output, trains=False)
        if (ranks := self._ranks) is not None:
            key = ranks.next_key("outputs")
            for micro, last in enumerate(self._route(-1, len(parts))):
                for other in ranks.others if last == self._rank else ():
                    ranks.send(other, (*key, micro), functools.partial(encode_tensors, [outputs[micro]]), tensors=True)
                if last != self._rank:
                    outputs[micro] = ranks.take([(last, (*key, micro))])[1][0].to(self._device)
        return torch.cat([outputs[micro] for micro in range(len(parts))])

    def _own_random_numbers(self) -> AbstractContextManager[None]:
        """Keep the script's random numbers equal on all ranks, although their layers draw different amounts."""
        return of_torch(mix(int(torch.randint(1 << 62, (), device="cpu")), self._rank))

    @property
    def _device(self) -> torch.device:
        return next((x.device for x in self._stage.parameters()), torch.device("cpu"))

    def _route(self, number: int, count: int) -> list[int]:
        """Return the rank that computes each micro-batch in this stage."""
        holders = self._holders[number]
        return [holders[i] for i in share_by_speed([self._seconds[rank] or 1.0 for rank in holders], count)]

    def _work(
        self, inputs: Sequence[Tensor], finish: Callable[[int, Any], Tensor], trains: bool
    ) -> tuple[dict[int, Tensor], float]:
        """Compute this rank's micro-batches, gradients first. Return the results of `finish`, and the seconds for one."""
        ranks, number, stages = self._ranks, self._number, len(self._holders)
        first, last = number == 0, number == stages - 1
        before, own, after = (self._route((number + turn) % stages, len(inputs)) for turn in (-1, 0, 1))
        key = ranks.next_key("pipeline") if ranks is not None else ()
        todo = deque(micro for micro, rank in enumerate(own) if rank == self._rank)
        count, busy_s, results, codec = len(todo), 0.0, {}, self._codec if trains else None
        under_way: dict[int, tuple[list[Tensor], tuple[Tensor, ...]]] = {}  # micro-batch -> (inputs, outputs)

        def send(rank: int, kind: str, micro: int, tensors: Sequence[Tensor | None]) -> None:
            assert ranks is not None
            ranks.send(rank, (*key, kind, micro), functools.partial(encode_tensors, tensors, codec), tensors=True)

        while todo or under_way:
            # With slow links, twice as many micro-batches as stages must be under way to keep all stages busy.
            may_begin = first and bool(todo) and len(under_way) < 2 * stages
            wanted = [(after[micro], (*key, "gradient", micro)) for micro in under_way]
            wanted += [] if first else [(before[micro], (*key, "activation", micro)) for micro in todo]
            index, arrived = ranks.take(wanted, wait=not may_begin) if ranks is not None and wanted else (-1, [])
            began_s, micro = time.perf_counter(), int(wanted[index][1][-1]) if index >= 0 else todo[0]
            if micro in under_way:
                received, outputs = under_way.pop(micro)
                pairs = [
                    (x, g.to(x.device)) for x, g in zip(outputs, arrived, strict=True) if g is not None and x.requires_grad
                ]
                torch.autograd.backward([x for x, _ in pairs], [gradient for _, gradient in pairs])
            else:
                todo.remove(micro)
                received = [] if first else [x.to(self._device) for x in arrived]
                output = self._forward(inputs[micro].to(self._device) if first else as_input(received))
                if last:
                    result = finish(micro, output)
                    results[micro] = result.detach()
                    torch.autograd.backward([result] if trains else [])
                else:
                    send(after[micro], "activation", micro, [x.detach() for x in as_tuple(output)])
                    under_way |= {micro: (received, as_tuple(output))} if trains else {}
            if trains and not first and micro not in under_way:
                send(before[micro], "gradient", micro, [x.grad for x in received])
            busy_s += time.perf_counter() - began_s
        return results, busy_s / max(1, count)

    def _add_replicas(self, parameters: list[Any], earlier: list[Tensor | None]) -> None:
        """Give the replicas of this stage the sum of their gradients, without a codec, and add the `earlier` gradients."""
        if (ranks := self._ranks) is None:
            return
        key, holders, own = ranks.next_key("replicas"), self._holders[self._number], [x.grad for x in parameters]
        if not parameters:
            return
        for other in (rank for rank in holders if rank != self._rank):
            ranks.send(other, key, functools.partial(encode_tensors, own), tensors=True)
        found = [own if rank == self._rank else ranks.take([(rank, key)])[1] for rank in holders]
        for parameter, *terms in zip(parameters, earlier, *found, strict=True):
            given = [x.to(parameter.device) for x in terms if x is not None]
            parameter.grad = torch.stack(given).sum(0) if given else None
