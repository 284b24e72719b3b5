# A disk changes one byte of a large message, and cuts another one short. The receiver must reach the next message.
# prints: message 1-1: segment ... does not match its checksum...To drop the damaged message, call its ack()...
# prints: attempts: 1
# prints: message 1-2: ...To drop the damaged message, call its ack()...
# prints: attempts: 1
# prints: ['healthy']
import os
from pathlib import Path

import plesio

with plesio.connect(workers=1) as client:
    queue = client.queue("files")
    queue.put_many([bytes(2 << 20), bytes(4 << 20), "healthy"])
    changed, cut = sorted((x for x in Path("runs/pool/segments").iterdir() if len(x.name) == 32), key=os.path.getsize)
    with changed.open("r+b") as file:
        file.write(b"x")
    os.truncate(cut, 1000)
    for _ in range(2):
        try:
            with queue.get(100) as value:
                print("got", len(value))
        except plesio.errors.PlesioError as error:
            print(error)
        message = queue.get(100)
        print("attempts:", message.attempts)
        message.ack()
    print(queue.drain())
