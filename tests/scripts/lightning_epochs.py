"""Train three epochs with Lightning, without a validation. Each sample has a weight, which counts how often it was trained.

With `kill`, the second learner holds a batch until the first one has had its last batch of the epoch. It then dies for good.
With `last`, that happens in the last epoch. The learning rate falls to 0 after that epoch, and each epoch has a validation.
With `manual`, the script steps the optimizer and the scheduler. With `restart`, the first learner dies in its first batch.
With `stop`, the script stops the training in the third of four epochs. With `min`, `min_epochs` delays a stop.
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
LAST, STOPS, ACCUMULATED = "last" in sys.argv, "stop" in sys.argv, 20 if "accumulate" in sys.argv else 1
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
        kills = KILLS and (self.current_epoch == 2 or not LAST)
        if kills and run.index == 1:
            Path("holds").touch()
            wait_for(Path("ended").exists, "the first learner's last batch")
            os.kill(os.getpid(), signal.SIGKILL)
        if kills:
            wait_for(Path("holds").exists, "the second learner's batch")
        return -self.counts[batch].sum() * ACCUMULATED

    def on_train_batch_end(self, *_):
        if self.trainer.is_last_batch and (self.current_epoch == 2 or not LAST):
            Path("ended").touch()

    def on_train_epoch_end(self):
        self.trainer.should_stop |= (STOPS and self.current_epoch == 2) or "min" in sys.argv

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 1.0)
        return ([optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.0)]) if LAST else optimizer


class ValidatedModel(Model):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = "manual" not in sys.argv

    def training_step(self, batch, index):
        if "restart" in sys.argv and run.index == 0 and not Path("restarted").exists():
            Path("restarted").touch()
            wait_for(Path("trains").exists, "the second learner's first step")
            os.kill(os.getpid(), signal.SIGKILL)
        if run.index == 1 and self.global_step:
            Path("trains").touch()
        loss = super().training_step(batch, index)
        if self.automatic_optimization:
            return loss
        self.optimizers().zero_grad()
        self.manual_backward(loss)
        self.optimizers().step()
        if self.trainer.is_last_batch:
            self.lr_schedulers().step()

    def validation_step(self, batch, index):
        print(f"validates {self.counts.sum().item():.0f} at rate {self.trainer.optimizers[0].param_groups[0]['lr']}")


lightning.Trainer(
    max_epochs=3 + STOPS, strategy=strategy, logger=False, enable_checkpointing=False, enable_progress_bar=False,
    reload_dataloaders_every_n_epochs=RELOADS, num_sanity_val_steps=0, accumulate_grad_batches=ACCUMULATED,
    min_epochs=3 if "min" in sys.argv else None,
).fit(ValidatedModel() if LAST else Model(), val_dataloaders=DataLoader([0]) if LAST else None)  # fmt: skip
