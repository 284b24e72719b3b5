"""Train three epochs with Lightning, without a validation. Each sample has a weight, which counts how often it was trained.

With `kill`, the second learner holds a batch until the first one has had its last batch of the epoch. It then dies for good.
With `reload`, each epoch has a new loader, and samples of its own.
With `two`, there is a second loader, and the second learner waits until the first one has had its share of an epoch.
"""

import os
import signal
import sys
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader

from chaos.waiting import wait_for
from plesio.integrations.lightning import PlesioStrategy

SAMPLES, KILLS, RELOADS = 13, "kill" in sys.argv, int("reload" in sys.argv)
strategy = PlesioStrategy()
run = strategy.run
if run.index == 1 and Path("holds").exists():
    sys.exit()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.counts = torch.nn.Parameter(torch.zeros(SAMPLES * (3 if RELOADS else 1)))

    def train_dataloader(self):
        loader = DataLoader(torch.arange(SAMPLES) + SAMPLES * self.current_epoch, shuffle=True)
        return [loader, DataLoader(range(4))] if "two" in sys.argv else loader

    def training_step(self, batch, index):
        if "two" in sys.argv:
            batch = batch[0]
            wait_for(lambda: run.index == 0 or Path("ended").exists(), "the first learner's last batch")
        if KILLS and run.index == 1:
            Path("holds").touch()
            wait_for(Path("ended").exists, "the first learner's last batch")
            os.kill(os.getpid(), signal.SIGKILL)
        if KILLS:
            wait_for(Path("holds").exists, "the second learner's batch")
        return -self.counts[batch].sum()

    def on_train_batch_end(self, *_):
        if self.trainer.is_last_batch:
            Path("ended").touch()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


lightning.Trainer(
    max_epochs=3, strategy=strategy, logger=False, enable_checkpointing=False, enable_progress_bar=False,
    reload_dataloaders_every_n_epochs=RELOADS,
).fit(Model())  # fmt: skip
