"""Which bodies the RabbitMQ ingress accepts."""

from __future__ import annotations

import json

import pytest

from plesio.errors import UserError
from plesio.ingress.route import AmqpMessage, IngressRoute, short_reason
from plesio.pool.worker.functions import describe_error

ROUTE = IngressRoute(source="q", fn="shop:total", replies="replies", failed="failed", allow_repeats=True)


def test_a_body_with_millions_of_values_is_refused_but_a_long_text_is_not() -> None:
    with pytest.raises(UserError, match="over 1,000,000 values"):
        ROUTE.argument(AmqpMessage("q", b'["\\\\",' + b"[[]]," * 400_000 + b"0]", {}))
    value = {"text": '"' + "[{," * 400_000}
    assert ROUTE.argument(AmqpMessage("q", json.dumps(value).encode(), {})) == value


@pytest.mark.parametrize("wanted, mend", [("mine", "a matching --reply-to"), ("failed", "name a queue that")])
def test_a_refused_reply_queue_gets_a_mend_that_helps(wanted: str, mend: str) -> None:
    with pytest.raises(UserError, match=mend):
        ROUTE.argument(AmqpMessage("q", b"1", {"reply_to": wanted}))


def test_the_reason_of_an_exception_group_names_its_first_error() -> None:
    group = ExceptionGroup("outer", [ExceptionGroup("inner", [KeyError("price")]), OSError()])
    assert short_reason(describe_error(group)) == "ExceptionGroup, whose first error is KeyError: 'price'"
