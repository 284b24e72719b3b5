# run: python FILE first a; python FILE delete a; python FILE first b; python FILE again b
# prints: delete: the old task was stopped; rows: 3
# prints: again: the old task was stopped; rows: 3
"""A user presses Ctrl-C while a long task runs. The next program deletes the pool's folder, or starts the pool again."""

import functools
import shutil
import sys
import time
from pathlib import Path

import plesio


@functools.cache
def rows(name):
    return open(f"{name}.rows", "a")  # noqa: SIM115


def add_row(name):
    rows(name).write("row\n")


def render(name):
    try:
        Path(f"{name}.began").touch()
        time.sleep(600)
    finally:
        Path(f"{name}.stopped").touch()


def wait_for(condition):
    until_s = time.monotonic() + 100
    while not condition() and time.monotonic() < until_s:
        time.sleep(0.05)
    return condition()


if __name__ == "__main__":
    how, name = sys.argv[1:]
    if how == "first":
        client = plesio.connect(workers=1, folder=name)
        for _ in range(3):
            client.submit(add_row, name).result(120)
        client.submit(render, name)
        wait_for(Path(f"{name}.began").exists)
        raise SystemExit(130)  # a KeyboardInterrupt would also end the shell of this test
    if how == "delete":
        shutil.rmtree(name, ignore_errors=True)
    else:
        wait_for(lambda: not Path(name, "address.json").exists())
        with plesio.connect(workers=1, folder=name) as client:
            client.queue("default").remove()
    if wait_for(Path(f"{name}.stopped").exists):
        wait_for(Path(f"{name}.rows").read_text)
        print(f"{how}: the old task was stopped; rows:", len(Path(f"{name}.rows").read_text().split()))
