# prints: hello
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
