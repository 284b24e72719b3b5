# The pool must end with the program, although a task is still connected to it.
# run: python FILE || python -c "import plesio; print('next', plesio.connect(workers=1).submit(abs, -7).result())"
# prints: giving up
# prints: next 7
import sys

import plesio


def listen():
    client = plesio.connect()
    client.event("listening").set()
    client.event("never").wait()


if __name__ == "__main__":
    client = plesio.connect(workers=1)
    client.submit(listen)
    client.event("listening").wait()
    sys.exit("giving up")
