# exit: 1
# prints: ...workers would import another function under the name price...
import functools

import plesio


def with_tax(function):
    @functools.wraps(function)
    def wrapper(count):
        return 1.2 * function(count)

    return wrapper


def price(count):
    return 10 * count


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(with_tax(price), 1).result())
