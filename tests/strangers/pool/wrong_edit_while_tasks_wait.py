# prints: ...wrong_edit_while_tasks_wait.py on this worker differs from the file that submitted the task; ...
# prints: after a retry: 43
from pathlib import Path

import plesio


def answer():
    return 42


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.set_queue("default", paused=True)
        future = client.submit(answer)
        Path(__file__).write_text(Path(__file__).read_text().replace("42", "43"))
        client.set_queue("default", paused=False)
        print(future.exception())
        client.retry([future.name])
        print("after a retry:", client.follow([future.name])[0].result())
