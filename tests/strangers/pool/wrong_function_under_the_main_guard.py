# prints: plesio: this program has wrapped price after its definition, so workers may run it without the wrapper...
# prints: plesio: this program has wrapped fee after its definition...
# prints: plesio: this program has wrapped toll after its definition...
# prints: refused: workers skip the code under `if __name__ == "__main__":`, so define step above that line
# never: wrapped gross
# never: wrapped net
"""Workers import a script's functions, so they lack what the program does to these functions afterwards."""

import functools
import sys

import plesio
from plesio.errors import UserError


def with_tax(function):
    return functools.wraps(function)(lambda x: 1.2 * function(x))


@plesio.task(retries=1)
def price(x):
    return x


def fee(x):
    return x


@with_tax
def gross(x):
    return x


def net(x):
    return x


net = with_tax(net)


def toll(x):
    return x


def set_up():
    global toll
    toll = with_tax(toll)


def step(x):
    return x


if __name__ == "__main__":
    price = with_tax(price)
    set_up()
    assert sum(gross for gross in (1, 2))
    sys.modules[__name__].fee = with_tax(fee)

    def step(x):
        return x + 1

    with plesio.connect(workers=1) as client:
        for function in (gross, net, price, fee, toll, step):
            try:
                client.submit(function, 100).result(100)
            except UserError as error:
                print("refused:", error, file=sys.stderr)
