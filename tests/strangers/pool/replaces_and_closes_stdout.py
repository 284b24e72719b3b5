# prints: [1, 2, 3]
"""A script that once ran on Windows sets the encoding of its output, and one of its tasks closes that output."""

import io
import json
import sys

import plesio

sys.stdout = io.TextIOWrapper(sys.stdout.buffer, encoding="utf-8")


def report(value: int) -> int:
    with sys.stdout as file:
        json.dump(value, file)
    return value


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print([client.submit(report, value).result() for value in (1, 2, 3)])
