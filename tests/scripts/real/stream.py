"""Regression on a stream of records, which two worker processes produce."""
import argparse
import math

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import plesio


class SensorStream(IterableDataset):
    def __init__(self, start, end):
        self.start, self.end = start, end

    def __iter__(self):
        info = get_worker_info()
        start, end = self.start, self.end
        if info is not None:  # each worker produces its own part
            per_worker = int(math.ceil((self.end - self.start) / info.num_workers))
            start = self.start + info.id * per_worker
            end = min(start + per_worker, self.end)
        for i in range(start, end):
            generator = torch.Generator().manual_seed(i)
            x, noise = torch.randn(8, generator=generator), torch.randn(1, generator=generator)
            yield x, torch.sin(2 * x[:1]) + x[1:2] * x[2:3] + 0.5 * noise


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--batch-size", type=int, default=32)
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    torch.manual_seed(args.seed)

    loader = DataLoader(SensorStream(0, 12000), batch_size=args.batch_size, num_workers=2)
    model = torch.nn.Sequential(
        torch.nn.Linear(8, 64), torch.nn.SiLU(), torch.nn.Linear(64, 64), torch.nn.SiLU(), torch.nn.Linear(64, 1)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones=[2, 3], gamma=0.3)
    run = plesio.join()
    model, optimizer, loader, scheduler = run.prepare(model, optimizer, loader, scheduler)

    for epoch in range(args.epochs):
        total = 0.0
        for step, (x, y) in enumerate(loader):
            loss = torch.nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            total += loss.item()
        scheduler.step()
        print(f"epoch {epoch}: mean loss {total / (step + 1):.4f} over {step + 1} steps, lr {scheduler.get_last_lr()[0]:.4f}")

    x, y = next(iter(DataLoader(SensorStream(100_000, 104_000), batch_size=4000)))
    with torch.no_grad():
        print(f"held-out loss {torch.nn.functional.mse_loss(model(x), y):.4f}")
