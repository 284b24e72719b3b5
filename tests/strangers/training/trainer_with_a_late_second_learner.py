# run: plesio run --learners 2 --start-rounds 0 FILE && python -m json.tool out/trainer_state.json
# prints: ..."best_model_checkpoint": "out/checkpoint-...
"""The second learner is still in a step when the first one's script ends. It must not overwrite the best model."""

import os
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from plesio.integrations.transformers import attach


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


def wait_for(condition):
    until_s = time.monotonic() + 100
    while not condition() and time.monotonic() < until_s:
        time.sleep(0.05)


class Late(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        if run.index == 0:
            wait_for(Path("held").exists)
        elif run.step >= 19 and not Path("held").exists():
            Path("held").touch()
            wait_for(lambda: not Path("/proc", Path("pid").read_text()).exists())


data = [{"x": x, "labels": 3 * x} for x in torch.linspace(0, 1, 8000)[:, None]]
arguments = TrainingArguments(
    "out", max_steps=20, eval_strategy="steps", eval_steps=5, save_steps=5, load_best_model_at_end=True, report_to="none",
    disable_tqdm=True,
)  # fmt: skip
trainer = Trainer(Model(1, 1), arguments, train_dataset=data, eval_dataset=data[:8], callbacks=[Late()])
run = attach(trainer)
if run.index == 0:
    Path("pid").write_text(str(os.getpid()))
wait_for(lambda: Path("pid").exists() and Path("pid").read_text())
trainer.train()
trainer.save_model()
trainer.save_state()
