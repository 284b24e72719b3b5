"""Lightning with manual optimization, on the first 12 of 40 batches. Two optimizers step in each iteration.

One scheduler steps with each batch, and one with the last batch of an epoch. With `kill`, the script dies in epoch 2.
"""

import os
import signal
import sys
from pathlib import Path

import lightning
import torch
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy

strategy = PlesioStrategy()
run = strategy.run


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.counts, self.other = torch.nn.Parameter(torch.zeros(40)), torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch, index):
        if "kill" in sys.argv and (self.current_epoch, index) == (2, 5) and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        for optimizer, loss in zip(self.optimizers(), (self.other.sum(), -self.counts[batch].sum()), strict=True):
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
        by_batch, by_epoch = self.lr_schedulers()
        by_batch.step()
        if self.trainer.is_last_batch:
            by_epoch.step()

    def configure_optimizers(self):
        optimizers = [torch.optim.SGD([x], 1.0) for x in (self.other, self.counts)]
        return optimizers, [StepLR(optimizer, 1000) for optimizer in optimizers]


model = Model()
lightning.Trainer(
    max_epochs=4, limit_train_batches=12, strategy=strategy, logger=False, enable_checkpointing=False,
    enable_progress_bar=False,
).fit(model, DataLoader(torch.arange(40)))  # fmt: skip
print("result:", *(scheduler.last_epoch for scheduler in model.lr_schedulers()), model.global_step)
