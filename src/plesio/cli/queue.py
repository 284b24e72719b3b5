"""`plesio queue`: put messages into the queues of a pool, take them out, and change a queue's settings."""

from __future__ import annotations

import json
import math
import sys
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from plesio.cli import tasks
from plesio.cli.options import POOL, AsJson, Folder, Tls, To, TokenFile, open_client, pool_command, read_value
from plesio.cli.output import print_json, say, show_record, show_rows
from plesio.errors import CannotSend, LeaseLost, UserError, WireError
from plesio.pool.core.options import DEFAULT_QUEUE

if TYPE_CHECKING:
    from plesio.pool.client import Client

app = typer.Typer(
    help="Put messages into queues and take them out; limit, pause, drain and remove queues.", no_args_is_help=True
)
app.command(name="ls")(tasks.queues)

VALUE_HELP = "Messages, as JSON or plain words. Default: read one from each line of stdin."
POLL_S, SAY_S = 0.1, 3.0
MANY = 1000  # how many messages `get --count 0` requests at a time
Name = Annotated[str, typer.Argument(help="Name of the queue.")]
Capacity = Annotated[
    int | None, typer.Option(help="How many tasks can wait in the queue. Clients that submit more must wait.", min=1)
]
Rate = Annotated[float | None, typer.Option(help="How many tasks can start in a second. 0: no limit.", min=0)]


@app.command(name="set")
def set_(
    name: Name, capacity: Capacity = None, rate_per_s: Rate = None, to: To = None, token_file: TokenFile = None,
    tls: Tls = None, folder: Folder = POOL, as_json: AsJson = False,
) -> None:  # fmt: skip
    """Set a queue's limits, and create the queue if it is new. Limits that you do not name stay as they are."""
    changes = {"capacity": capacity, "rate_per_s": rate_per_s}
    changes = {key: value for key, value in changes.items() if value is not None}
    if not changes:
        raise UserError("there is nothing to set; add --capacity or --rate-per-s")
    with open_client(to, token_file, tls, folder) as client:
        _change(client, name, changes, as_json)


@app.command()
@pool_command
def pause(client: Client, name: Name, as_json: AsJson = False) -> None:
    """Start no more tasks of a queue until `plesio queue resume`.

    Running tasks continue, and clients can submit new ones.
    """
    if name != DEFAULT_QUEUE:  # the pool may not have used this one yet
        _row(client, name)
    _change(client, name, {"paused": True}, as_json)


@app.command()
@pool_command
def resume(client: Client, name: Name, as_json: AsJson = False) -> None:
    """Start tasks of a paused queue again."""
    _row(client, name)
    _change(client, name, {"paused": False}, as_json)


@app.command()
@pool_command
def drain(
    client: Client,
    name: Name,
    timeout_s: Annotated[float, typer.Option(help="Exit with code 1 after this time. 0: no limit.", min=0)] = 0.0,
    as_json: AsJson = False,
) -> None:
    """Wait until a queue has no waiting and no running tasks. Clients can still submit more tasks."""
    until_s, say_s = time.monotonic() + timeout_s, time.monotonic() + SAY_S
    while (row := _row(client, name))["waiting"] or row["running"]:
        if time.monotonic() >= say_s:
            say_s = math.inf
            say(f"waiting until workers or receivers empty {name!r}: {row['waiting']} entries wait, {row['running']} run")
        if row["paused"] and not row["running"]:
            raise UserError(
                f"queue {name!r} is paused with {row['waiting']} tasks in it; continue it with "
                f"`plesio queue resume {name}`"
            )
        if timeout_s and time.monotonic() > until_s:
            raise WireError(
                f"queue {name!r} is not empty after {timeout_s:g} s: {row['waiting']} tasks wait, {row['running']} run"
            )
        time.sleep(POLL_S)
    show_rows("queues", [row], tasks.QUEUE, as_json)


