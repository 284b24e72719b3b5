"""The route that reports what happens in a pool, as server-sent events.

The events come from the pool's journal. It is read separately for each connected client (a listener), so that slow
listeners need no buffer. An event's id has the number of its batch in the journal, its place in the batch, and the batch's
time. The time tells batches apart that have got the same number after a restored backup.
A listener can send `Last-Event-ID` to continue after that event. If the next event is no longer stored, it gets `missed`.
"""

from __future__ import annotations

import json
import time
from asyncio import sleep
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Annotated, Any

from fastapi import APIRouter, Header, Request
from fastapi.responses import StreamingResponse

from plesio.journal.journal import Journal
from plesio.journal.store import Store
from plesio.journal.urls import store_of
from plesio.pool.core import facts as f
from plesio.pool.core.messages import CLIENT_PREFIX
from plesio.pool.core.options import name_of
from plesio.pool.core.state import POOL, DurablePool
from plesio.web.gateway import Gateway, gateway_of
from plesio.web.problems import Refusal, busy, documented

router = APIRouter(prefix="/v1/events", tags=["events"])
MAX_LISTENERS = 16
POLL_S = 0.1  # the pause between two reads of the journal
COUNTS_S = 1.0  # the shortest time between two `counts` events
ALIVE_S = 15.0  # after this time without an event, the listener gets an SSE comment, to show that the connection works
BATCHES = 16  # how many batches of the journal are read at a time
MESSAGE_LENGTH = 2000  # how many characters of a task's error message an event contains at most
ID = r"^[0-9]{1,15}-[0-9]{1,9}(-[0-9]{1,18})?$"  # with the place 0, the time is that of the batch before

Event = tuple[str, dict[str, Any]]  # (the event's name, its data)
ABOUT = (
    "`task`: a task ended (id, state: done, dead or cancelled; kind and message if it failed). "
    "`worker`: a slot joined or is gone. `counts`: the tasks and messages in each state; at once, then after changes. "
    "`missed`: the pool no longer keeps the events before this one, or its journal has gone back."
)


class Stream(StreamingResponse):
    """A response that consists of server-sent events."""

    media_type = "text/event-stream"

    async def __call__(self, *args: Any) -> None:
        async with aclosing(self.body_iterator):  # type: ignore[type-var]  # so a lost listener stops counting at once
            await super().__call__(*args)


@router.get("", response_class=Stream, responses=documented() | {200: {"description": ABOUT}})
async def events(
    request: Request, last_event_id: Annotated[str | None, Header(pattern=ID)] = None
) -> Stream:
    """Send all events from now on. With the header `Last-Event-ID`, start after the event with this id."""
    gateway = gateway_of(request)
    if gateway.listeners >= MAX_LISTENERS:
        raise busy(f"{MAX_LISTENERS} clients already listen to events; disconnect one of them first")
    since = tuple(map(int, last_event_id.split("-"))) if last_event_id else None
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # otherwise nginx holds the events back
    return Stream(_listen(gateway, request.app.state.folder, since), headers=headers)


async def _listen(gateway: Gateway, folder: Path, since: tuple[int, ...] | None) -> AsyncIterator[str]:
    """Yield events until the listener disconnects."""
    store = store_of(folder)
    gateway.listeners += 1
    try:
        await store.open()
        async for text in _follow(gateway, store, since):
            yield text
    finally:
        gateway.listeners -= 1
        await store.close()


async def _follow(gateway: Gateway, store: Store, since: tuple[int, ...] | None) -> AsyncIterator[str]:
    journal: Journal[Any, DurablePool] = Journal(store, POOL)
    next_seq, skip, stamp = (*since, 0)[:3] if since else await _end_of(journal)
    last_counts: dict[str, Any] = {}
    id = "" if since else f"{next_seq}-0-{stamp}"
    counted_s = sent_s = 0.0
    while True:
        now_s = time.monotonic()
        batches = await journal.since(next_seq - 1, BATCHES)
        if (batches or now_s - counted_s > COUNTS_S) and await _has_changed(journal, next_seq - (not skip), stamp):
            batches, (next_seq, skip, stamp) = [], await _end_of(journal)
            yield _text("missed", {"why": "the pool has a new or a restored journal"}, f"{next_seq}-0-{stamp}")
        if now_s - counted_s > COUNTS_S:
            counted_s = now_s
            with suppress(Refusal):  # if the pool does not answer, try again a second later
                if (counts := await gateway.ask("counts")) != last_counts:
                    last_counts, sent_s = counts, now_s
                    yield _text("counts", counts, id)
                    id = ""
        if batches and batches[0][0] > next_seq:
            yield _text("missed", {"why": "the journal no longer has these events"})
        for seq, unix_s, facts in batches:
            found = [event for fact in facts for event in events_of(fact, unix_s)]
            sent = skip if seq == next_seq else 0
            next_seq, skip, stamp = seq + 1, 0, _stamp(unix_s)
            if len(found) > sent:
                sent_s, id = now_s, ""
                yield "".join(_text(*event, f"{seq}-{n}-{stamp}") for n, event in enumerate(found, 1) if n > sent)
        if not batches:
            await sleep(POLL_S)
        if now_s - sent_s > ALIVE_S:
            sent_s = now_s
            yield ": no news\n\n"


def _stamp(unix_s: float) -> int:
    return int(unix_s * 1000)


async def _stamp_of(journal: Journal[Any, DurablePool], seq: int) -> int:
    """Return the time of a batch in milliseconds; 0 if the journal does not have it."""
    return next((_stamp(unix_s) for number, unix_s, _ in await journal.since(max(0, seq - 1), 1) if number == seq), 0)


async def _end_of(journal: Journal[Any, DurablePool]) -> tuple[int, int, int]:
    """Return the three numbers of the id that follows all events so far."""
    last = await journal.store.last_seq()
    return last + 1, 0, await _stamp_of(journal, last)


async def _has_changed(journal: Journal[Any, DurablePool], seq: int, stamp: int) -> bool:
    """Return whether the journal has lost or replaced a batch that a listener knows. `stamp`: its time, or 0."""
    if found := await _stamp_of(journal, seq):
        return stamp not in (0, found)
    return seq > await journal.store.last_seq()


def _text(event: str, data: dict[str, Any], id: str = "") -> str:
    return f"event: {event}\n{f'id: {id}' + chr(10) if id else ''}data: {json.dumps(data)}\n\n"


def events_of(fact: Any, unix_s: float) -> Iterator[Event]:
    """Yield the events that report a fact of the journal. There is no event for the ack of a message."""
    if isinstance(fact, f.TasksDone) and not fact.slot.startswith(CLIENT_PREFIX):
        for id in fact.ids:
            yield "task", {"id": name_of(id), "state": "done", "at": unix_s}
    elif isinstance(fact, f.TaskDied):
        error = {"kind": fact.kind, "message": fact.message[-MESSAGE_LENGTH:]}
        yield "task", {"id": name_of(fact.id), "state": "dead", "at": unix_s, **error}
    elif isinstance(fact, f.TasksCancelled):
        for id in fact.ids:
            yield "task", {"id": name_of(id), "state": "cancelled", "at": unix_s}
    elif isinstance(fact, f.SlotJoined):
        yield "worker", {"slot": fact.slot, "node": fact.node, "state": "joined", "at": unix_s}
    elif isinstance(fact, f.SlotEnded):
        yield "worker", {"slot": fact.slot, "state": "gone", "reason": fact.reason, "at": unix_s}
