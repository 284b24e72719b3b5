"""The training script of `plesio bench training`. It uses plesio or, if RANK is set, peers.py.

Arguments, in this order:
FOLDER: where each learner records the start time of its first step.
STEP_S: the shortest time for a step. If the processor is faster, the script waits, as if a GPU computed.
PEER: the method to use instead of plesio; see peers.py.
TASK: a key of `task.WORKLOADS`.
SEED: determines the initial weights and the order of the data, so that they are the same for all methods.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio
from plesio.cli.training_bench import peers, task

EPOCHS = 1000


def main(folder: Path, step_s: float, peer: str, work: task.Workload, seed: int) -> None:
    """Train until the process is killed."""
    torch.manual_seed(seed)
    torch.set_num_threads(1)
    model = work.model()
    optimizer = work.optimizer(model.parameters())
    samples = work.data()[0]
    data = TensorDataset(samples[torch.randperm(len(samples))])
    if "RANK" in os.environ:
        model, loader, after_step = peers.join(peer, model, data, work, folder)
        train(work, model, optimizer, loader, folder / f"began-{os.environ['RANK']}", step_s, after_step)
        return
    run = plesio.join()
    model, optimizer, loader = run.prepare(model, optimizer, DataLoader(data, work.batch))
    train(work, model, optimizer, loader, folder / f"began-{run.index}", step_s)


def train(
    work: task.Workload,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    loader: Any,
    began: Path,
    step_s: float,
    after_step: peers.AfterStep = lambda: None,
) -> None:
    """The loop of an ordinary script, with steps of at least `step_s`. `began`: the file for the time of the first step."""
    next_s = 0.0
    for _ in range(EPOCHS):
        for (batch,) in loader:
            if not next_s:
                began.write_text(str(time.time()))
                next_s = time.monotonic() + step_s
            torch.autograd.backward(work.loss(model, batch))  # DDP also sends the gradients here
            # A step lasts `step_s`. This includes the time for sending, because a GPU would compute while DDP sends.
            time.sleep(max(0.0, next_s - time.monotonic()))
            optimizer.step()
            optimizer.zero_grad()
            after_step()
            next_s = time.monotonic() + step_s


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]), sys.argv[3], task.WORKLOADS[sys.argv[4]], int(sys.argv[5]))
