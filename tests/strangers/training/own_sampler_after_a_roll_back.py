# run: plesio run --strategy sync --name r --chaos "kill synchronizer at 900 tokens" FILE >out 2>&1; python FILE x
# prints: ...SIGKILL to synchronizer
# prints: every sample was trained once: True
"""The run goes back across the ends of epochs, whose samples `set_epoch` chooses. Each sample changes its own weight."""

import json
import sys
import time
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, Sampler

import plesio

SAMPLES, EPOCHS = 48, 30
ALL = SAMPLES * EPOCHS


class NewSamples(Sampler):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return iter(range(self.epoch * SAMPLES, (self.epoch + 1) * SAMPLES))


if sys.argv[1:]:
    print(Path("out").read_text())
    weight = load_file("runs/r/model.safetensors")["weight"]
    # While one learner rejoins after the roll-back, the other can take rounds alone. Their samples get the whole step.
    events = map(json.loads, Path("runs/r/events.jsonl").read_text().splitlines())
    rounds = {event["version"][1]: event for event in events if event["type"] == "RoundClosed"}
    alone = sum(event["tokens"] for event in rounds.values() if event["contributors"] == 1)
    print("every sample was trained once:", sorted(weight.flatten().tolist()) == [0.5] * (ALL - alone) + [1.0] * alone)
else:
    model = torch.nn.Embedding(ALL, 1, _weight=torch.zeros(ALL, 1))
    optimizer, sampler = torch.optim.SGD(model.parameters(), lr=1.0), NewSamples()
    model, optimizer, loader = plesio.join().prepare(model, optimizer, DataLoader(range(ALL), 4, sampler=sampler))
    for epoch in range(EPOCHS):
        until_s = time.monotonic() + 100
        while epoch == EPOCHS - 2 and "synchronizer ended" not in Path("out").read_text():
            assert time.monotonic() < until_s, "the wait has timed out"
            time.sleep(0.05)
        sampler.set_epoch(epoch)
        for samples in loader:
            (-model(samples).sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