@app.command()
@pool_command
def rm(
    client: Client,
    name: Name,
    force: Annotated[bool, typer.Option("--force", help="Remove it even if it has tasks, and cancel them.")] = False,
    as_json: AsJson = False,
) -> None:
    """Remove a queue."""
    row = _row(client, name)
    held = row["waiting"] + row["running"]
    if held and not force:
        raise UserError(
            f"queue {name!r} holds {held} tasks or messages; cancel them with --force, or wait until workers or receivers "
            f"have finished them, with `plesio queue drain {name}`"
        )
    client.remove_queue(name)
    record = {"removed": name, "cancelled": held}
    topic, _, subscription = name.rpartition("/")
    if topic and subscription in client.ask("subscriptions", topic):
        mend = f"client.topic({topic!r}).unsubscribe({subscription!r})"
        record["note"] = f"the subscription remains, so the topic's next message creates the queue again; end it with {mend}"
    show_record(record, as_json)


@app.command()
@pool_command
def put(
    client: Client,
    name: Name,
    value: Annotated[list[str] | None, typer.Argument(help=VALUE_HELP)] = None,
    priority: Annotated[int, typer.Option(help="Messages with a higher priority are taken first.")] = 0,
    as_json: AsJson = False,
) -> None:
    """Put messages into a queue. Returns when they are on disk.

    Example: seq 100 | plesio queue put work
    """
    words = value if value else (line.rstrip("\n") for line in sys.stdin)
    queue = client.queue(name)
    sent, broken = [], 0
    for word in words:
        try:
            sent.append(queue.put(message := read_value(word), priority))
        except CannotSend as error:
            for future in sent:
                future.result()
            raise UserError(f"message {len(sent) + 1}: {error}. The queue has the {len(sent)} messages before it") from error
        broken += isinstance(message, str) and word.startswith("{")
    for future in sent:
        future.result()
    if broken:
        say(f"some messages ({broken}) begin like a JSON object, but the queue has them as text; check their syntax")
    show_record({"queue": name, "put": len(sent)}, as_json)


@app.command()
@pool_command
def get(
    client: Client,
    name: Name,
    count: Annotated[int, typer.Option("--count", "-n", help="How many messages to take at most. 0: all.", min=0)] = 1,
    timeout_s: Annotated[float, typer.Option(help="Seconds to wait for the first message.", min=0)] = 0.0,
    as_json: AsJson = False,
) -> None:
    """Take messages out of a queue and print each as a line of JSON.

    The queue deletes a message after it is printed, so an interruption loses no message.
    Do not pipe the output into `head`: the queue also deletes messages that `head` does not show. Use -n instead.
    Exits with code 1 if the queue is empty.
    """
    from plesio.cli.submit import plain

    if sys.stdout is None:
        raise UserError("the standard output is closed, so the messages would be lost; redirect it to a file")
    taken, queue = 0, client.queue(name)
    try:
        while (not count or taken < count) and (messages := queue.get_many(count - taken if count else MANY, timeout_s)):
            for message in messages:
                text = json.dumps(plain(message.value))
                print((", " if taken else '{"messages": [') + text if as_json else f"{text}\n", end="", flush=True)
                taken += 1
            try:
                queue.ack_many(messages, wait=True)
            except LeaseLost:
                say("warning: the pool has requeued some of these messages before their ack arrived; it delivers them again")
            timeout_s = 0.0
    finally:
        if as_json and taken:
            print("]}", flush=True)
    if not taken:
        if as_json:
            print_json({"messages": []})
        else:
            print(f"plesio: no message is ready in the queue {name!r}; `plesio queue ls` lists the queues", file=sys.stderr)
        raise typer.Exit(1)


@app.command()
@pool_command
def peek(
    client: Client,
    name: Name,
    count: Annotated[int, typer.Option("--count", "-n", help="How many messages to print at most.", min=1)] = 10,
    as_json: AsJson = False,
) -> None:
    """Print the next messages of a queue without taking them out."""
    from plesio.cli.submit import plain

    values = [plain(value) for value in client.queue(name).peek(count)]
    if not values:
        _row(client, name)  # refuses an unknown name
    if as_json:
        print_json({"messages": values})
    else:
        print("\n".join(map(json.dumps, values)))


def _change(client: Client, name: str, changes: dict[str, Any], as_json: bool) -> None:
    client.set_queue(name, **changes)
    show_rows("queues", [_row(client, name)], tasks.QUEUE, as_json)


def _row(client: Client, name: str) -> dict[str, Any]:
    rows: list[dict[str, Any]] = client.ask("queues")
    for row in rows:
        if row["name"] == name:
            return row
    raise UserError(f"queue {name!r} does not exist; the pool has: {', '.join(row['name'] for row in rows) or 'none'}")
