# prints: [0, 1, 2, 3]
import os
import subprocess
import time

import plesio


@plesio.task(requires={"gpu": 1})
def train(seed):
    os.mkdir("gpu-in-use")
    time.sleep(0.3)
    os.rmdir("gpu-in-use")
    return seed


if __name__ == "__main__":
    command = "plesio up --listen 127.0.0.1:0 --workers 4 --tag gpu=1 --json"
    pool = subprocess.Popen(command.split(), stdout=subprocess.PIPE)
    pool.stdout.readline()
    try:
        with plesio.connect() as client:
            print(list(client.map(train, range(4))))
    finally:
        pool.terminate()
