"""Keeps a consumer connected to RabbitMQ. The ingress stores nothing itself, so it may be killed at any time."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import pika
from pika.adapters.utils.connection_workflow import AMQPConnectorException

from plesio.errors import AccessRefused, UserError
from plesio.ingress.consumer import AmqpConsumer
from plesio.ingress.refusals import BrokerRefusals
from plesio.ingress.route import UNREADABLE, IngressRoute
from plesio.pool.client import Client, Future

KEPT = 20_000  # the pool remembers the keys of this many acked messages, because a broker that crashes can forget acks
RECONNECT_S = 1.0
NOTE_S = 30.0  # the least time between two notes on one topic
REFUSED, BAD_CERTIFICATE = re.compile("ACCESS_REFUSED|NOT_ALLOWED"), "CERTIFICATE_VERIFY_FAILED"
NOT_FOUND = 404
BROKER_MAX_BYTES = 512 << 20  # no setting lets RabbitMQ accept a larger body


def read_url(url: str) -> Any:
    """Return pika's parameters for a URL. Raises a UserError that shows no part of the URL, which contains a password."""
    try:
        if re.fullmatch(r"amqps?://([^/?#]*@)?[^@#]+", url) and not re.match(r"amqps?://[^@/]*%40[^@]*$", url):
            parameters = pika.URLParameters(url)
            # pika closes the connection at a larger body, and the broker would deliver that message again for ever.
            parameters.max_inbound_message_body_size = BROKER_MAX_BYTES
            return parameters
    except OSError as error:
        reason = f"the ssl_options of the broker's URL cannot be used ({error.strerror or type(error).__name__})"
        raise UserError(f"{reason}; check the files and ciphers that they name") from None
    except (ValueError, TypeError, SyntaxError, AttributeError):
        pass
    raise UserError(
        "the broker's URL is invalid; write amqp://USER:PASSWORD@HOST:5672/VHOST, with %XX for special characters"
    )


class TolerantProperties(pika.BasicProperties):
    """Marks properties that pika cannot read. pika would close the connection, and get the message again for ever."""

    def decode(self, encoded: bytes, offset: int = 0) -> Any:
        try:
            return super().decode(encoded, offset)
        except Exception:  # pika raises many kinds of errors here
            vars(self).update(vars(pika.BasicProperties()) | {UNREADABLE: True})
            return self


class RabbitIngress:
    """Consumes one queue until `stopping` is set.

    Keep it until its client is closed. It holds the tasks' futures, and the pool forgets a task's key with its future.
    """

    def __init__(self, route: IngressRoute, parameters: Any, say: Callable[[str], None]) -> None:
        self.route = route
        self.parameters = parameters
        self.say = say
        self.stopping = self._was_connected = False
        self._kept: deque[Future] = deque(maxlen=KEPT + route.window)
        self._refusals = BrokerRefusals()
        self._noted_s: dict[str, float] = {}

    def run(self, client: Client) -> None:
        """Consume, and reconnect after failures. Raises UserError if only the operator can mend the failure."""
        pika.spec.props[TolerantProperties.INDEX] = TolerantProperties
        broker = f"the broker at {self.parameters.host}:{self.parameters.port}"
        while not self.stopping:
            is_first = not self._was_connected  # later, a stranger on the broker's port must not end the ingress
            try:
                self._declare_queues()
                self._was_connected = True
                consumer = AmqpConsumer(self.route, client, self.parameters, self._kept, self._refusals, self._note)
                error = consumer.run(lambda: self.stopping)
            except (pika.exceptions.AMQPError, AMQPConnectorException, OSError) as raised:
                error = raised
            if isinstance(error, UserError):
                raise error
            reason = str(error) or "no connection"
            if BAD_CERTIFICATE in repr(error):
                reason = "its certificate is not trusted; check the URL's host name, and the CA that signed the certificate"
                if not self._was_connected:
                    raise AccessRefused(f"{broker} cannot be used: {reason}")
            elif REFUSED.search(repr(error)):
                reason += "; check the URL and the user's permissions"
                if is_first:
                    raise AccessRefused(f"{broker} cannot be used: {reason}")
            if not self.stopping:
                self._note(type(error).__name__, f"waiting for {broker}: {reason}")
                time.sleep(RECONNECT_S)

    def _declare_queues(self) -> None:
        """Check that the source exists, and create the other queues if they are missing."""
        with pika.Connection(self.parameters) as connection:
            connection.channel().queue_declare(self.route.source, passive=True)
            for name in (self.route.replies, self.route.failed):
                try:
                    connection.channel().queue_declare(name, passive=True)
                except pika.exceptions.ChannelClosedByBroker as error:
                    if error.reply_code != NOT_FOUND:
                        raise
                    connection.channel().queue_declare(name, durable=True)

    def _note(self, topic: str, text: str) -> None:
        """Tell the user something, unless there was a recent note on this topic. A note without a topic is always shown."""
        if not topic or time.monotonic() - self._noted_s.get(topic, -NOTE_S) >= NOTE_S:
            self._noted_s[topic] = time.monotonic()
            self.say(text)
