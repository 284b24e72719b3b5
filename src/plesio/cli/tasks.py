"""`plesio tasks` and `plesio locks`: show the tasks, workers, queues and locks of a pool; cancel and retry tasks."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Any

import typer

from plesio.cli.options import AsJson, pool_command
from plesio.cli.output import print_json, say, show_record, show_rows
from plesio.errors import UserError
from plesio.pool.core.options import MESSAGE

if TYPE_CHECKING:
    from plesio.pool.client import Client

app = typer.Typer(help="List, show, cancel and retry the tasks of a pool.", no_args_is_help=True)

TASK = ("id", "state", "fn", "queue", "worker", "kind", "message")
WORKER = ("slot", "node", "connected", "tasks", "tags", "speed")
QUEUE = ("name", "waiting", "running", "paused", "rate_per_s", "capacity")
LOCK = ("kind", "name", "value", "holders", "waiting")
STATES = ("waiting", "ready", "leased", "done", "dead", "cancelled")
NOT_RETRIABLE = (
    "Either another task now has the same key, or they need a freed value or a failed task that you did not name. "
    "`plesio tasks show NAME` lists the tasks that a task needs"
)
MOST_SHOWN_BYTES = 1 << 20  # `plesio tasks show` does not print a larger result
Names = Annotated[list[str], typer.Argument(help="Names of tasks, e.g. 3-17.")]


def _check_state(state: str) -> str:
    if state and state not in STATES:
        raise UserError(f"--state {state!r} is not one of {', '.join(STATES)}")
    return state


State = Annotated[str, typer.Option(callback=_check_state, help=f"Show only tasks in this state: {', '.join(STATES)}.")]


@app.command()
@pool_command
def ls(client: Client, state: State = "", as_json: AsJson = False) -> None:
    """List the newest 200 tasks."""
    show_rows("tasks", client.ask("tasks", state), TASK, as_json)


@app.command()
@pool_command
def dead(client: Client, as_json: AsJson = False) -> None:
    """List the newest 200 dead letters: tasks that failed and have no retries left."""
    from plesio.pool.queries import MAX_ROWS

    rows = client.ask("tasks", "dead")
    show_rows("tasks", rows, TASK, as_json)
    if len(rows) == MAX_ROWS:
        say(f"these are only the newest {MAX_ROWS}; `plesio tasks retry --all` also retries older ones")


@app.command()
@pool_command
def show(
    client: Client, name: Annotated[str, typer.Argument(help="Name of a task, e.g. 3-17.")], as_json: AsJson = False
) -> None:
    """Show everything that the pool knows about one task, and its result if it is done."""
    from plesio.cli.submit import plain

    row = client.ask("task", name)
    if row["state"] == "done" and row["fn"] != MESSAGE and row["result_bytes"] <= MOST_SHOWN_BYTES:
        row["result"] = plain(client.follow([name])[0].result(10.0))
    elif row["state"] == "leased" and (progress := client.follow([name])[0].progress()) is not None:
        row["progress"] = progress
    for key in () if as_json else row.keys() & {"result", "progress"}:
        row[key] = row[key] if isinstance(row[key], str) else json.dumps(row[key], ensure_ascii=False)
    show_record(row, as_json)


@app.command()
@pool_command
def cancel(client: Client, names: Names, as_json: AsJson = False) -> None:
    """Cancel tasks that wait or run. Tasks that have ended do not change."""
    _rows(client, names)
    client.cancel(names)
    show_rows("tasks", _rows(client, names), TASK, as_json)


@app.command()
@pool_command
def retry(
    client: Client,
    names: Annotated[list[str] | None, typer.Argument(help="Names of tasks, e.g. 3-17.")] = None,
    every: Annotated[bool, typer.Option("--all", help="Retry all dead letters, except those of maps and runs.")] = False,
    matching: Annotated[str, typer.Option(help="Like --all, but only if the function or error contains this text.")] = "",
    as_json: AsJson = False,
) -> None:
    """Retry dead letters: tasks that failed and have no retries left. They use the present content of their files.

    A worker still searches the submitting program's folders first, even if these belong to a former release.
    Exits with code 1 if --all or --matching selects a task that cannot run again.
    """
    if bool(names) == (every or bool(matching)):
        raise UserError("either name the tasks, or select them with --all or --matching; see `plesio tasks dead`")
    if not names:
        _retry_all(client, matching, as_json)
        return
    rows = _rows(client, names)
    for row in rows:
        if row["state"] != "dead":
            raise UserError(
                f"task {row['id']} is {row['state']}; only dead letters can be retried; list them with `plesio tasks dead`"
            )
    retriable = client.ask("retriable", json.dumps([row["id"] for row in rows]))
    if left := [row["id"] for row in rows if row["id"] not in retriable]:
        raise UserError(f"nothing was retried. These tasks cannot run again: {', '.join(left)}. {NOT_RETRIABLE}")
    client.retry(names)
    show_rows("tasks", _rows(client, names), TASK, as_json)


def _retry_all(client: Client, matching: str, as_json: bool) -> None:
    found = client.ask("dead", matching)
    client.retry(found["names"])
    client.ask("counts")  # the pool answers after it has stored the retries
    if as_json:
        print_json({"retried": len(found["names"]), "left": found["others"]})
    say(f"dead letters retried: {len(found['names']):,}")
    if found["others"]:
        say(f"dead letters left: {found['others']:,}; {NOT_RETRIABLE}")
        raise typer.Exit(1)


@app.command()
@pool_command
def counts(client: Client, as_json: AsJson = False) -> None:
    """Show how many tasks wait, how many run, and how many have ended so far with each outcome."""
    show_record(client.ask("counts"), as_json)


@app.command()
@pool_command
def workers(client: Client, as_json: AsJson = False) -> None:
    """List the slots of all workers. A slot runs one plain task at a time, or many coroutines or threads."""
    show_rows("workers", client.ask("workers"), WORKER, as_json)


@app.command()
@pool_command
def queues(client: Client, as_json: AsJson = False) -> None:
    """List the queues. `plesio queue` changes them."""
    show_rows("queues", client.ask("queues"), QUEUE, as_json)


@pool_command
def locks(client: Client, as_json: AsJson = False) -> None:
    """List the locks of a pool, with their holders and waiting clients.

    Also lists semaphores, counters, events and barriers. Prints at most 200 rows.
    Example: plesio locks --json
    """
    rows = client.ask("locks")
    if not as_json:
        rows = [row | {side: list(map(_claim, row[side])) for side in ("holders", "waiting")} for row in rows]
    show_rows("locks", rows, LOCK, as_json)


def _rows(client: Client, names: list[str]) -> list[dict[str, Any]]:
    """Return the current state of each task. Raises UserError if a task is unknown."""
    return [client.ask("task", name) for name in dict.fromkeys(names)]


def _claim(claim: dict[str, Any]) -> str:
    token = f" token {claim['token']}" if "token" in claim else ""
    shared = " shared" if claim["shared"] else ""
    return f"[client {claim['client']}, {claim['owner']}{token}{shared}]"
