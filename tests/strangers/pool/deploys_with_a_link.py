# run: python FILE 127.0.0.1:FREE_PORT
# prints: ...says: tasks that were submitted from .../r1 run the code there, although .../current points to .../r2. ...
# prints: in the former release: 170
# prints: after the rename: 107
"""Capistrano's habit: each release has a folder, and a link points to the newest one. Tasks wait during a deployment."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

HERE = Path.cwd()
address = sys.argv[1]
APP = """
import sys, plesio
client = plesio.connect(sys.argv[1], token_file=sys.argv[2])
print(*(client.submit("jobs:price", queue=queue).name for queue in "ab"))
client.close()
"""
STATE = ["--dir", str(HERE / "state")]


def plesio(*words):
    done = subprocess.run(["plesio", *words, *STATE], cwd="current", stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


def result(name, queue):
    plesio("queue", "resume", queue)
    plesio("queue", "drain", queue)
    return json.loads(plesio("tasks", "show", name, "--json"))["result"]


@contextlib.contextmanager
def deployed(release):
    """Start a pool in this release. Yield a function that prints the pool's output up to a text."""
    Path("current").unlink(missing_ok=True)
    os.symlink(f"releases/{release}", "current")
    command = ["plesio", "up", "--listen", address, "--workers", "1", *STATE]
    with subprocess.Popen(command, cwd="current", stderr=subprocess.PIPE, text=True) as pool:
        def wait_for(text):
            print(next(line for line in pool.stderr if text in line), end="")

        try:
            wait_for("listens")
            yield wait_for
        finally:
            pool.terminate()
            pool.stderr.read()


for release, percent in ("r1", 170), ("r2", 107):
    Path("releases", release).mkdir(parents=True)
    Path("releases", release, "jobs.py").write_text(f"def price():\n    return {percent}\n")

with deployed("r1"):
    for queue in "ab":
        plesio("queue", "set", queue, "--capacity", "10")
        plesio("queue", "pause", queue)
    app = [sys.executable, "-c", APP, address, str(HERE / "state" / "token")]
    names = subprocess.run(app, cwd="current", stdout=subprocess.PIPE, text=True, check=True).stdout.split()

with deployed("r2") as wait_for:
    price = result(names[0], "a")
    wait_for("says:")
    print("in the former release:", price)
    os.rename("releases/r1", "releases/r1.old")
    print("after the rename:", result(names[1], "b"))
