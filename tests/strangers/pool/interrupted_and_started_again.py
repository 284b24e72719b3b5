# run: python FILE first; python FILE second; python FILE third
# prints: plesio: the pool stops, but keeps its unfinished tasks (2); the next program in this folder runs them
# prints: plesio: the pool continues unfinished tasks of an earlier program (2)...client.queue(NAME).remove()...
# prints: second got 1
# prints: third got 1
# never: unfinished tasks
"""A user presses Ctrl-C while long tasks run, starts the program again, and follows the advice."""

import sys
import time

import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        if sys.argv[1] == "first":
            client.submit(time.sleep, 600)
            client.submit(time.sleep, 600)
            client.flush()
            raise SystemExit(130)  # a KeyboardInterrupt would also end the shell of this test
        if sys.argv[1] == "second":
            client.queue("default").remove()
        print(sys.argv[1], "got", client.submit(abs, -1).result(120))
