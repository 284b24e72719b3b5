"""A RabbitMQ broker from Debian's package, in a temporary folder and on free ports."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pika

from chaos.processes import descendants, send_signal
from chaos.waiting import kept_port, wait_for

SERVER = "/usr/lib/rabbitmq/bin/rabbitmq-server"
PASSWORD = "a-password-that-no-log-shows"


class Broker:
    def __init__(self, folder: Path, port: int, erlang_port: int, epmd_port: int) -> None:
        self.log = folder / "broker.log"
        self.url = f"amqp://user:{PASSWORD}@127.0.0.1:{port}"
        (folder / "plugins").write_text("[].")
        (folder / "rabbitmq.conf").write_text(
            f"listeners.tcp.default = 127.0.0.1:{port}\ndefault_user = user\ndefault_pass = {PASSWORD}\n"
        )
        settings = {
            "NODENAME": "test@localhost", "DIST_PORT": erlang_port, "MNESIA_BASE": folder, "LOG_BASE": folder, "LOGS": "-",
            "CONFIG_FILE": folder / "rabbitmq.conf", "ENABLED_PLUGINS_FILE": folder / "plugins",
            "CONF_ENV_FILE": folder / "none", "SERVER_ADDITIONAL_ERL_ARGS": "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none",
        }  # fmt: skip
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "ERL_EPMD_PORT": str(epmd_port)}
        self.environment |= {f"RABBITMQ_{name}": str(value) for name, value in settings.items()}
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("w") as log:
            process = self.process = subprocess.Popen(
                [SERVER], env=self.environment, cwd=self.log.parent, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        ready = "Server startup complete"
        wait_for(lambda: ready in self.log.read_text() or process.poll() is not None, "the broker starts", 300)
        assert process.poll() is None, self.log.read_text()

    def kill(self) -> None:
        if self.process is not None and self.process.poll() is None:
            for pid in (*descendants(self.process.pid), self.process.pid):
                send_signal(pid, signal.SIGKILL)
            self.process.wait()

    @contextlib.contextmanager
    def channel(self) -> Iterator[Any]:
        with pika.BlockingConnection(pika.URLParameters(self.url)) as connection:
            yield connection.channel()

    def declare(self, queue: str, arguments: dict[str, Any] | None = None) -> None:
        with self.channel() as channel:
            channel.queue_declare(queue, durable=True, arguments=arguments)

    def publish(self, queue: str, messages: Iterable[tuple[str | bytes, dict[str, Any]]]) -> None:
        """Publish (body, properties) pairs, and wait until they are on disk."""
        with self.channel() as channel:
            channel.tx_select()
            for body, properties in messages:
                channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2, **properties))
            channel.tx_commit()

    def state(self, queue: str) -> tuple[int, int]:
        """Return how many messages wait in a queue, and how many consumers it has."""
        with self.channel() as channel:
            found = channel.queue_declare(queue, passive=True).method
            return found.message_count, found.consumer_count

    def take(self, queue: str, count: int) -> list[tuple[Any, bytes]]:
        """Wait for `count` messages, and return their (properties, body)."""
        found: list[tuple[Any, bytes]] = []
        with self.channel() as channel:
            messages = channel.consume(queue, inactivity_timeout=150)
            while len(found) < count:
                method, properties, body = next(messages)
                assert method is not None, f"{queue} has only {len(found)} of {count} messages: {found[-20:]}"
                channel.basic_ack(method.delivery_tag)
                found.append((properties, body))
        return found


@contextlib.contextmanager
def running_broker(folder: Path) -> Iterator[Broker]:
    with kept_port() as port, kept_port() as erlang_port, kept_port() as epmd_port:
        # Without this name server, Erlang would start one that outlives the test.
        epmd = subprocess.Popen(["epmd", "-port", str(epmd_port)])
        broker = Broker(folder, port, erlang_port, epmd_port)
        try:
            broker.start()
            yield broker
        finally:
            broker.kill()
            epmd.kill()
            epmd.wait()
