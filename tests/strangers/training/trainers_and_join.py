# run: for start in python "plesio run --learners 1"; do $start FILE lightning && $start FILE transformers || exit; done
# prints: lightning: alone True, steps 12 and 12, highest in the loss 11
# prints: transformers: alone True, steps 12 and 12, highest in the loss 11
# prints: lightning: alone False, steps 12 and 12, highest in the loss 11
# prints: transformers: alone False, steps 12 and 12, highest in the loss 11
"""The script keeps README's `run = plesio.join()` beside a trainer, and warms up a part of its loss with `run.step`."""

import gc
import sys

import torch

import plesio

run, seen = plesio.join(), []
data = [{"x": x} for x in torch.linspace(0, 1, 48)[:, None]]


def loss_of(y):
    seen.append(run.step)
    return (y - 1).square().mean() + min(1, run.step / 10) * y.abs().mean()


def with_lightning():
    import lightning

    from plesio.integrations.lightning import PlesioStrategy

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            return loss_of(self.layer(batch["x"]))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = lightning.Trainer(max_epochs=2, barebones=True, strategy=PlesioStrategy())
    trainer.fit(Model(), torch.utils.data.DataLoader(data, batch_size=8))


def with_transformers():
    from transformers import Trainer, TrainingArguments

    from plesio.integrations.transformers import attach

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": loss_of(super().forward(x))}

    arguments = TrainingArguments("out", num_train_epochs=2, save_strategy="no", report_to="none", disable_tqdm=True)
    trainer = Trainer(Model(1, 1), arguments, train_dataset=data)
    attach(trainer)
    trainer.train()


globals()[f"with_{sys.argv[1]}"]()
gc.collect()
print(f"{sys.argv[1]}: alone {run.alone}, steps {run.step} and {plesio.join().step}, highest in the loss {max(seen)}")
