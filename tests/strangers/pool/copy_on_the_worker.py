# As on another machine, the worker has a copy of the script in its folder, but nothing at the script's own path.
# run: mkdir laptop && cp FILE laptop && python laptop/FILE
# prints: 42
import shutil

import plesio


def answer():
    return 42


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.set_queue("default", paused=True)
        future = client.submit(answer)
        shutil.rmtree("laptop")
        client.set_queue("default", paused=False)
        print(future.result())
