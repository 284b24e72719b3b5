"""Lightning with a warm-up by hand and `max_steps`. learner-1 dies early, and returns when learner-0 has taken 30 steps."""

import os
import signal
import time
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy


def wait_for(name):
    until_s = time.monotonic() + 200
    while not Path(name).exists():
        assert time.monotonic() < until_s, f"there is no file {name}"
        time.sleep(0.05)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch, index):
        if run.index == 1 and self.global_step >= 3 and not restarted:
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if run.index == 0 and self.global_step >= 30:
            Path("far").touch()
            wait_for("back")
        if restarted and self.global_step:
            Path("back").touch()
        return self.weight.sum()

    def optimizer_step(self, epoch, index, optimizer, closure):
        optimizer.step(closure=closure)
        if self.global_step < 5:
            optimizer.param_groups[0]["lr"] = (self.global_step + 1) / 5

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


if restarted := Path("killed").exists():
    wait_for("far")
strategy = PlesioStrategy()
run = strategy.run
trainer = lightning.Trainer(
    max_steps=40, strategy=strategy, logger=False, enable_checkpointing=False, enable_progress_bar=False
)
trainer.fit(Model(), DataLoader(torch.arange(200), shuffle=True))
print("rate:", trainer.optimizers[0].param_groups[0]["lr"])
