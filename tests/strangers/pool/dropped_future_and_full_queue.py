# A large result stays while a task that needs it waits for room in a full queue.
# prints: length 1
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        large = client.submit(bytes, 2 << 20)
        large.result()
        client.set_queue("full", capacity=1, paused=True)
        client.submit(abs, 1, queue="full")
        length = client.submit(len, [large], queue="full")
        del large
        client.ask("counts")
        client.set_queue("full", paused=False)
        print("length", length.result())
