"""Lightning with StochasticWeightAveraging. Each learner writes its weights after `fit`. Argument: `norm` or `plain`."""

import json
import sys
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import StochasticWeightAveraging
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from plesio.integrations.lightning import PlesioStrategy


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8) if sys.argv[1] == "norm" else nn.Tanh(), nn.Linear(8, 1))

    def training_step(self, batch, batch_idx):
        return (self.net(batch[0]) - batch[0].sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.02)


torch.manual_seed(0)
x, model, strategy = torch.randn(128, 4), Model(), PlesioStrategy()
average = StochasticWeightAveraging(0.02, swa_epoch_start=1)
options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "accelerator": "cpu"}
trainer = lightning.Trainer(max_epochs=4, callbacks=[average], strategy=strategy, **options)
trainer.fit(model, DataLoader(TensorDataset(x), 8, shuffle=True))
result = {"weight": model.net[0].weight, "average": average._average_model.net[0].weight}
if sys.argv[1] == "norm":
    result |= {"measured": model.net[1].running_mean, "mean": model.net[0](x).mean(0)}
Path(f"{strategy.run.index}.json").write_text(json.dumps({name: value.tolist() for name, value in result.items()}))
