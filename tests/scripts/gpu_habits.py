"""Train on a GPU with the habit that the first argument names. Each learner appends its samples to `samples.jsonl`."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Sampler, TensorDataset

import plesio

SAMPLES, BATCH, EPOCHS = 512, 8, 4


class ShuffledOnGpu(Sampler[int]):
    def __len__(self) -> int:
        return SAMPLES

    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(SAMPLES, device="cuda").tolist())


def captured(work: Callable[[], None], optimizer: torch.optim.Optimizer) -> Callable[[], None]:
    """Warm up and capture `work`, as torch's documentation shows. Return the function that replays it."""
    side, graph = torch.cuda.Stream(), torch.cuda.CUDAGraph()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        work()
    torch.cuda.current_stream().wait_stream(side)
    optimizer.zero_grad()
    with torch.cuda.graph(graph):
        work()
    return graph.replay


def main(habit: str) -> None:
    torch.manual_seed(0)
    if habit == "default device":
        torch.set_default_device("cuda")
    x = torch.randn(SAMPLES, 8, device="cuda")
    data = TensorDataset(x, torch.arange(SAMPLES))
    loader = DataLoader(data, BATCH, sampler=ShuffledOnGpu() if habit == "sampler" else None)
    model, batch = nn.Sequential(nn.Dropout(0.01), nn.Linear(8, 1)).cuda(), x[:BATCH].clone()
    if habit == "moved late":
        model.append(nn.BatchNorm1d(1)).cpu()
    optimizer = torch.optim.Adam(model.parameters(), 0.05, capturable=True)

    def loss_of(model: nn.Module, x: Tensor = x) -> Tensor:
        return nn.functional.mse_loss(model(x), x.sum(1, keepdim=True))

    def backward() -> None:
        loss_of(model, batch).backward()
        if habit == "clipping captured":
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    def step() -> None:
        optimizer.zero_grad()
        backward()
        optimizer.step()

    train = captured(step, optimizer) if habit == "step captured early" else step
    run = plesio.join()
    model, optimizer, loader = run.prepare(model, optimizer, loader, evaluate=None if habit == "moved late" else loss_of)
    if habit == "graphed":  # the graph takes batches of one size only; in eval mode, the model does not use it
        torch.cuda.make_graphed_callables(model, (batch.clone(),))
    if habit == "moved late":
        model.cuda()
    if habit == "compiled":
        forward = torch.compile(lambda x: loss_of(model, x), backend="cudagraphs")

        def train() -> None:
            torch.compiler.cudagraph_mark_step_begin()
            optimizer.zero_grad()
            (loss := forward(batch)).backward()
            optimizer.step()
            run.log(loss=loss)

    if habit == "step captured":
        train = captured(step, optimizer)
    if habit in ("backward captured", "clipping captured"):
        replay = captured(backward, optimizer)

        def train() -> None:
            replay()
            optimizer.step()

    for epoch in range(EPOCHS):
        for inputs, numbers in loader:
            batch.copy_(inputs)
            train()
            with open("samples.jsonl", "a") as file:
                print(json.dumps([epoch, numbers.tolist(), model[1].weight.grad is not None]), file=file)


if __name__ == "__main__":
    main(sys.argv[1])
