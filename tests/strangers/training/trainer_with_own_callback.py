# run: plesio run --learners 2 --strategy sync FILE && sort ended
# prints: learner 0 ended after epoch 2.0
# never: learner 1 ended
"""The script looks at its loader, and a callback of its own ends the training after an evaluation.

The second learner must not train on, and then replace the files of the first one.
"""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from plesio.integrations.transformers import attach


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


class GoodEnough(TrainerCallback):
    def on_evaluate(self, args, state, control, **kwargs):
        control.should_training_stop = state.epoch >= 2


data = [{"x": x, "labels": x} for x in torch.linspace(0, 1, 160)[:, None]]
arguments = TrainingArguments("out", num_train_epochs=9, eval_strategy="epoch", report_to="none", disable_tqdm=True)
trainer = Trainer(Model(1, 1), arguments, train_dataset=data, eval_dataset=data, callbacks=[GoodEnough()])
run = attach(trainer)
print(len(trainer.get_train_dataloader()), "batches")
trainer.train()
with open("ended", "a") as file:
    print("learner", run.index, "ended after epoch", trainer.state.epoch, file=file)
