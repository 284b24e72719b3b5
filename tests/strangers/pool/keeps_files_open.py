# prints: plain: 0 1 2, compressed: 0 1 2
# prints: data: ['data', 'data', 'data']
# prints: log: ['version 0', 'version 1', 'version 2', 'after a redirection']
"""Modules of tasks keep files open, and replace stdout in the usual ways. All their output must arrive in the right file."""

import contextlib
import gzip
import subprocess
import sys
import time
from pathlib import Path

import plesio

JOB = """
import gc, os, sys, plesio
sys.stdout = os.fdopen(sys.stdout.fileno(), "w", closefd=__name__ != "__main__")
def task(version=%d):
    gc.collect()
    with open(f"data-{version}", "w") as file:
        print("version", version, flush=version < 2)
        file.write("data")
if __name__ == "__main__":
    with plesio.connect() as client:
        client.submit(task).result()
"""
PLAIN, COMPRESSED = (None, None) if __name__ == "__main__" else (open("plain", "a"), gzip.open("compressed", "at"))  # noqa: SIM115


def note(number: int) -> None:
    for file in PLAIN, COMPRESSED:
        print(number, end=" ", file=file)


def redirect() -> None:
    with open("own.log", "w") as sys.stdout:
        print("own")


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for number in range(3):
            Path("job.py").write_text(JOB % number)
            subprocess.run([sys.executable, "-B", "job.py"], check=True)
        client.submit(redirect).result()
        client.submit("builtins:print", "after a redirection").result()
        for number in range(3):
            client.submit(note, number).result()
    for _ in range(600):  # the worker ends after the client
        with contextlib.suppress(EOFError), gzip.open("compressed", "rt") as file:
            if (compressed := file.read().strip()) and (plain := Path("plain").read_text().strip()):
                print(f"plain: {plain}, compressed: {compressed}")
                break
        time.sleep(0.1)
    print("data:", [Path(f"data-{number}").read_text() for number in range(3)])
    lines = Path("runs/pool/logs/here.0.log").read_text().splitlines()
    print("log:", [x for x in lines if x.startswith(("version", "after"))])
