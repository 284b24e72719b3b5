"""Train with Lightning, which counts 12 batches in each epoch. Argument: `dict` for two loaders, or `limit`.

With `kill`, the last learner kills itself in the third epoch. Another one waits before its last step until it is back.
With `stream`, the data ends before the limit, and Lightning has `min_epochs`.
With `rollback`, there is one loader, and the learner kills the synchronizer in the first epoch.
"""

import os
import signal
import sys
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader, IterableDataset

from chaos.processes import descendants, log_file, parent
from chaos.waiting import wait_for
from plesio.integrations.lightning import PlesioStrategy

strategy = PlesioStrategy()
run = strategy.run


def loader(batches):
    return DataLoader(torch.linspace(0, 1, batches).view(-1, 1), shuffle=True)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(5, 1))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.steps, self.validations = [0] * 4, 0

    def training_step(self, batch, index):
        is_last = run.index == run.script.learners - 1
        if "kill" in sys.argv and is_last and (self.current_epoch, index) == (2, 2) and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if "kill" in sys.argv and not is_last and (self.current_epoch, index) == (3, 5):
            events = Path("runs/run/events.jsonl")
            wait_for(lambda: events.read_text().count('"MemberJoined","name":"learner-1"') > 1, "the other learner", 120)
        if "rollback" in sys.argv and (self.current_epoch, index) == (0, 8):
            others = descendants(parent(os.getppid()))
            os.kill(next(pid for pid in others if log_file(pid).stem == "synchronizer"), signal.SIGKILL)
            wait_for(lambda: "RolledBack" in Path("runs/run/events.jsonl").read_text(), "the roll-back", 120)
        self.steps[self.current_epoch] += not run.script.ignores_steps
        return self.layer(sum(batch.values()) if isinstance(batch, dict) else batch).square().sum()

    def validation_step(self, batch, index):
        self.validations += 1
        self.log("falling", 0.0 if run.replaying else -float(self.current_epoch))  # a replay measures one model each time

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.01)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


model, limited = Model(), "limit" in sys.argv
data = loader(40) if limited else loader(12) if "rollback" in sys.argv else {"few": loader(5), "many": loader(12)}
data, min_epochs = (DataLoader(Stream()), 4) if "stream" in sys.argv else (data, None)
lightning.Trainer(
    min_epochs=min_epochs, max_epochs=4, strategy=strategy, limit_train_batches=12 if limited else None, logger=False,
    callbacks=[lightning.pytorch.callbacks.EarlyStopping("falling", patience=1)],
    enable_checkpointing=False, enable_progress_bar=False, num_sanity_val_steps=0, val_check_interval=12 if limited else 1.0,
).fit(model, data, loader(1))  # fmt: skip
print(f"steps {model.steps}, validations {model.validations}, schedule at {model.lr_schedulers().last_epoch}")
