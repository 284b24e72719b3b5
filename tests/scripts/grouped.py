"""Trains a small model in float64, divided among the ranks as the first argument says. With 'alone', it is not divided."""

import argparse
import contextlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

import plesio
from chaos.processes import parent

parser = argparse.ArgumentParser()
parser.add_argument("form")
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--link", default="none")
parser.add_argument("--pause", type=float, default=0.0)
parser.add_argument("--stop-at", type=int, default=0, help="in this step, stop the run as Ctrl-C does")
parser.add_argument("--mistake", default="")
parser.add_argument("--sigterm", default="", help="who gets it, and how the script handles it, e.g. 1-exits")
parser.add_argument("--additive", action="store_true")
args = parser.parse_args()

torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
x = torch.randn(200, 6)
y = (x[:, :1] * x[:, 1:2]).tanh()
loader = DataLoader(TensorDataset(x, y), batch_size=12)  # the last batch is smaller
model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 7), nn.LayerNorm(7), nn.Linear(7, 1))
run, pipeline = plesio.join(), None


class Sum(nn.ModuleDict):
    def forward(self, x):
        own = sum(part(x) for part in self.values())
        if run.ranks == 1:
            return own
        dist.all_reduce(total := own.detach().clone(), group=run.group)
        return own + (total - own.detach())


if args.mistake == "late":  # the test kills a process before the run has a model
    Path(f"waiting-{run.rank}").touch()
    while not Path("go").exists():
        time.sleep(0.01)
if args.mistake == "tied":
    model[4].bias = model[0].extra = nn.Parameter(torch.zeros(1))
if args.additive:
    parts = {"deep": model, "wide": nn.Linear(6, 1)}
    model = Sum(parts if run.ranks == 1 else [list(parts.items())[run.rank]])
elif args.form in ("fsdp", "fsdp-and-tp", "tp"):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    shape = (2, 2) if args.form == "fsdp-and-tp" else (run.ranks,)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("data", "tensor")[: len(shape)])
    if "tp" in args.form:
        parallelize_module(model, mesh[mesh.mesh_dim_names[-1]], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    if "fsdp" in args.form:
        fully_shard(model[0], mesh=mesh["data"])
        fully_shard(model, mesh=mesh["data"])
elif args.form == "torch-pipeline":
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    loader = DataLoader(TensorDataset(x[:192], y[:192]), batch_size=12)
    model = model[2:] if run.rank else model[:2]
    if args.mistake == "names":
        model = nn.Sequential(*model)
    schedule = Schedule1F1B(PipelineStage(model, run.rank, 2, torch.device("cpu"), group=run.group), 4, mse_loss)
elif args.form in ("pipeline", "replicas"):
    model = run.stage(model, example=x[:3], replicas=[1, 2] if args.form == "replicas" else None)
    pipeline = run.pipeline(model, mse_loss, link=args.link, micro_batches=5)
elif args.form == "whole-batches":
    loader = DataLoader(TensorDataset(x[:192], y[:192]), batch_size=12)

in_flight, most = [], [0]  # the stage's weights at each forward pass that waits for its backward pass


def watch_forward(stage, inputs, output):
    def on_backward(_):
        assert torch.equal(in_flight.pop(0), parameters_to_vector(stage.parameters()))

    in_flight.append(parameters_to_vector(stage.parameters()).detach())
    most[0] = max(most[0], len(in_flight))
    output.register_hook(on_backward)


def held_out(model):
    return float(pipeline.step(x, y) if pipeline else mse_loss(model(x), y))


def ends_before(epoch: int) -> bool:
    """The first process that reaches an epoch decides for all learners. Otherwise one could begin it alone."""
    with contextlib.suppress(FileExistsError):
        os.symlink(str(Path("enough").exists()), f"before-epoch-{epoch}")
    return os.readlink(f"before-epoch-{epoch}") == "True"


optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
evaluate = None if args.form == "torch-pipeline" else held_out
model, optimizer, loader = run.prepare(model, optimizer, loader, evaluate=evaluate)
if args.mistake == "speeds":  # a busy machine causes this at random
    type(run._engine.arrivals).speed = lambda *_: 0.1**run.rank
victim, _, handling = args.sigterm.partition("-")
has_signal = torch.zeros(1)
if handling:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0) if handling == "exits" else has_signal.add_(1))
for epoch in range(args.epochs):
    if epoch == 1 and (victim, run.rank) in (("0", 0), ("1", 1), ("command", 1)) and not Path("signalled").exists():
        Path("signalled").touch()
        os.kill(parent(os.getppid()) if victim == "command" else os.getpid(), signal.SIGTERM)
        while not run._engine.exit_requested:
            time.sleep(0.01)
    if handling == "stops":
        dist.all_reduce(has_signal, group=run.group)
        if has_signal:
            break
    if args.epochs > 100:  # the test says when to end; all ranks must see that in the same epoch
        dist.broadcast(enough := torch.tensor(ends_before(epoch)), 0, group=run.group)
        if enough:
            break
    for inputs, targets in loader:
        if args.form == "torch-pipeline":
            watched = model.register_forward_hook(watch_forward) if run.step else None  # the first step infers shapes
            schedule.step(target=targets) if run.rank else schedule.step(inputs)
            if watched is not None:
                watched.remove()
                assert not in_flight and most[0] == 2 - run.rank, "1F1B has at most one micro-batch in flight per stage"
        elif pipeline:
            pipeline.step(inputs, targets.roll(run.rank * (args.mistake == "batches")))
        else:
            mse_loss(model(inputs + run.rank * (args.mistake == "copies")), targets).backward()
        if args.form not in ("tp", "fsdp-and-tp", "unclipped"):
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(args.pause)
        if run.step == 5 and run.rank == 1 and args.mistake in ("raises", "ends"):
            raise ZeroDivisionError("on purpose") if args.mistake == "raises" else SystemExit(0)
        if run.step == args.stop_at > 0 and run.first and not Path("stopped").exists():
            Path("stopped").touch()
            os.kill(parent(os.getppid()), signal.SIGINT)  # the command has started a process that forks the scripts
            while not run._engine.exit_requested:
                time.sleep(0.01)

if args.form != "torch-pipeline":
    with torch.no_grad():
        output = pipeline.predict(x) if pipeline else model(x)
    torch.save(output, f"output-{run.index}-{run.rank}.pt")
if run.first:
    torch.save(model.state_dict(), "alone.pt")
