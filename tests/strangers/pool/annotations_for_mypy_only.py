# prints: 6
# prints: 4
# prints: [2, 4]
# prints: scheduled
"""A task's annotations name a class that is imported only for type checkers."""

from typing import TYPE_CHECKING

import plesio

if TYPE_CHECKING:
    from decimal import Decimal


def scale(x: Decimal | int, factor: int = 2) -> Decimal | int:
    return x * factor


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(scale, 2, factor=3).result())
        print(client.submit(scale, 2, retries=1).result())
        print(list(client.map(scale, [1, 2])))
        client.schedule(scale, 2, every_s=60).stop()
        print("scheduled")
