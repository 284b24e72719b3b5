# run: python FILE && plesio run --learners 2 FILE
# prints: validations of other weights than the average: 0 of 6
# prints: ...validations of other weights than the average: 0 of 6
# never: between two epochs
"""A module loads an average of the weights for each validation, as in SGMSE. The script also registers its own state."""

import copy
import time

import lightning
import torch
from torch.utils.data import DataLoader

from plesio.integrations.lightning import PlesioStrategy

wrong = []


class Average(lightning.Callback):
    def on_train_start(self, trainer, module):
        self.average = copy.deepcopy(module.net)
        trainer.strategy.run.register_for_checkpointing(self.average)

    def on_train_batch_end(self, trainer, module, *_):
        self.average.weight.data.lerp_(module.net.weight.data, 0.01)

    def load(self, module):
        self.backup = copy.deepcopy(module.net.state_dict())
        module.net.load_state_dict(self.average.state_dict())

    def on_validation_end(self, trainer, module):
        wrong.append(not torch.equal(module.net.weight, self.average.weight))
        module.net.load_state_dict(self.backup)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, x, index):
        time.sleep(0.005)
        return (self.net(x) - x.sum(1, keepdim=True)).square().mean()

    def on_validation_model_eval(self):  # the first of all hooks of a validation
        self.eval()
        average.load(self)

    def validation_step(self, x, index):
        self.net(x)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


average = Average()
quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "num_sanity_val_steps": 0}
trainer = lightning.Trainer(strategy=PlesioStrategy(), callbacks=[average], max_epochs=6, **quiet)
trainer.fit(Model(), DataLoader(torch.randn(400, 4), 8, shuffle=True), DataLoader(torch.randn(8, 4), 8))
print(f"validations of other weights than the average: {sum(wrong)} of {len(wrong)}")
