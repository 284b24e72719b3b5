# prints: Refused 403 status 403 after 3 calls
# prints: 2 nowhere.txt
import os

import plesio


class Refused(Exception):
    def __init__(self, status):
        super().__init__(f"status {status}")
        self.status = status


@plesio.task(retries=10, retry_for=(ConnectionError,), backoff_s=0.01)
def download():
    with open("calls", "a") as file:
        file.write("x")
    if os.path.getsize("calls") < 3:
        raise ConnectionResetError
    raise Refused(403)


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        try:
            client.submit(download).result()
        except Refused as error:
            print(type(error).__name__, error.status, error, "after", os.path.getsize("calls"), "calls")
        try:
            client.submit(os.path.getsize, "nowhere.txt").result()
        except FileNotFoundError as error:
            print(error.errno, error.filename)
