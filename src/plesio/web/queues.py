"""The routes of queues: show and change them; put, take, ack and nack messages.

The name of a queue may contain slashes: the queue of a topic's subscription is called `topic/subscription`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from fastapi import APIRouter, Request
from fastapi.responses import JSONResponse
from starlette.convertors import PathConvertor, register_url_convertor

from plesio.errors import LeaseLost, PlesioError, UserError
from plesio.pool.client.queues import ReceivedMessage
from plesio.pool.core.options import id_of, name_of
from plesio.values.json_values import TooLarge, from_json, to_json
from plesio.web import models as m
from plesio.web.gateway import ANSWER_S, Gateway, gateway_of, refusal_of
from plesio.web.guard import SIZE
from plesio.web.models import QueueName, TaskId
from plesio.web.problems import Refusal, busy, documented, unavailable
from plesio.web.unacknowledged import MAX_MESSAGES


class QueueNameConvertor(PathConvertor):
    """Matches the name of a queue in a URL's path: everything before /messages or /take."""

    regex = "(?s:(?!/messages(?:/|$)|/take$).)+"


register_url_convertor("queue", QueueNameConvertor())
router = APIRouter(prefix="/v1/queues", tags=["queues"])


@router.get("", response_model=m.Queues, responses=documented())
async def ls(request: Request) -> m.Queues:
    """List all queues, of tasks and of messages."""
    return m.Queues(queues=[m.Queue(**row) for row in await gateway_of(request).ask("queues")])


@router.post("/{name:queue}/messages/{id}/ack", response_model=m.Settled, responses=documented(404))
async def ack(name: QueueName, id: TaskId, request: Request) -> m.Settled:
    """Acknowledge a message: it is not delivered again. Status 404: its lease has ended, or it was not taken over HTTP."""
    await _settle(gateway_of(request), name, id, True, 0.0)
    return m.Settled(id=id, settled="acknowledged")


@router.post("/{name:queue}/messages/{id}/nack", response_model=m.Settled, responses=documented(404))
async def nack(name: QueueName, id: TaskId, request: Request, body: m.Nack | None = None) -> m.Settled:
    """Requeue a message. It is delivered again after at least `delay_s` seconds."""
    await _settle(gateway_of(request), name, id, False, body.delay_s if body is not None else 0.0)
    return m.Settled(id=id, settled="given back")


@router.post("/{name:queue}/messages", status_code=201, response_model=m.MessageId, responses=documented())
async def put(name: QueueName, body: m.Put, request: Request) -> m.MessageId:
    """Send a message. The answer comes after the pool has stored it. Status 429: the queue is full."""
    gateway = gateway_of(request)
    try:
        put = partial(gateway.client.queue(name).put, from_json(body.value), body.priority, body.delay_s, block=False)
    except UserError as error:
        raise refusal_of(error) from error
    future = await gateway.submit(request.scope[SIZE], lambda on_durable: put(on_durable=on_durable))
    return m.MessageId(id=future.name)


@router.post("/{name:queue}/take", response_model=m.Messages, responses=documented())
async def take(name: QueueName, body: m.Take, request: Request) -> JSONResponse:
    """Take messages. The list is empty if none arrives in `wait_s` seconds. Ack or nack each within `lease_s` seconds."""
    gateway = gateway_of(request)
    leased = gateway.unacknowledged
    if len(leased) + body.count > MAX_MESSAGES:
        raise busy(f"HTTP clients have taken {len(leased)} messages without an ack or nack; ack some of them first")
    try:
        taken = await gateway.client.queue(name, hold_s=math.inf).get_many_async(body.count, body.wait_s)
    except TimeoutError:
        raise unavailable() from None
    if not taken and body.wait_s:
        await gateway.ask("waiting", name)  # raises 503 if no message came because the pool does not answer
    rows = [
        {"id": leased.add(name, message, body.lease_s), "value": _value(message), "attempts": message.attempts}
        for message in taken
    ]
    return JSONResponse({"messages": rows})


@router.get("/{name:queue}", response_model=m.Queue, responses=documented(404))
async def show(name: QueueName, request: Request) -> m.Queue:
    """Show one queue."""
    return await _show(gateway_of(request), name)


@router.post("/{name:queue}", response_model=m.Queue, responses=documented())
async def change(name: QueueName, body: m.Change, request: Request) -> m.Queue:
    """Create a queue, or change it. A setting that the body omits stays as it is."""
    gateway = gateway_of(request)
    await gateway.call(partial(gateway.client.set_queue, name, **body.model_dump(exclude_none=True)))
    return await _show(gateway, name)


@router.delete("/{name:queue}", response_model=m.Removed, responses=documented(404))
async def remove(name: QueueName, request: Request) -> m.Removed:
    """Remove a queue and cancel all of its tasks and messages."""
    gateway = gateway_of(request)
    await _show(gateway, name)
    await gateway.call(gateway.client.remove_queue, name)
    return m.Removed(removed=name)


async def _show(gateway: Gateway, name: str) -> m.Queue:
    row = next((row for row in await gateway.ask("queues") if row["name"] == name), None)
    if row is None:
        raise Refusal(404, "unknown", f"no queue {name!r} exists; GET /v1/queues lists all")
    return m.Queue(**row)


def _value(message: ReceivedMessage) -> Any:
    """Convert a message's value to JSON. If that fails, return an error in its place, so that other messages arrive."""
    try:
        return to_json(message.value)
    except PlesioError as error:
        reason = "the value is too large for JSON" if isinstance(error, TooLarge) else str(error)
        return {"$error": f"{reason}; nack the message and take it with plesio's Python client"}


async def _settle(gateway: Gateway, name: str, id: str, ok: bool, delay_s: float) -> None:
    """Ack a message if `ok`, otherwise nack it. Wait until the pool has stored this. A repeated request changes nothing."""
    if (message := gateway.unacknowledged.get(name, id)) is not None:
        if not message.settled:
            await gateway.call(message.ack if ok else partial(message.nack, delay_s))
        was_held = await gateway.call(_is_accepted, message.wait_settled, ANSWER_S)
        if gateway.unacknowledged.get(name, id) is message:  # after a nack, a client may have taken it again already
            gateway.unacknowledged.remove(id)
        if was_held:
            return
    # Behind a load balancer, the HTTP server of another host may have leased the message.
    number, settle = 0, gateway.client.queue(name)._settle_for_other
    with contextlib.suppress(UserError):  # the second part of the name is too large
        number = id_of(id)
    is_valid = number < 1 << 63 and name_of(number) == id  # a larger number cannot be sent, or means another message
    if not (is_valid and await gateway.call(_is_accepted, settle, number, ok, delay_s, ANSWER_S)):
        reason = f"its lease has ended, it is already acked or nacked, or it was not taken from {name!r} over HTTP"
        raise Refusal(404, "unknown", f"message {id} is not leased: {reason}")


def _is_accepted(settle: Callable[..., None], *args: Any) -> bool:
    try:
        settle(*args)
    except LeaseLost:
        return False
    return True
