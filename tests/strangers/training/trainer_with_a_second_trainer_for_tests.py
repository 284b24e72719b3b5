# run: plesio run --learners 2 FILE && cat saves-0 saves-1
# prints: learner 0 saves: True
# prints: learner 1 saves: False
"""New TrainingArguments reset accelerate's state. The second learner must not become the main process by that."""

import time
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments

from plesio.integrations.transformers import attach


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


data = [{"x": x, "labels": 3 * x} for x in torch.linspace(0, 1, 64)[:, None]]
trainer = Trainer(Model(1, 1), TrainingArguments("out", num_train_epochs=1, report_to="none"), train_dataset=data)
run = attach(trainer)
trainer.train()
Trainer(trainer.model, TrainingArguments("test", report_to="none")).evaluate(data)
assert "local_process_index" in vars(trainer.args.distributed_state)  # training_args.bin must work without plesio
Path(f"saves-{run.index}").write_text(f"learner {run.index} saves: {trainer.args.should_save}\n")
until_s = time.monotonic() + 100
while not Path("saves-1").exists() and time.monotonic() < until_s:  # otherwise the role could move
    time.sleep(0.05)
