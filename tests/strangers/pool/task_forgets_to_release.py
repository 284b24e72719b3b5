# The end of a task's `with` block releases what this block has taken, and nothing else.
# prints: requeued: job
import plesio


def careless():
    with plesio.connect() as outer, outer.lock("outer") as held:
        with plesio.connect() as inner:
            inner.lock("inner").acquire()
            inner.queue("jobs").get()
        held.check()
        outer.lock("inner").acquire()
        return outer.queue("jobs").get().value


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.queue("jobs").put("job")
        print("requeued:", client.submit(careless).result())
