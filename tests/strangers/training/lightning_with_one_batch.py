# run: plesio run --learners 2 --name r FILE && cat runs/r/logs/learner-*.log
# prints: the schedule has ended: True
# never: paused
"""As NeuralForecast does: each epoch has one batch, `max_steps` ends the training, and the arguments are saved."""

import json

import lightning
import torch
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, batch):
        return self.layer(batch)

    def training_step(self, batch):
        return self(batch + torch.randn(8, 1)).square().mean()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 30), "interval": "step"}]


saved = json.dumps({"max_steps": 30, "barebones": True, "strategy": PlesioStrategy.register()})
model, loader = Model(), DataLoader(torch.zeros(1, 1), shuffle=True)
trainer = lightning.Trainer(**json.loads(saved))
trainer.fit(model, loader)
lightning.Trainer(**json.loads(saved)).predict(model, loader)
print("the schedule has ended:", trainer.optimizers[0].param_groups[0]["lr"] < 0.01)
