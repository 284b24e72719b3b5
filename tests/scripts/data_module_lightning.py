"""Train four epochs with a DataModule of Lightning that makes its data once, and splits them without a seed.

learner-0 kills itself in the third epoch, and learner-1 ends only when learner-0 is back.
Each process appends its split to splits.txt. One CSVLogger has a fixed version; Lightning chooses the other versions.
"""

import os
import random
import signal
from pathlib import Path

import lightning
import numpy as np
import torch
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from torch.utils.data import DataLoader, random_split

from chaos.waiting import wait_for
from plesio.integrations.lightning import PlesioStrategy

strategy = PlesioStrategy()
run, restarted = strategy.run, Path("killed").exists()


def other_waits_or_prepares():
    log = Path(f"runs/run/logs/learner-{1 - run.index}.log")
    return Path(f"prepares-{1 - run.index}").exists() or (log.exists() and "prepare_data" in log.read_text())


class Data(lightning.LightningDataModule):
    def prepare_data(self):
        if not Path("data.pt").exists():
            Path(f"prepares-{run.index}").touch()
            wait_for(other_waits_or_prepares, "the other learner", 120)
            torch.save(torch.rand(16, 1) + random.random() + np.random.rand(), "data.pt")

    def setup(self, stage):
        self.training, self.held_out = random_split(torch.load("data.pt"), [12, 4])
        with open("splits.txt", "a") as out:
            out.write(f"{self.training.indices} {random.random()} {np.random.rand()}\n")

    def train_dataloader(self):
        return DataLoader(self.training)

    def val_dataloader(self):
        return DataLoader(self.held_out, 4)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def on_train_start(self):
        Path(f"joined-{run.index}{'-again' * restarted}").touch()
        wait_for(Path(f"joined-{1 - run.index}").exists, "the other learner", 120)

    def training_step(self, batch, index):
        if self.current_epoch == 2 and run.index == 0 and not restarted:
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if self.current_epoch == 2:
            wait_for(Path("killed").exists, "the first learner's death", 120)
        return self.layer(batch).square().sum()

    def validation_step(self, batch, index):
        self.log(f"by_{run.index}", 1.0)  # so the successor needs a further column

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


if run.index == 1:  # so Lightning chooses another version for this learner
    wait_for(Path("prepares-0").exists, "the first learner's prepare_data", 120)
lightning.Trainer(
    max_epochs=4, strategy=strategy,
    logger=[CSVLogger("."), CSVLogger(".", version="fixed"), TensorBoardLogger(".", "board")],
    enable_checkpointing=False, enable_progress_bar=False, num_sanity_val_steps=0,
).fit(Model(), Data())  # fmt: skip
wait_for(Path("joined-0-again").exists, "the restarted learner", 120)
