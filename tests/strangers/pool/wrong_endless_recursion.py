# exit: 1
# prints: ...tasks wait for each other more than 50 levels deep; check that the recursion ends...
import plesio


def countdown(n):
    return plesio.connect().submit(countdown, n - 1).result()


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(countdown, 3).result())
