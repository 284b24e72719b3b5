# exit: 1
# prints: ...args[0]['to']: a Point cannot be sent; send plain values, arrays and tensors, such as its fields in a dict
from dataclasses import dataclass

import plesio


@dataclass
class Point:
    x: int


def length(trip):
    return trip["to"].x


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(length, {"to": Point(3)}).result())
