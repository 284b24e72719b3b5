# run: python FILE first; python FILE second
# prints: the first copy had ended: True
"""A program ends while its task runs, and the next program begins at once. The task must not run twice at the same time."""

import fcntl
import sys
import time
from pathlib import Path

import plesio


def export() -> None:
    with open("out", "a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_alone = True
        except BlockingIOError:
            is_alone = False
        if Path("began").exists():
            Path("alone").symlink_to(str(is_alone))
        else:
            Path("began").touch()
            time.sleep(600)


if __name__ == "__main__":
    client = plesio.connect(workers=1)
    if is_first := sys.argv[1] == "first":
        client.submit(export)
    while not (Path("began").exists() if is_first else Path("alone").is_symlink()):
        time.sleep(0.05)
    client.close()
    if not is_first:
        print("the first copy had ended:", Path("alone").readlink())
