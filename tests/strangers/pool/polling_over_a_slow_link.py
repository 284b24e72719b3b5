# run: python FILE FREE_PORT
# prints: received 20 messages
"""An upload takes longer than a lock's lease, and a delivery takes longer than the timeout with which the program polls."""

import contextlib
import socket
import subprocess
import sys
import threading
import time

import plesio


def forward(source, sink):
    with contextlib.suppress(OSError):
        while data := source.recv(10_000):
            sink.sendall(data)
            time.sleep(0.02)


def relay(server):
    while True:
        ends = server.accept()[0], socket.create_connection(("127.0.0.1", int(sys.argv[1])))
        for direction in (ends, ends[::-1]):
            threading.Thread(target=forward, args=direction, daemon=True).start()


words = ["plesio", "up", "--workers", "0", "--listen", f"127.0.0.1:{sys.argv[1]}", "--token-file", "token"]
with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as pool, socket.create_server(("127.0.0.1", 0)) as server:
    try:
        next(line for line in pool.stderr if "listens" in line)
        threading.Thread(target=relay, args=(server,), daemon=True).start()
        with plesio.connect(f"127.0.0.1:{server.getsockname()[1]}", token_file="token") as client:
            queue = client.queue("images")
            with client.lock("upload"):
                queue.put_many([bytes(50_000)] * 80)
            messages = next(filter(None, (queue.get_many(20, timeout=0.6) for _ in range(20))), [])
            queue.ack_many(messages)
            print("received", len(messages), "messages")
    finally:
        pool.terminate()
