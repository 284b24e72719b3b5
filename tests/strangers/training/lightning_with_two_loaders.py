# run: plesio run --learners 2 --strategy sync FILE && echo batches: $(wc -l < trained)
# prints: batches: 160
# never: Traceback
"""One learner is killed, and the other one trains on. The restarted learner must still take all of its own steps."""

import os
import signal
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader

import plesio
from plesio.integrations.lightning import PlesioStrategy

run = plesio.join()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, number):
        if (run.index, self.current_epoch, number) == (1, 1, 5) and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return (self.layer(batch["a"]) + self.layer(batch["b"])).square().mean()

    def on_train_batch_end(self, *_):
        if not run.replaying:
            with open("trained", "a") as file:
                print(run.index, self.current_epoch, file=file)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


loaders = {name: DataLoader(torch.linspace(0, 1, 40)[:, None], shuffle=True) for name in "ab"}
lightning.Trainer(max_epochs=4, barebones=True, strategy=PlesioStrategy(run)).fit(Model(), loaders)
