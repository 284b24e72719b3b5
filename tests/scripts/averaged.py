"""A task that averages with two others. Rank 1 dies once, between its two averages."""

import os
from collections import OrderedDict
from pathlib import Path

import numpy as np

import plesio


def party(rank, died):
    client, value = plesio.connect(), 10 * (rank + 1)
    first = client.average("loss", value, rank=rank, parties=3)
    if rank == 1 and not Path(died).exists():
        Path(died).touch()
        os._exit(1)
    state = OrderedDict(w=np.full(2, value))
    second = client.average("loss", state, rank=rank, parties=3, step=1, weight=1 + (rank == 2))
    return [first, second["w"].tolist()]
