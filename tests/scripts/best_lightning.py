"""Train with Lightning's ModelCheckpoint, load the checkpoints, and write down what each learner has found.

The second epoch is the best, and EarlyStopping ends the fifth. A replayed epoch seems better than all others.
At first, learner-0 kills itself in the third epoch, and learner-1 fails after both learners have written their results.
In the resumed run, learner-0 would train more epochs, and learner-1 has a folder of its own, as on another machine.
"""

import json
import os
import signal
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from chaos.waiting import wait_for
from plesio.integrations.lightning import PlesioStrategy

strategy = PlesioStrategy()
run, resumed = strategy.run, Path("failed").exists()
stage = "resumed" if resumed else "new"


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        for parameter in self.parameters():
            torch.nn.init.ones_(parameter)

    def on_train_start(self):
        Path(f"{stage}-joined-{run.index}").touch()
        wait_for(Path(f"{stage}-joined-{1 - run.index}").exists, "the other learner", 120)

    def training_step(self, batch, index):
        if run.index == 0 and self.current_epoch == 2 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().sum()

    def validation_step(self, batch, index):
        self.log("val_loss", 0.0 if run.replaying else 1.0 + abs(self.current_epoch - 1))

    def on_train_epoch_end(self):
        if run.index == 1 and self.current_epoch == 4 and not resumed:  # the last checkpoint is not saved yet
            wait_for(Path("trained-0").exists, "the end of the other learner's training", 120)

    def on_train_end(self):
        Path(f"trained-{run.index}").touch()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


if resumed and run.index == 1:
    os.environ["PLESIO_RUN_DIR"] = "elsewhere"
best, last = ModelCheckpoint(monitor="val_loss", filename="best-{epoch}-{step}"), ModelCheckpoint()
trainer = lightning.Trainer(
    max_epochs=8 if resumed and run.index == 0 else 5, strategy=strategy, logger=CSVLogger("logs", version=str(os.getpid())),
    callbacks=[best, last, EarlyStopping("val_loss", patience=3)], enable_progress_bar=False, num_sanity_val_steps=0,
)  # fmt: skip
model, data = Model(), DataLoader(torch.linspace(0, 1, 12).view(-1, 1))
trainer.fit(model, data, DataLoader(torch.ones(1, 1)))
found = {"best": best.best_model_path, "last": last.best_model_path, "epochs": trainer.current_epoch}
found["last bias"] = Model.load_from_checkpoint(last.best_model_path).layer.bias.item()
trainer.validate(model, DataLoader(torch.ones(1, 1)), ckpt_path="best", verbose=False)
Path(f"{stage}-{run.index}.json").write_text(json.dumps(found | {"best bias": model.layer.bias.item()}))
Path(f"{stage}-done-{run.index}").touch()
wait_for(Path(f"{stage}-done-{1 - run.index}").exists, "the other learner's results", 120)
if run.index == 1 and not resumed:
    Path("failed").touch()
    raise ValueError("on purpose")
