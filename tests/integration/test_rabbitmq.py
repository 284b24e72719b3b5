"""`plesio rabbitmq` between a real broker and a real pool."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pika
import pytest

from chaos.processes import children, log_file
from chaos.waiting import wait_for
from plesio.ingress.rabbitmq import RabbitIngress, read_url
from plesio.ingress.route import AmqpMessage, IngressRoute
from plesio.pool.address import running_pool
from plesio.pool.client.embedded import attach
from tests.background import plesio
from tests.pages import ROOT, WAIT_S, Reader, Terminal
from tests.rabbitmq import PASSWORD, Broker, running_broker

# The tests publish in transactions, which the successor of BlockingConnection lacks.
pytestmark = [pytest.mark.engines, pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")]
MODULE = """
import asyncio, os, secrets
from opentelemetry import trace
from plesio.pool.worker import context

async def effect(order):
    with open(order["file"], "a") as file:
        file.write(f"{order['n']} {context.concurrent_task.get()[0]}\\n")
    while not os.path.exists(order["gate"]):
        await asyncio.sleep(0.2)
    return [order["n"], secrets.token_hex(8)]

def work(value):
    if value == "raise":
        error = ValueError("no")
        error.kind = "not importable"
        raise error
    if value == "crash":
        os._exit(1)
    if value == "trace":
        return trace.get_current_span().get_span_context().trace_id
    if value == "escaped":
        return "\\x7f" * (12 << 20)
    return "x" * (17 << 20) if value == "large" else value
