# run: plesio run --learners 2 FILE
# prints: the loss has fallen: True
"""The weights are bfloat16, and their gradients are float32."""

import torch
from torch.utils.data import DataLoader, TensorDataset

import plesio

torch.manual_seed(0)
x = torch.randn(512, 8).bfloat16()
y = x[:, :4].argmax(1)
model = torch.nn.Linear(8, 4).bfloat16()
for parameter in model.parameters():
    parameter.grad_dtype = torch.float32
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
before = torch.nn.functional.cross_entropy(model(x), y).item()

run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True))
for _ in range(4):
    for inputs, labels in loader:
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
with torch.no_grad():
    print("the loss has fallen:", torch.nn.functional.cross_entropy(model(x), y).item() < before / 2)
