# run: plesio run --learners 2 --name r FILE
# prints: ...the module steps a scheduler in its batches...
# prints: ...the run is finished...
# never: Traceback
"""LightningCLI's callback saves the configuration once. The first learner dies; its successor calls `trainer.test`."""

import os
import signal
from pathlib import Path
from unittest import mock

import lightning
import torch
from lightning.pytorch.cli import SaveConfigCallback
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        if self.current_epoch == 2 and self.trainer.is_global_zero and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().mean()

    test_step = training_step

    def on_train_batch_end(self, *_):
        self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, 160)]


parser = mock.Mock(save=lambda config, path, **_: Path(path).touch())
trainer = lightning.Trainer(
    max_epochs=4, strategy=PlesioStrategy(), logger=CSVLogger("."), callbacks=[SaveConfigCallback(parser, {})],
    enable_progress_bar=False,
)  # fmt: skip
model, loader = Model(), DataLoader(torch.randn(40, 1), shuffle=True)
trainer.fit(model, loader)
trainer.test(model, loader)
