# run: plesio run --learners 2 --name r --strategy sync FILE
# prints: about one step for each iteration: True
# GradScaler skips a step of one learner. Afterwards, both learners must again step the same optimizer in each round.
import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.ParameterList([torch.zeros(1), torch.zeros(1)])
optimizers = [torch.optim.Adam([weight]) for weight in model]
*_, loader = plesio.join().prepare(model, *optimizers, DataLoader(range(200)))
scaler = torch.amp.GradScaler("cpu")
for number in loader:
    for weight, optimizer in zip(model, optimizers, strict=True):
        optimizer.zero_grad()
        scaler.scale(weight.sum() * (torch.inf if number == 10 and weight is model[0] else 1)).backward()
        scaler.step(optimizer)
    scaler.update()
print("about one step for each iteration:", int(optimizers[1].state[model[1]]["step"]) < 130)
