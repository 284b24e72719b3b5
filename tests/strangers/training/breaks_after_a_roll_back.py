# run: plesio run --learners 1 --strategy sync --chaos "kill synchronizer at 900 tokens" FILE >out 2>&1; python FILE x
# prints: ...SIGKILL to synchronizer
# prints: the warning fits the missing samples: True
"""A counter ends each loop, so the script cannot make up for the batches that a roll-back returns."""

import sys
import time
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

import plesio

SAMPLES, EPOCHS, STEPS = 48, 40, 9

if sys.argv[1:]:
    print(output := Path("out").read_text())
    missing = EPOCHS * STEPS * 4 - round(load_file(*Path("runs").glob("*/model.safetensors"))["weight"].sum().item())
    print(f"{missing} samples are missing")
    has_warned = "did not get longer" in output  # a snapshot can fall just before the kill
    print("the warning fits the missing samples:", missing > 0 if has_warned else missing <= 2 * 4)
else:
    model = torch.nn.Embedding(SAMPLES, 1, _weight=torch.zeros(SAMPLES, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(range(SAMPLES), 4, shuffle=True))
    for epoch in range(EPOCHS):
        until_s = time.monotonic() + 100
        while epoch == EPOCHS - 4 and "synchronizer ended" not in Path("out").read_text():
            assert time.monotonic() < until_s, "the wait has timed out"
            time.sleep(0.05)
        for count, samples in enumerate(loader, 1):
            (-model(samples).sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
            if count == STEPS:
                break
