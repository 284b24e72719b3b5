# run: plesio run --learners 1 --name a FILE spawn; plesio run --learners 2 --name b FILE direct
# prints: ...the script trains in a process that it has started itself, ...call the training function directly...
# prints: gathered 1 tensor
# prints: ...the run is finished...
import sys

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import plesio


def main_worker(gpu):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    torch.manual_seed(0)
    x = torch.randn(128, 4)
    data = TensorDataset(x, x.sum(1, keepdim=True))
    loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data))
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run = plesio.join()
    model, optimizer, loader = run.prepare(model, optimizer, loader)
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    dist.all_gather(gathered := [torch.zeros(1) for _ in range(dist.get_world_size())], torch.ones(1))
    print(f"gathered {len(gathered)} tensor")


if __name__ == "__main__":
    if sys.argv[1] == "spawn":
        mp.spawn(main_worker, nprocs=1)
    else:
        main_worker(0)
