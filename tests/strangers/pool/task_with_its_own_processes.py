# prints: fork 14
# prints: forkserver 14
# prints: spawn 14
# prints: joblib 14
"""A task gives a function of its script to further processes, which return objects of the script's class."""

import dataclasses
import multiprocessing

import joblib
from joblib.externals.loky import get_reusable_executor

import plesio


@dataclasses.dataclass
class Square:
    area: int


def square(side):
    return Square(side * side)


def total(method):
    if method == "joblib":
        squares = joblib.Parallel(2)(joblib.delayed(square)(side) for side in range(4))
        get_reusable_executor().shutdown()  # otherwise joblib's idle processes stay for five minutes
        return sum(x.area for x in squares)
    with multiprocessing.get_context(method).Pool(2) as processes:
        return sum(x.area for x in processes.map(square, range(4)))


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for method in ("fork", "forkserver", "spawn", "joblib"):
            print(method, client.submit(total, method).result())
