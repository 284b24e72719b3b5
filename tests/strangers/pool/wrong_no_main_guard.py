# exit: 1
# prints: ...connects to a pool while a worker imports it; move that code under `if __name__ == "__main__":`, or call...
import plesio


def square(x):
    return x * x


client = plesio.connect(workers=2)
print(client.submit(square, 7).result())
