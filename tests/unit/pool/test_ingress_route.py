"""Which bodies the RabbitMQ ingress accepts."""

from __future__ import annotations

import json

import pytest

from plesio.errors import UserError
from plesio.ingress.route import AmqpMessage, IngressRoute

ROUTE = IngressRoute(source="q", fn="shop:total", replies="replies", failed="failed", allow_repeats=True)


def test_a_body_with_millions_of_values_is_refused_but_a_long_text_is_not() -> None:
    with pytest.raises(UserError, match="over 1,000,000 values"):
        ROUTE.argument(AmqpMessage("q", b'["\\\\",' + b"[[]]," * 400_000 + b"0]", {}))
    value = {"text": '"' + "[{," * 400_000}
    assert ROUTE.argument(AmqpMessage("q", json.dumps(value).encode(), {})) == value
