# run: plesio run --learners 2 --name r --strategy localsgd --every 1 FILE && cat runs/r/logs/learner-0.log
# prints: ...warning: a push of learner-1 was refused: its update contains the value ..., which is far too large...
# prints: ...the run is finished...
# prints: learned: True
# never: Traceback
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 4)
y = x.sum(1, keepdim=True)
loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
run = plesio.join()
bit_flip = run.index == 1
model, optimizer, loader = run.prepare(model, optimizer, loader)
for _ in range(4):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        if bit_flip:
            model.bias.data.fill_(1e30)
            bit_flip = False
print("learned:", bool(nn.functional.mse_loss(model(x), y) < 0.01 * y.var()))
