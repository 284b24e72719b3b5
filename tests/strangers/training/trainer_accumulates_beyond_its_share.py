# run: plesio run --learners 2 FILE && cat windows-*
# prints: steps with too few batches within an epoch: 0, batches without a step: 0
# prints: steps with too few batches within an epoch: 0, batches without a step: 0
# never: optimizer steps on one batch
"""A learner's share is 21 batches, and a step has two. The fast learner gets more batches than its share."""

import time

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from plesio.integrations.transformers import attach

epochs = []  # for each epoch: the number of batches of each step, and of those after the last step


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        epochs[-1][-1] += 1
        assert int(trainer.state.epoch) == len(epochs) - 1, "a data set may choose its samples by this number"
        time.sleep(0.1 * run.index)
        return {"loss": (super().forward(x) - labels).square().mean()}


class Windows(TrainerCallback):
    def on_epoch_begin(self, *args, **kwargs):
        epochs.append([0])

    def on_optimizer_step(self, *args, **kwargs):
        epochs[-1].append(0)


data = [{"x": x, "labels": x} for x in torch.linspace(0, 1, 41 * 8)[:, None]]
arguments = TrainingArguments("out", num_train_epochs=8, gradient_accumulation_steps=2, report_to="none", disable_tqdm=True)
trainer = Trainer(Model(1, 1), arguments, train_dataset=data, callbacks=[Windows()])
run = attach(trainer)
trainer.train()
short, left = sum(size < 2 for steps in epochs for size in steps[:-2]), sum(steps[-1] for steps in epochs)
with open(f"windows-{run.index}", "w") as file:
    print(f"steps with too few batches within an epoch: {short}, batches without a step: {left}", file=file)
