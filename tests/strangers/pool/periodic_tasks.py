# prints: ['tick', 'tick', 'tick']
# prints: ['cron', 'cron']
import plesio


def ring(name):
    with plesio.connect() as client:
        client.queue(name).put(name)


def take(queue):
    with queue.get() as value:
        return value


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        ticks = client.schedule(ring, "tick", every_s=0.1)
        print([take(client.queue("tick")) for _ in range(3)])
        ticks.stop()
        client.schedule(ring, "cron", cron="* * * * * *")
        print([take(client.queue("cron")) for _ in range(2)])
