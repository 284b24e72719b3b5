# run: plesio run --learners 2 --name r FILE
# prints: ...got the same inputs in its first steps as another learner's...
import numpy as np
import torch
from torch import nn

import plesio

model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters())
generator = np.random.default_rng(0)
run = plesio.join()
model, optimizer = run.prepare(model, optimizer)
for _ in range(10):
    x = torch.tensor(generator.normal(size=(8, 4)), dtype=torch.float32)
    optimizer.zero_grad()
    nn.functional.mse_loss(model(input=x), x.sum(1, keepdim=True)).backward()
    optimizer.step()
