# run: plesio run --learners 2 --strategy sync FILE
# prints: ...all records were new: True
# never: Traceback
import sys

import torch
from transformers import Trainer, TrainingArguments

from plesio.integrations.transformers import attach


class Records(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ({"record": n} for n in range(1000))


class Model(torch.nn.Linear):
    def forward(self, record):
        seen.extend(record.tolist())
        if run.index == 1 and len(seen) > 10:
            sys.exit(0)  # so the other learner takes more than `max_steps` steps
        return {"loss": super().forward(record[:, None] / 1000).pow(2).mean()}


seen = []
arguments = TrainingArguments("out", max_steps=20, per_device_train_batch_size=2, report_to=[], use_cpu=True)
trainer = Trainer(Model(1, 1), arguments, train_dataset=Records())
run = attach(trainer)
trainer.train()
print("all records were new:", len(set(seen)) == len(seen) > 40)