"""


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    with running_broker(tmp_path_factory.mktemp("broker")) as running:
        yield running


@pytest.fixture
def pool(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "jobs.py").write_text(MODULE)
    with plesio(tmp_path, "up --workers 1 --listen 127.0.0.1:0", "listens on"):
        yield tmp_path


def ingress(pool: Path, broker: Broker, words: str, until: str = "consuming") -> Any:
    return plesio(pool, f"rabbitmq {words}", until, PLESIO_AMQP_URL=broker.url)


def numbered(count: int) -> list[tuple[str, dict[str, Any]]]:
    return [(str(n), {"message_id": str(n)}) for n in range(count)]


def by_id(messages: list[tuple[Any, bytes]]) -> dict[Any, Any]:
    return {properties.correlation_id: json.loads(body) for properties, body in messages}


def stop(terminal: Terminal) -> None:
    terminal.signal(signal.SIGTERM)
    terminal.expect_end()
    assert PASSWORD not in terminal.text() and "Traceback" not in terminal.text()


def test_each_of_10000_messages_has_one_effect_while_broker_and_ingress_are_killed(pool: Path, broker: Broker) -> None:
    victims, share, effects = ("broker", "ingress", "broker", "ingress", "coordinator"), 2000, pool / "effects"
    total = len(victims) * share

    def message(n: int) -> tuple[str, dict[str, Any]]:
        """Each kill opens a gate. So each kill hits an unacked message, and later shares are still to be done."""
        gate = f"gate-{n // share + (n % share == 0)}"
        return json.dumps({"n": n, "gate": gate, "file": "effects"}), {"message_id": str(n)}

    broker.declare("orders")
    broker.publish("orders", map(message, range(total)))
    effects.touch()
    (pool / "gate-0").touch()
    with contextlib.ExitStack() as stack:
        running = stack.enter_context(ingress(pool, broker, "orders jobs:effect"))
        for turn, victim in enumerate(victims):
            middle = f"\n{turn * share + share // 2} "
            running.wait_for(middle, effects)
            if victim == "broker":
                broker.kill()
                broker.start()
            elif victim == "ingress":
                running.signal(signal.SIGKILL)
                running = stack.enter_context(ingress(pool, broker, "orders jobs:effect"))
            else:
                host = running_pool(pool / "runs/pool")
                os.kill(next(p for p in children(host.pid) if log_file(p).name == "coordinator.log"), signal.SIGKILL)
            (pool / f"gate-{turn + 1}").touch()
        replies: list[tuple[Any, bytes]] = []
        while missing := total - len(by_id(replies)):
            replies += broker.take("orders.replies", missing)
        stop(running)

    def all_acked() -> bool:
        """The broker shows unacked messages only after their consumer has left. A stop can come before the last acks."""
        with ingress(pool, broker, "orders jobs:effect") as again:
            wait_for(lambda: broker.state("orders")[0] == 0, "the queue is empty")
            stop(again)
        wait_for(lambda: broker.state("orders")[1] == 0, "the ingress has left")
        return broker.state("orders")[0] == 0

    wait_for(all_acked, "all messages are acked")
    replies += broker.take("orders.replies", broker.state("orders.replies")[0])
    lines = effects.read_text().splitlines()
    assert sorted(int(line.split()[0]) for line in set(lines)) == list(range(total)), "one task for each message"
    assert len({body for _, body in replies}) == total, "a repeated reply has the same random result"
    assert all(json.loads(body)["result"][0] == int(properties.correlation_id) for properties, body in replies)
    assert broker.state("orders.failed")[0] == 0
    with attach(pool / "runs/pool") as client:
        repeated = client.ask("counts")["done"] - total
    assert repeated >= 4
    print(f"{total} messages, {repeated} redeliveries, {len(lines)} calls, {len(replies)} replies")


def test_a_task_is_remembered_while_the_queue_is_away_and_the_pool_is_busy(pool: Path, broker: Broker) -> None:
    message = json.dumps({"n": 0, "gate": ".", "file": "effects"}), {"message_id": "0"}
    broker.declare("again")
    with ingress(pool, broker, "again jobs:effect") as running, attach(pool / "runs/pool") as client:
        others = [(message[0], {"message_id": f"other {n}"}) for n in range(1000)]
        broker.publish("again", [message, *others])
        first = by_id(broker.take("again.replies", 1001))["0"]
        with broker.channel() as channel:
            channel.queue_delete("again")
        running.wait_for("no queue 'again'", running.output)
        assert sum(client.map(abs, [1] * 15_000)) == 15_000
        broker.declare("again")
        broker.publish("again", [message])
        assert by_id(broker.take("again.replies", 1)) == {"0": first}


def test_a_publisher_cannot_choose_functions_or_queues_or_stop_the_ingress(pool: Path, broker: Broker) -> None:
    for queue in ("hostile", "private", "mine.1"):
        broker.declare(queue)
    call = {"fn": "os:mkdir", "args": ["owned"]}
    odd = {"user_id": "user", "expiration": "900000", "headers": {"CC": ["private"], "tenant": "a"}}
    failing = {
        "garbage": (b"\xff{", odd, "invalid"), "deep": ("[" * 100_000, {}, "invalid"), "huge": ("9" * 30, {}, "invalid"),
        "elsewhere": ("1", {"reply_to": "private"}, "invalid"), None: ("1", {}, "invalid"),
        "raise": ('"raise"', {}, "raised"), "crash": ('"crash"', {}, "crashed"), "large": ('"large"', {}, "unsendable"),
        "escaped": ('"escaped"', {}, "unsendable"),
    }  # fmt: skip
    broker.publish("hostile", [(body, {"message_id": id, **more}) for id, (body, more, _) in failing.items()])
    with ingress(pool, broker, "hostile jobs:work --reply-to 'mine.*' --window 1") as running:
        good = [
            (json.dumps(call), {"message_id": b"\xff", "type": "os:mkdir", "headers": call}),
            ('"trace"', {"message_id": "trace", "headers": {"traceparent": f"00-{77:032x}-{1:016x}-01"}}),
            ("1", {"message_id": "same", "reply_to": "mine.gone"}),
            ("2", {"message_id": "same", "reply_to": "mine.1", "correlation_id": "c"}),
        ]
        broker.publish("hostile", good)
        assert by_id(broker.take("mine.1", 1)) == {"c": {"result": 2}}
        stop(running)
    replies = by_id(broker.take("hostile.replies", len(failing) + 2))
    assert (replies.pop(b"\xff"), replies.pop("trace")) == ({"result": call}, {"result": 77})
    assert {id: reply["error"]["kind"] for id, reply in replies.items()} == {id: x[2] for id, x in failing.items()}
    assert replies["raise"]["error"]["message"] == "ValueError: no"
    copies = {
        properties.message_id: (properties, body) for properties, body in broker.take("hostile.failed", len(failing))
    }
    properties, body = copies["garbage"]
    assert (body, properties.expiration, set(properties.headers)) == (b"\xff{", None, {"tenant", "plesio-error"})
    assert broker.state("private")[0] == 1, "only the copy that the publisher itself has sent"
    assert not (pool / "owned").exists()


def test_a_body_above_the_limit_of_pika_fails_only_its_own_message(pool: Path, broker: Broker) -> None:
    size_bytes = pika.ConnectionParameters().max_inbound_message_body_size + 1
    broker.declare("huge")
    broker.publish("huge", [(bytes(size_bytes), {"message_id": "huge"}), *numbered(1)])
    with ingress(pool, broker, "huge jobs:work") as running:
        wait_for(lambda: broker.state("huge.replies")[0] == 2 or str(size_bytes) in running.text(), "both are answered")
        assert str(size_bytes) not in running.text(), "pika has closed the connection"
        replies = by_id(broker.take("huge.replies", 2))
        stop(running)
    assert replies["0"] == {"result": 0} and "larger than 16 MiB" in replies["huge"]["error"]["message"]
    assert broker.state("huge.failed")[0] == 1


class FalseFlags(pika.BasicProperties):  # type: ignore[misc]
    """Announces a second word of flags. The broker ignores that bit, and pika does not."""

    def encode(self) -> list[bytes]:
        flags, *rest = super().encode()
        return [flags[:1] + bytes([flags[1] | 1]), *rest]


def test_properties_that_pika_cannot_read_fail_only_their_own_message(pool: Path, broker: Broker) -> None:
    broker.declare("damaged")
    with broker.channel() as channel:
        channel.confirm_delivery()
        channel.basic_publish("", "damaged", "1", FalseFlags(message_id="m", delivery_mode=2))
    broker.publish("damaged", numbered(1))
    with ingress(pool, broker, "damaged jobs:work") as running:
        wait_for(lambda: broker.state("damaged.replies")[0] == 2 or "connection lost" in running.text(), "both are answered")
        assert "connection lost" not in running.text()
        replies = by_id(broker.take("damaged.replies", 2))
        stop(running)
    assert replies["0"] == {"result": 0} and "properties are damaged" in replies[None]["error"]["message"]
    assert [body for _, body in broker.take("damaged.failed", 1)] == [b"1"]


class RepeatedHeader(dict[str, Any]):
    """The broker reads the first CC, and pika reads the last one."""

    def items(self) -> Any:
        return [("CC", []), ("CC", "x"), ("tenant", "a")]


def test_a_reply_that_the_broker_refuses_fails_only_its_own_message(pool: Path, broker: Broker) -> None:
    broker.declare("forged")
    broker.declare("amq-full", {"x-max-length": 0, "x-overflow": "reject-publish"})
    odd = [
        ("not json", {"message_id": "twice", "headers": RepeatedHeader(a=1)}),
        ("1", {"message_id": "forged", "reply_to": "amq.rabbitmq.reply-to.AAAA.BBBB"}),
        *(("1", {"message_id": name, "reply_to": name}) for name in ("amq-full", "amq-gone")),
    ]
    broker.publish("forged", [*numbered(10)[:5], *odd, *numbered(10)[5:]])
    replies: dict[str, Any] = {}
    with ingress(pool, broker, "forged jobs:work --reply-to 'amq*'") as running:
        while len(replies) < 12:  # a reply can arrive twice
            replies |= by_id(broker.take("forged.replies", 12 - len(replies)))
        for name in ("amq-full", "amq-gone"):
            running.wait_for(f"a reply to queue '{name}' is dropped", running.output)
        stop(running)
    assert [replies.pop(id)["error"]["kind"] for id in ("twice", "forged")] == ["invalid", "unsendable"]
    assert replies == {str(n): {"result": n} for n in range(10)}
    copies = {x.message_id: x.headers for x, _ in broker.take("forged.failed", broker.state("forged.failed")[0])}
    assert copies.keys() == {"twice", "forged"} and copies["twice"].keys() == {"tenant", "plesio-error"}
    assert "the broker has refused" in copies["forged"]["plesio-error"]


def test_a_message_is_rejected_with_a_note_if_the_broker_refuses_every_copy(broker: Broker) -> None:
    class RefusedCopies(IngressRoute):
        def on_failure(self, message: AmqpMessage, kind: str, reason: str) -> list[AmqpMessage]:
            copy, reply = super().on_failure(message, kind, reason)
            copy.properties["user_id"] = "another" if message.body == b"refused" else None
            return [copy, reply]

    broker.declare("dead")
    broker.declare("odd", {"x-queue-type": "quorum", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    broker.publish("odd", [(body, {"message_id": body}) for body in ("before", "refused", "after")])
    said: list[str] = []
    route = RefusedCopies(source="odd", fn="", replies="odd.replies", failed="odd.failed")
    running = RabbitIngress(route, read_url(broker.url), said.append)
    with ThreadPoolExecutor(1) as thread:
        ended = thread.submit(running.run, None)  # type: ignore[arg-type]  # no body is JSON, so no task is submitted
        try:
            assert broker.take("dead", 1)[0][1] == b"refused"
            replies: dict[str, Any] = {}
            while len(replies) < 2:
                replies |= by_id(broker.take("odd.replies", 1))
        finally:
            running.stopping = True
        ended.result(WAIT_S)
    assert {id: reply["error"]["kind"] for id, reply in replies.items()} == {"before": "invalid", "after": "invalid"}
    assert any("message 'refused' is rejected" in line for line in said)


def test_messages_stay_in_the_broker_while_the_pool_or_the_reply_queue_is_full(pool: Path, broker: Broker) -> None:
    broker.declare("many", {"x-queue-type": "quorum"})
    broker.declare("many.replies", {"x-max-length": 3, "x-overflow": "reject-publish"})
    with attach(pool / "runs/pool") as client, ingress(pool, broker, "many jobs:work --window 8") as running:
        client.set_queue("default", capacity=2, paused=True)
        wait_for(lambda: any(queue["paused"] for queue in client.ask("queues")), "the queue is paused")
        broker.publish("many", numbered(30))
        wait_for(lambda: (broker.state("many")[0], client.ask("counts")["waiting"]) == (22, 2), "the window is full")
        client.set_queue("default", paused=False)
        running.wait_for("waiting for room in queue 'many.replies'", running.output)
        wait_for(lambda: broker.state("many")[0] == 30 - 3 - 8, "only the answered messages are acked")
        assert by_id(broker.take("many.replies", 30)) == {str(n): {"result": n} for n in range(30)}


def test_a_deleted_reply_queue_loses_no_reply(pool: Path, broker: Broker) -> None:
    broker.declare("bytes")
    with ingress(pool, broker, "bytes builtins:len --raw --allow-repeats") as running:
        with broker.channel() as channel:
            channel.queue_delete("bytes.replies")
        broker.publish("bytes", [(b"\xff\xfe", {})])
        wait_for(lambda: running.text().count("consuming") > 1, "the ingress has created the queue again")
        assert by_id(broker.take("bytes.replies", 1)) == {None: {"result": 2}}


def test_a_mistake_of_the_operator_costs_no_message_and_shows_no_password(pool: Path, broker: Broker) -> None:
    broker.declare("kept")
    broker.publish("kept", numbered(5))
    for words, url, reason in (
        ("jobs:wrok", broker.url, "the messages stay in queue 'kept'"),
        ("jobs:work --replies kept", broker.url, "three different names"),
        ("jobs:work", broker.url.replace("user", "nobody"), "ACCESS_REFUSED"),
        ("jobs:work", broker.url + "/nowhere", "NOT_ALLOWED"),
        ("jobs:work", broker.url.replace("@", "/x@"), "URL is invalid"),
        ("jobs:work", f"amqp://user%3A{PASSWORD}%40localhost", "URL is invalid"),
        ("jobs:work", broker.url + "?ssl_options={'cafile':'missing.pem'}", "ssl_options of the broker's URL"),
    ):
        with plesio(pool, f"rabbitmq kept {words}", reason, PLESIO_AMQP_URL=url) as refused:
            assert refused.process.wait(WAIT_S) == 2 and PASSWORD not in refused.text()
    wait_for(lambda: broker.state("kept") == (5, 0), "all messages are back")


def test_a_reader_can_follow_the_guide(tmp_path: Path, broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLESIO_AMQP_URL", broker.url)
    Reader(tmp_path).follow(ROOT / "docs/guides/rabbitmq.md")


def test_a_body_that_takes_long_does_not_block_the_connection(broker: Broker) -> None:
    begun, answered = threading.Event(), threading.Event()

    class SlowBodies(IngressRoute):
        def argument(self, message: AmqpMessage) -> Any:
            if message.body == b"slow":
                begun.set()
                answered.wait(2 * WAIT_S)
            return super().argument(message)

    broker.declare("slow")
    broker.publish("slow", [(body, {"message_id": body}) for body in ("quick", "slow")])
    route = SlowBodies(source="slow", fn="", replies="slow.replies", failed="slow.failed")
    running = RabbitIngress(route, read_url(broker.url), print)
    with ThreadPoolExecutor(1) as thread:
        ended = thread.submit(running.run, None)  # type: ignore[arg-type]  # no body is JSON, so no task is submitted
        try:
            assert begun.wait(WAIT_S) and list(by_id(broker.take("slow.replies", 1))) == ["quick"]
        finally:
            running.stopping = True
            answered.set()
        ended.result(WAIT_S)
