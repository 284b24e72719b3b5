# prints: got 4
# prints: ZeroDivisionError True raised
# prints: BadRow True row 7
# prints: TaskFailed True timed out
"""The children of a multiprocessing pool submit functions of their script, and pass the tasks' errors to their parent."""

import multiprocessing
import time

import plesio
from plesio.errors import TaskFailed


class BadRow(Exception):
    def __init__(self, number, text):
        super().__init__(f"{text} {number}")
        self.number = number


def work(x):
    if x == 7:
        raise BadRow(x, "row")
    time.sleep(600 if x < 0 else 0)
    return 8 // x


def child(x):
    with plesio.connect() as client:
        return client.submit(work, x, timeout_s=1 if x < 0 else 0).result(120)


if __name__ == "__main__":
    with plesio.connect(workers=1), multiprocessing.get_context("spawn").Pool(1) as children:
        for x in (2, 0, 7, -1):
            try:
                print("got", children.apply_async(child, (x,)).get(120))
            except Exception as error:
                detail = error if isinstance(error, BadRow) and error.number == 7 else error.kind
                print(type(error).__name__, isinstance(error, TaskFailed), detail)
