"""Resumes from Lightning's last checkpoint if there is one. The learner kills itself once, in the third epoch."""

import os
import signal
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, index):
        if self.current_epoch == 2 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


trainer = lightning.Trainer(
    max_epochs=4, strategy=PlesioStrategy(), callbacks=[ModelCheckpoint("saved", save_last=True)], logger=False
)
trainer.fit(Model(), DataLoader(torch.linspace(0, 1, 12).view(-1, 1)), ckpt_path="last")
