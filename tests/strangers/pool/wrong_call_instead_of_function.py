# exit: 1
# prints: ...a task needs a function, but got an object of type int; write submit(function, arguments)...
import plesio


def square(x):
    return x * x


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(square(7)).result())
