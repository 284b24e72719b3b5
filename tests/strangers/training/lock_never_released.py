# run: plesio run --learners 2 --name r FILE
# prints: ...learner-1 has taken no step for ... s...is here:
# prints: File "...lock_never_released.py", line ..., in <module>
# prints: lock.acquire()
# prints: ...the run is finished...
# prints: model:    runs/r/model.safetensors
# never: Traceback
import threading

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
lock = threading.Lock()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for _ in range(4):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        if run.index == 1:
            lock.acquire()
print("learned:", bool(nn.functional.mse_loss(model(x), y) < 0.01 * y.var()))
