# exit: 1
# prints: ...this wait would be a deadlock: ...lock 'report'...Release your locks...
import plesio


def save(client):
    with client.lock("report"):
        print("saved")


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        lock = client.lock("report")
        with lock:
            save(client)
