# prints: from runs/pool: ['hello']
# prints: from elsewhere: ...connect() would use another pool...
# prints: a second pool: False
"""A task's child that was not forked calls `plesio.connect()`. That finds the task's pool only in the pool's own folder."""

import concurrent.futures
import multiprocessing
import os
from pathlib import Path

import plesio


def greet(folder):
    os.chdir(folder)
    with plesio.connect() as client:
        client.queue("greetings").put("hello").result()


def in_child(folder):
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        return str(executor.submit(greet, folder).exception())


if __name__ == "__main__":
    Path("elsewhere").mkdir()
    with plesio.connect(workers=1) as client:
        client.submit(in_child, os.getcwd()).result()
        print("from runs/pool:", client.queue("greetings").drain())
        print("from elsewhere:", client.submit(in_child, os.path.abspath("elsewhere")).result())
        print("a second pool:", Path("elsewhere/runs").exists())
