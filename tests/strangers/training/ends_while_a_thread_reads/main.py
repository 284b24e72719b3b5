# The script ends with an open iterator, whose DataLoader reads ahead in a thread.
# run: plesio run --learners 1 FILE
# prints: trained
# prints: ...the run is finished...
import time

import torch
from background import BackgroundLoader

import plesio

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = BackgroundLoader(torch.randn(400, 4), batch_size=4, shuffle=True)
model, optimizer, loader = plesio.join().prepare(model, optimizer, loader)
batches = iter(loader)
for _ in range(10):
    model(next(batches)).square().mean().backward()
    time.sleep(0.02)  # the thread now waits for its next batch
    optimizer.step()
    optimizer.zero_grad()
print("trained")
