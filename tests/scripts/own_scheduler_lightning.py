"""A module that keeps two schedulers and steps them itself: one in each step, and one in each epoch."""

import os

import lightning
import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch, index):
        if index == 0:
            self.by_epoch.step()
        return self.weight.sum()

    def optimizer_step(self, epoch, index, optimizer, closure):
        optimizer.step(closure=closure)
        self.by_step.step()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        self.by_step, self.by_epoch = LambdaLR(optimizer, lambda _: 1), LambdaLR(optimizer, lambda _: 1)
        return optimizer


trainer = lightning.Trainer(
    max_epochs=4, max_steps=int(os.environ.get("MAX_STEPS", -1)), strategy=PlesioStrategy(), logger=False,
    enable_checkpointing=False, enable_progress_bar=False,
)  # fmt: skip
trainer.fit(model := Model(), DataLoader(torch.arange(40), shuffle=True))
print("result:", model.by_step.last_epoch, model.by_epoch.last_epoch)
