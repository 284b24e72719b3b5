# Since Python 3.14, a fork server starts a task's processes. They must get the task's variables, and end with its slot.
# prints: a b
# prints: trained
import multiprocessing
import os
import signal
from pathlib import Path

import plesio


def read_job(job):
    os.environ["JOB"] = job
    with multiprocessing.get_context("forkserver").Pool(1) as processes:
        return processes.apply(os.getenv, ["JOB"])


def train():
    from torch.utils.data import DataLoader

    for _ in DataLoader(range(1000), num_workers=1, multiprocessing_context="forkserver"):
        if Path("killed").exists():
            return "trained"
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(*(client.submit(read_job, job).result() for job in "ab"))
        print(client.submit(train).result())
