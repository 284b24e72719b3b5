# run: plesio run --learners 2 --strategy localsgd --name r FILE && python FILE compare
# prints: the run shows all evaluations: True
"""A Trainer evaluates within an epoch, while its model is some local steps past the merged one."""

import subprocess
import sys
from pathlib import Path

if "compare" in sys.argv:
    log = subprocess.run(["plesio", "log", "runs/r"], capture_output=True, text=True, check=True).stdout
    losses = Path("losses").read_text().split()
    print("the run shows all evaluations:", len(losses) > 1 and all(f": {loss}" in log for loss in losses))
    sys.exit()

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from plesio.integrations.transformers import attach


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


class Record(TrainerCallback):
    def on_evaluate(self, args, state, control, metrics, **kwargs):
        with open("losses", "a") as file:
            print(f"{metrics['eval_loss']:.4f}", file=file)


data = [{"x": x, "labels": 3 * x} for x in torch.linspace(0, 1, 640)[:, None]]
arguments = TrainingArguments(
    "out", num_train_epochs=4, learning_rate=0.01, eval_strategy="steps", eval_steps=17, report_to="none", disable_tqdm=True
)
trainer = Trainer(Model(1, 1), arguments, train_dataset=data, eval_dataset=data[::20], callbacks=[Record()])
attach(trainer)
trainer.train()
