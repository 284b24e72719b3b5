# prints: submitted: 30
# prints: the second %run: 4
"""A notebook shows a cell's last value, and keeps it. IPython's second `%run` has no `__package__`."""

import code

import plesio


def square(x):
    return x * x


if __name__ == "__main__":
    client, items = plesio.connect(), iter(range(30))
    code.InteractiveConsole(globals()).push("client.map(abs, items, window=10)")
    print("submitted:", 30 - len(list(items)))
    del __package__
    print("the second %run:", client.submit(square, 2).result(120))
