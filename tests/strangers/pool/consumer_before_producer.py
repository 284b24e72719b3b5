# prints: hello
# prints: the spare slot has ended
import time

import plesio


def consume():
    with plesio.connect() as client, client.queue("mail").get() as text:
        return text


def produce():
    with plesio.connect() as client:
        client.queue("mail").put("hello")


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        consumer = client.submit(consume)
        client.submit(produce)
        print(consumer.result())
        while len(client.ask("workers")) > 1:
            time.sleep(0.5)
        print("the spare slot has ended")
