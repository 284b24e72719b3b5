# A task reads results after its `with` blocks, and the pool sees all blocks as one client.
# prints: results (0, 1, 2) from 1 client
import plesio


def child(n):
    return n


def submit_child(n):
    with plesio.connect() as client:
        future = client.submit(child, n, delay_s=0.1)
    return future.result(), future.name.split("-")[0]


def parent():
    return [submit_child(n) for n in range(3)]


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        results, clients = zip(*client.submit(parent).result(), strict=True)
        print("results", results, "from", len(set(clients)), "client")
