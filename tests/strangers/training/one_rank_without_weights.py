# run: plesio run --learners 1 --ranks 2 --name r FILE && python FILE check
# prints: ...the run is finished...
# prints: the saved model has learned: True
# never: Traceback
import json
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import plesio

if sys.argv[1:] == ["check"]:
    file = json.loads(Path("runs/r/model.safetensors.index.json").read_text())["weight_map"]["weight"]
    weight = load_file(f"runs/r/{file}")["weight"]
    print("the saved model has learned:", torch.allclose(weight, torch.ones(1, 10), atol=0.1))
    sys.exit()

run = plesio.join()
torch.manual_seed(0)
x = torch.randn(3200, 10)  # enough steps for the synchronous warm-up, and for local rounds after it
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=16)
model = fully_shard(torch.nn.Linear(10, 1))  # FSDP divides the rows, so the second rank gets none
model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
for inputs, targets in loader:
    torch.nn.functional.mse_loss(model(inputs), targets).backward()
    optimizer.step()
    optimizer.zero_grad()
