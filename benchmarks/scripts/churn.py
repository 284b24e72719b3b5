"""The training script of bench_churn.py: a GPT with 0.12M parameters, whose steps are paced.

Arguments: the seconds of a step, for each learner. With `ddp FOLDER STEPS` before them, the script trains with
DistributedDataParallel, and saves a checkpoint every STEPS steps. When a rank dies, it starts all ranks again from the last
checkpoint. Like plesio, it forks them from a process that has imported torch. That is the best case for DDP: torchrun would
import torch again.
"""

import gc
import itertools
import multiprocessing.connection
import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import plesio
from plesio.cli.training_bench import task

task.WIDTH = 64  # small, so that two cores are enough for twelve learners
BATCH = 8
BATCH_TOKENS = BATCH * (task.CONTEXT + 1)


def make():
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = task.GPT()
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3)


def step(model, optimizer, batch, step_s):
    until_s = time.monotonic() + step_s
    task.loss_of(model, batch).backward()
    time.sleep(max(0.0, until_s - time.monotonic()))
    optimizer.step()
    optimizer.zero_grad()


def learner(paces):
    model, optimizer = make()
    run = plesio.join()
    model, optimizer, loader = run.prepare(model, optimizer, DataLoader(task.read_text()[0], BATCH, shuffle=True))
    while not run.finished:
        for batch in loader:
            step(model, optimizer, batch, paces[run.index])


def rank(index, paces, folder, checkpoint_steps, attempt):
    (folder / f"pid-{index}").write_text(str(os.getpid()))
    (model, optimizer), text, first = make(), task.read_text()[0], 0
    if (folder / "checkpoint").exists():
        saved = torch.load(folder / "checkpoint")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["steps"]
    order = torch.cat([torch.randperm(len(text)) for _ in range(8)]).split(BATCH)
    torch.distributed.init_process_group("gloo", f"file://{folder}/store-{attempt}", rank=index, world_size=len(paces))
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    for steps in itertools.count(first + 1):
        step(parallel, optimizer, text[order[steps * len(paces) + index]], paces[index])
        if index == 0 and steps % checkpoint_steps == 0:
            torch.save(
                {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "steps": steps}, folder / "new"
            )
            (folder / "new").replace(folder / "checkpoint")


def restart_ranks(folder, checkpoint_steps, paces):
    make()  # imports what optimizers need
    gc.freeze()
    fork = multiprocessing.get_context("fork")
    for attempt in itertools.count():
        ranks = [fork.Process(target=rank, args=(i, paces, folder, checkpoint_steps, attempt)) for i in range(len(paces))]
        for process in ranks:
            process.start()
        multiprocessing.connection.wait([process.sentinel for process in ranks])
        for process in ranks:
            process.kill()
            process.join()


if __name__ == "__main__":
    if sys.argv[1] == "ddp":
        restart_ranks(Path(sys.argv[2]), int(sys.argv[3]), [float(word) for word in sys.argv[4:]])
    else:
        learner([float(word) for word in sys.argv[1:]])
