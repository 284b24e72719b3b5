"""What script.py uses instead of plesio: torch's DistributedDataParallel (DDP), or an exchange of local changes.

`ddp` sends gradients in float32, `ddp:fp16` in half precision, and `ddp:powersgd4` as matrices of rank 4.
`ddp:powersgd4-fp16` sends these matrices in half precision. `script:alone` is one machine without any exchange.
`script:averaging30` averages the changes of 30 local steps in int4, and `script:diloco30` applies them with Nesterov
momentum, as users could write it themselves. Each process is a rank, with RANK and WORLD_SIZE in its environment.
Rank 0 saves the checkpoints, because torch does not save any by itself.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from plesio.cli.training_bench.methods import ALONE
from plesio.cli.training_bench.task import Workload
from plesio.codecs import Packet, decode, parse

CHECKPOINT_S = 1.0  # seconds between two checkpoints of DDP
CHECKPOINTS = "checkpoints.jsonl"
ONE_BUCKET_MB = 1000
AfterStep = Callable[[], None]


def join(
    peer: str, model: nn.Module, data: Dataset[Any], work: Workload, folder: Path
) -> tuple[nn.Module, Any, AfterStep]:
    """Connect to the other ranks. Return the model to train, this rank's batches, and what to call after each step."""
    ranks, rank = int(os.environ["WORLD_SIZE"]), int(os.environ["RANK"])
    torch.distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=ranks)
    batches = DataLoader(data, work.batch, sampler=DistributedSampler(data, shuffle=False))
    saver = CheckpointWriter(model, folder if rank == 0 else None, ranks, work.tokens)
    kind, _, setting = peer.partition(":")
    if kind == "ddp":
        return with_hook(model, setting), batches, saver
    if peer == ALONE:
        return model, batches, saver
    every = int(re.sub(r"\D", "", setting))
    lr, momentum = (0.7, 0.9) if setting.startswith("diloco") else (1.0, 0.0)
    return model, batches, LocalSteps(model, every, lr, momentum, saver)


def with_hook(model: nn.Module, hook: str) -> nn.Module:
    """Return the model in DDP. `hook`: how it compresses gradients: 'fp16', 'powersgd4', 'powersgd4-fp16', or ''.

    All ranks have the same seed, so DDP need not broadcast the first weights. plesio does not send them either.
    """
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    if not hook.startswith("powersgd"):
        parallel = DistributedDataParallel(model, init_sync=False)
        if hook == "fp16":
            parallel.register_comm_hook(None, default_hooks.fp16_compress_hook)
        return parallel
    # With several buckets, the ranks may send them in different orders, and gloo then fails.
    parallel = DistributedDataParallel(model, bucket_cap_mb=ONE_BUCKET_MB, init_sync=False)
    # By default, PowerSGD would compress nothing in the first 1000 steps.
    rank, _, half = hook.removeprefix("powersgd").partition("-")
    state = powerSGD_hook.PowerSGDState(HalfPrecisionGroup() if half else None, int(rank), start_powerSGD_iter=2)
    parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return parallel


class HalfPrecisionGroup:
    """A process group for PowerSGD that sends fp16. torch's own wrapper also computes in fp16, which many CPUs do slowly."""

    def size(self) -> int:
        return torch.distributed.get_world_size()

    def allreduce(self, tensors: list[Tensor], options: object) -> Any:
        (tensor,) = tensors
        work: Any = torch.distributed.all_reduce(tensor.half(), async_op=True)
        summed = work.get_future().then(lambda done: [tensor.copy_(done.value()[0])])
        return SimpleNamespace(get_future=lambda: summed)


class CheckpointWriter:
    """Saves the model every CHECKPOINT_S seconds, and adds a line to CHECKPOINTS: time, number of tokens, and file.

    `folder`: None if this rank saves nothing. `batch_tokens`: the number of tokens in one rank's batch.
    """

    def __init__(self, model: nn.Module, folder: Path | None, ranks: int, batch_tokens: int) -> None:
        self.model, self.folder, self.ranks, self.batch_tokens = model, folder, ranks, batch_tokens
        self.tokens = 0
        self.saved_s = time.monotonic()

    def __call__(self) -> None:
        """Count a step of all ranks, and save the model if it is time."""
        self.count()
        if time.monotonic() >= self.saved_s + CHECKPOINT_S:
            self.save()

    def count(self) -> None:
        """Count the tokens of a step of all ranks."""
        self.tokens += self.ranks * self.batch_tokens

    def save(self) -> None:
        """Save the model now."""
        from safetensors.torch import save_file

        self.saved_s = time.monotonic()
        if self.folder is None:
            return
        name = f"after-{self.tokens}.safetensors"
        save_file(self.model.state_dict(), self.folder / name)
        with (self.folder / CHECKPOINTS).open("a") as file:
            file.write(json.dumps({"unix_s": time.time(), "tokens": self.tokens, "file": name}) + "\n")


class LocalSteps:
    """What users could write without plesio: after `every` steps, all ranks wait for each other, and merge changes."""

    def __init__(self, model: nn.Module, every: int, lr: float, momentum: float, saver: CheckpointWriter) -> None:
        self.parameters = list(model.parameters())
        self.every, self.lr, self.momentum, self.saver = every, lr, momentum, saver
        self.codec = parse("int4")
        self.base = nn.utils.parameters_to_vector(self.parameters).detach()  # (n,): all n values of the model
        self.velocity = torch.zeros_like(self.base)
        self.steps = 0

    @torch.no_grad()
    def __call__(self) -> None:
        """Count an optimizer step. After every `every` steps, average the changes of all ranks."""
        self.steps += 1
        self.saver.count()
        if self.steps % self.every:
            return
        change = self.mean(self.base - nn.utils.parameters_to_vector(self.parameters))
        self.velocity.mul_(self.momentum).add_(change)
        self.base -= self.lr * (change + self.momentum * self.velocity)
        nn.utils.vector_to_parameters(self.base.clone(), self.parameters)
        self.saver.save()

    def mean(self, change: Tensor) -> Tensor:
        """Return the mean of all ranks' changes: (n,), like `base`. Each rank receives the other ranks' changes in int4."""
        data = self.codec.encode(change, self.codec.init(change))[0].to_bytes()
        own = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        packets = [torch.empty_like(own) for _ in range(self.saver.ranks)]
        torch.distributed.all_gather(packets, own)
        decoded = [decode(Packet.from_bytes(packet.numpy().tobytes())) for packet in packets]
        return torch.stack(decoded).mean(0)
