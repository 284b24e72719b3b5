# run: python FILE 7
# exit: 1
# prints: ...exits while a worker imports it...; move that code under `if __name__ == "__main__":`
import argparse

import plesio

parser = argparse.ArgumentParser()
parser.add_argument("number", type=int)
options = parser.parse_args()


def square(x):
    return x * x


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(square, options.number).result())
