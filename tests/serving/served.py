"""What the tests serve."""

import itertools
import os
import random
import time
from pathlib import Path

import torch


class Words:
    """A record is a text, or a dict that asks for a fault. A stream counts, and notes its end in the file `closed`."""

    def batch(self, records):
        for record in records:
            if record == {"do": "raise"}:
                raise ValueError("this record is bad")
            if record == {"do": "crash"}:
                os._exit(3)
            if isinstance(record, dict):
                Path(record["wait_for"] + ".waits").touch()
                while not Path(record["wait_for"]).exists():
                    time.sleep(0.01)
        return [[float(len(record)), float(len(records))] for record in records]

    def stream(self, record):
        try:
            sizes = record.get("sizes") or itertools.repeat(record.get("size", 0))
            for number, size in enumerate(itertools.islice(sizes, record.get("count"))):
                time.sleep(record.get("pause_s", 0))
                yield {"number": random.random() if record.get("random") else number, "text": "x" * size}
        finally:
            if "closed" in record:
                Path(record["closed"]).write_text(str(number))


class Linear:
    """Answers with its model's output for a record that is a list of numbers."""

    def setup(self):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(64, 64))

    @torch.no_grad()
    def batch(self, records):
        return self.model(torch.tensor([[float(len(record))] * 64 for record in records]))

    def stream(self, record):
        yield from self.batch([record, record])


class Careless(Linear):
    def setup(self):
        self.noise = torch.nn.Dropout()
        super().setup()


class Draws:
    """Has random weights, and sets no seed."""

    def setup(self):
        self.model = torch.nn.Linear(2, 2)

    def __call__(self, record):
        return torch.rand(4).tolist()


class Modes:
    """Reports torch's modes. A stream changes them for its whole length, and draws numbers from its own seed."""

    def __call__(self, record):
        return [torch.is_grad_enabled(), torch.is_autocast_enabled("cpu")]

    def stream(self, record):
        if record["seed"] is not None:
            torch.manual_seed(record["seed"])
            random.seed(record["seed"])
        with torch.no_grad(), torch.autocast("cpu"):
            for _ in range(record["count"]):
                yield [*self(record), torch.rand(()).item(), random.random()]


class Halves:
    def batch(self, records):
        for record in records:
            record["x"] /= 2
        return records


def double(record):
    return 2 * record


async def coroutine(record):
    return record
