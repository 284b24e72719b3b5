# run: for k in 1 2 3 4; do FACTOR=$k python FILE; done; FACTOR=5 python FILE nested
# prints: FACTOR=1 gives 1
# prints: FACTOR=2 gives 2
# prints: FACTOR=3 gives 3
# prints: FACTOR=4 gives 4
# prints: FACTOR=5 gives 5
# prints: plesio: tasks will not see this program's value of FACTOR, because the pool in runs/pool was started earlier...
# prints: FACTOR=6 gives 5
"""A shell loop runs a program with different variables. At last, a second program joins the pool of a running one."""

import os
import subprocess
import sys

import plesio


def factor() -> str:
    return os.environ["FACTOR"]


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(f"FACTOR={factor()} gives {client.submit(factor).result(60)}", flush=True)
        if sys.argv[1:]:
            subprocess.run([sys.executable, __file__], env=os.environ | {"FACTOR": "6"}, check=True)
