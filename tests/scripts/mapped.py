"""Functions and models that tests of `plesio map` call."""

import os
import signal
import time
from pathlib import Path


def double(record):
    return {"id": record["id"], "twice": 2 * record["id"]}


def same(record):
    return record


def slow(record):
    time.sleep(0.002)
    return double(record)


def picky(record):
    """Raise for some records, and return something that is no JSON for others."""
    if record["id"] % 10 == 3:
        raise ValueError(f"{record['id']} is not to my taste")
    return object() if record["id"] % 10 == 7 else record["id"]


def deadly(record):
    """Kill the process for one record."""
    if record["id"] == 37:
        os.kill(os.getpid(), signal.SIGSEGV)
    return record["id"]


def leaves(record):
    raise SystemExit(record["id"])


async def later(record):
    return record


def all_at_once(records):
    ids = [int(record.pop("id")) for record in records]  # so a second call needs new copies of the records
    if 13 in ids:
        raise ValueError("13 is among them")
    return ids


def too_few(records):
    return records[1:]


def file_size(record):
    return [record["path"], len(record["data"])]


def image_shape(record):
    """Return the shape and the first pixel of an image, and the process that decoded it."""
    return [record["path"], list(record["image"].shape), record["image"][0, 0].tolist(), os.getpid()]


def held(record):
    """Wait for the file in `gate` when the record's id is at least 10."""
    while record["id"] >= 10 and not Path(record["gate"]).exists():
        time.sleep(0.01)
    return record["id"]


def halve(doubled):
    """Undo `double`. Raise for some records, and kill the process for one."""
    if doubled["id"] % 10 == 7:
        raise ValueError(f"{doubled['twice']} is not to my taste")
    if doubled["id"] == 41:
        os.kill(os.getpid(), signal.SIGSEGV)
    return [doubled["id"], doubled["twice"] // 2]


def label(doubled):
    time.sleep(0.001)
    return f"{doubled['id']} is half of {doubled['twice']}"


def held_here(record):
    """Call `held`, and also return the process."""
    return [held(record), record["gate"], os.getpid()]


def opens(held):
    """Take a result of `held_here`. Create the file in `gate` from the sixth record on."""
    number, gate, pid = held
    if number >= 5:
        Path(gate).touch()
    return [number, pid, os.getpid()]


class Model:
    """Records each call of `setup` in the current folder."""

    def setup(self):
        with Path("setups").open("a") as file:
            file.write(f"{os.getpid()}\n")

    def batch(self, records):
        return [(record["id"], len(records)) for record in records]


class Callable:
    def __call__(self, record):
        return record["id"]


class Broken:
    def setup(self):
        raise RuntimeError("no such weights")


class Neither:
    pass
