"""A learner whose gradient is a constant. It begins when it is connected to its region, and the file `go` exists.

Argument: 'exact' (train until the run ends), 'units' (train on units), or 'shares' (until another learner's work arrives).
"""

import os
import sys
import time
from pathlib import Path
from zlib import crc32

import torch

import plesio

name, mode = os.environ["PLESIO_NAME"], sys.argv[1]
model = torch.nn.Linear(500, 300, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(model.weight)
slope = torch.randn(300, 500, generator=torch.Generator().manual_seed(crc32(name.encode())), dtype=torch.float64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = plesio.join()
learner = run.learner(model, optimizer)
connection, region = run._engine.participant.connection, os.environ["PLESIO_REGION"]
while not Path("go").exists():
    if connection.region.links or not region:
        Path(f"ready-{name}").touch()
    run._engine.participant.handle_next(0.05)


fragments, make_push = {}, run._engine.push_log.make_push  # a push's number -> the index of its fragment


def noted(*args):
    fragments[(push := make_push(*args)).seq] = args[-1].index
    return push


type(run._engine.push_log).make_push = lambda _, *args: noted(*args)


def step():
    while Path(f"hold-{name}").exists():
        Path("held").touch()
        time.sleep(0.01)
    model.weight.grad = slope.clone()
    optimizer.step()
    learner.step()


def saw_others():
    return abs(float(torch.cosine_similarity(model.weight.flatten(), slope.flatten(), 0))) < 0.99


result = {"name": name, "slope": slope, "fragments": fragments}
if mode == "units":
    for _ in run.units(600, 1):
        step()
        time.sleep(0 if Path("hurry").exists() else 0.1)
elif mode == "shares":
    step()
    while len(list(Path().glob("saw-*"))) < 2:
        step()
        time.sleep(0.02)
        if saw_others():
            Path(f"saw-{name}").touch()
    result["saw_others"] = Path(f"saw-{name}").exists()  # later steps can outweigh the work of a slow learner
    torch.save(result, f"result-{name}")
    while len(list(Path().glob("result-*"))) < 3:  # its last push would make a version
        time.sleep(0.02)
else:
    while not run.finished:
        links, before = list(connection.region.links.values()), connection._bulk.channel.bytes_sent
        step()
    regional = sum(link.channel.bytes_sent + link.channel.bytes_received for link in links)
    direct = connection._bulk.channel.bytes_received + before if connection._bulk.channel else before
    torch.save(result | {"weight": model.weight.data, "direct_bytes": direct, "regional_bytes": regional}, f"result-{name}")
