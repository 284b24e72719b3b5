# exit: 1
# prints: ...amount is 9.99; it must be of type int
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.counter("revenue").add(9.99))
