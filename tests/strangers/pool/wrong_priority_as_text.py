# exit: 1
# prints: ...priority is 'high'; it must be of type int
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(abs, -1, priority="high").result())
