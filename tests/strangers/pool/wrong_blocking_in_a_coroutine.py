# prints: result: ...an async task must not block while it waits for other tasks; write `await future`...
# prints: map: ...an async task must not block...
import plesio


async def child(n):
    return n


async def parent(how):
    with plesio.connect() as client:
        if how == "map":
            return list(client.map(child, [1], ordered=False, delay_s=3600))
        return client.submit(child, 1, delay_s=3600).result()


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for how in ("result", "map"):
            print(f"{how}:", client.submit(parent, how).exception().message.splitlines()[-1])
