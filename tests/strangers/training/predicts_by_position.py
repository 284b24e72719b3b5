# run: plesio run --learners 2 FILE
# prints: epoch 0: accuracy 1.0, in order: True
# prints: epoch 1: accuracy 1.0, in order: True
# never: warning
# never: not in the DataLoader's order
# never: one learner's share
"""As in transformers' examples: the held-out loader is prepared, `no_grad` is inside its loop, and positions matter."""

import torch
from torch.utils.data import DataLoader

import plesio

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
train = DataLoader(torch.linspace(0, 1, 32)[:, None], 4, shuffle=True)
held_out = DataLoader(torch.arange(12.0)[:, None], 2)
model, optimizer, train, held_out = plesio.join().prepare(model, optimizer, train, held_out)
for epoch in range(2):
    model.train()
    for x in train:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    size, seen = len(held_out.dataset), []
    for x in held_out:
        with torch.no_grad():
            model(x)
        seen += x.flatten().tolist()
    print(f"epoch {epoch}: accuracy {len(seen) / size}, in order: {seen == list(range(12))}")
