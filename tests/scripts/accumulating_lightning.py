"""Lightning accumulates four batches, each of which has a loss of 3."""

import lightning
import torch
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy


class Constant(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch, _):
        return 0 * self.layer(batch).sum() + 3

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


trainer = lightning.Trainer(strategy=PlesioStrategy(), max_epochs=1, accumulate_grad_batches=4, logger=False)
trainer.fit(Constant(), DataLoader(torch.ones(32, 2), batch_size=2))
