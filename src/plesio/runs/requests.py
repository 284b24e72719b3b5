"""Start, list, show, stop, resume and fetch the training runs of a pool, for a user's commands."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from plesio import permissions
from plesio.errors import TaskFailed, UserError, WireError
from plesio.pool.client import Client, Future
from plesio.pool.core.failures import RAISED
from plesio.processes import logs
from plesio.processes.launcher import MODULE
from plesio.runs import code
from plesio.runs.run_task import LEAVE_S
from plesio.runs.storage import CHUNK_BYTES, OWN_SLOT, PRIVATE, QUEUE, RECORD, REQUESTS, Record, error_text, write_whole
from plesio.training.config_checks import check_config, check_index
from plesio.training.core.spec import RunSpec, encode_spec

ANSWER_S = 60.0
SLOWEST_BYTES_PER_S = 10_000  # a request may take longer by the time that its data need at this speed
Row = dict[str, Any]  # the state and progress of a run, as `storage.show` returns them
ENDED = ("finished", "failed", "stopped")
STATES = {"done": "finished", "dead": "failed", "cancelled": "stopped", "ready": "waiting", "waiting": "waiting"}
# Any member can choose the files that `fetch` gets. Other names could be code, or lead plesio to another folder or database.
FETCHED = re.compile(
    r"[\w.-]+\.safetensors(\.index\.json)?|frozen\.digest|(generation_|inner_)?config(-\d+)?\.json|report\.html|follow-token"
    r"|(run|progress|summary|trace|follow|fragments)\.json|(events|metrics|followers|spans|spans\.1)\.jsonl"
    r"|journal\.db(-wal|-shm)?|logs/[\w.-]+\.log(\.1|\.error)?"
)
# `fetch` skips these files without a warning.
UNNEEDED = re.compile(r"pooled\.json|run\.lock|synchronizer-token|.*\.(tmp|part|\d+|log\.\w+)")


def start(
    client: Client, spec: RunSpec, priority: int, requires: dict[str, float], token: str, say: Callable[[str], None]
) -> Future:
    """Submit a run with the code in the current folder. The Future's result is the run's final state.

    `token` is the pool's token; its file is never sent. `say` gets a line for each secret that is left out.
    """
    check_host(client)
    root, script = Path.cwd().resolve(), spec.script
    if script.startswith(MODULE):
        parts = script.removeprefix(MODULE).split(".")
        inside = any((root / path).exists() for path in (parts[0], f"{parts[0]}.py"))
    else:
        inside = Path(script).is_relative_to(root)
        script = Path(script).relative_to(root).as_posix() if inside else script
    if not inside:
        raise UserError(
            f"the script {script} is not in {root}, which is sent to the pool; start the run in the folder of its code"
        )
    digest, data = code.pack(root, token, say)
    if not ask(client, "has_code", digest):
        ask(client, "save_code", digest, data, size_bytes=len(data))
    relative = msgspec.structs.replace(spec, script=script)
    record = Record(run=spec.run, learners=spec.learners, priority=priority, requires=requires, digest=digest)
    ask(client, "add", msgspec.to_builtins(record), encode_spec(relative))
    return host(client, spec.run, priority)


def host(client: Client, run: str, priority: int) -> Future:
    """Submit the task that supervises a run. A resumed run continues after its last commit."""
    function = "plesio.runs.run_task:host_run"
    future = submit_once(client, f"run {run}", function, run, priority=priority, requires=OWN_SLOT, yields_s=LEAVE_S)
    ask(client, "set_task", run, future.name)
    return future


def submit_once(client: Client, key: str, function: str, argument: Any, **options: Any) -> Future:
    """Submit a task with a key. If the pool has such a task, return that one: cancelling a duplicate would not stop it."""
    future = client.submit(function, argument, queue=QUEUE, key=key, **options)
    client.flush()
    original = client.follow_key(key, QUEUE)
    if original is None or original.id == future.id:
        return future
    future.mark_handled()
    return original


def resume(client: Client, run: str) -> Future:
    """Resume a run that was stopped or has failed. Raises UserError if the run has finished, still runs or waits."""
    row = show(client, run)
    if row["state"] in ("finished", "running", "waiting") or (row["state"] == "submitted" and row["task"]):
        raise UserError(f"run {run} is {row['state']}; only a run that was stopped or has failed can be resumed")
    return host(client, run, row["priority"])


def check_host(client: Client) -> None:
    """Raise UserError if the pool cannot host runs. Slots that are still starting cause no error."""
    if client.ask("embedded"):
        raise UserError("this pool cannot host training runs; use a pool that `plesio up` has started")
    if client.ask("shared"):
        raise UserError(
            "a pool with --store cannot host training runs, because their files would be lost with one machine; "
            "use `plesio run --store URL` without --on, or a pool without --store"
        )


def ask(client: Client, function: str, *args: Any, size_bytes: int = 0) -> Any:
    """Run a coroutine of storage.py on the pool. Raises UserError if it fails, and WireError if the pool cannot run it.

    `size_bytes`: the size of its arguments and its result, which need time on a slow link.
    """
    future = client.submit(f"plesio.runs.storage:{function}", *args, queue=REQUESTS, requires=OWN_SLOT, priority=1000)
    error = future.exception(ANSWER_S + size_bytes / SLOWEST_BYTES_PER_S)
    if isinstance(error, TaskFailed) and error.kind != RAISED:
        raise WireError(f"the pool could not handle the request {function!r}: {error_text(error)}; try again")
    if error is not None:
        raise UserError(error_text(error))
    return future.result()


def rows(client: Client) -> list[Row]:
    """Return the state and progress of all runs."""
    check_host(client)
    return [_with_state(client, row) for row in ask(client, "rows")]


def show(client: Client, run: str) -> Row:
    """Return the state and progress of a run. Raises UserError if the run does not exist."""
    check_host(client)
    return _with_state(client, ask(client, "show", run))


def _with_state(client: Client, row: Row) -> Row:
    """Update the row's state from the run's task. The stored state is outdated if the run's supervisor was killed."""
    if row["state"] in ("running", "submitted") and row["task"]:
        try:
            task = client.ask("task", row["task"])
        except UserError:
            task = {"state": "forgotten"}
        if (state := task["state"]) == "dead":
            row["error"] = error_text(TaskFailed(task["kind"], task["message"]))
        row["state"] = STATES.get(state, row["state"])
        if state == "cancelled" and row["hosted"]:
            row["state"] = "stopping"
    return row


def stop(client: Client, run: str) -> None:
    """Stop a run. The run first commits its finished work. Raises UserError if it has already ended."""
    row = show(client, run)
    if row["state"] in ENDED:
        raise UserError(f"run {run} cannot be stopped: it is already {row['state']}")
    client.cancel([row["task"]])


def fetch(client: Client, run: str, into: Path, on_file: Callable[[str, int], None]) -> int:
    """Copy a run's folder from the pool to `into`, and return its size in bytes.

    Raises UserError if the run does not exist, or if `into` has a run's files. After an error, it deletes the copied files.
    `on_file`: called with the name and the size of each file before it is copied.
    The copy always gets the file RECORD, so that `plesio resume` refuses to run its script.
    That record names no run, so a pool does not take the copy for one of its own runs.
    """
    check_host(client)
    total, copied, files = 0, list[Path](), ask(client, "files", run)
    permissions.make_folder(into)
    if found := _run_files(into):
        raise UserError(f"{found[0]} exists already, so the copy could mix two runs; choose a new folder with --out")
    try:
        write_whole(into / RECORD, msgspec.json.encode(Record(run="", learners=0)))
        for name, size in files:
            path = (into / name).resolve()
            if not path.parent.is_relative_to(into.resolve()):
                raise UserError(f"the pool sent {name!r}, which is outside of the run's folder; nothing is copied")
            if FETCHED.fullmatch(name):
                on_file(name, size)
                copied.append(path)  # before the copy, so that Ctrl-C cannot leave run.json without RECORD
                total += _copy_file(client, run, name, size, path)
            elif not UNNEEDED.fullmatch(name):
                logs.warn(f"{name!r} is not copied, because a run writes no such file")
    except BaseException:
        for path in [*copied, into / RECORD]:
            path.unlink(missing_ok=True)
        raise
    return total


def _run_files(folder: Path) -> list[Path]:
    paths = sorted([*folder.iterdir(), *folder.glob("logs/*")])
    return [path for path in paths if path.name == RECORD or FETCHED.fullmatch(path.relative_to(folder).as_posix())]


def _copy_file(client: Client, run: str, name: str, size_bytes: int, path: Path) -> int:
    """Copy one file to `path`, and return its size. Skip a file that the run has deleted, such as an old snapshot."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.part")
    temporary.unlink(missing_ok=True)
    temporary.touch(0o600 if code.SECRET_NAME.fullmatch(path.name) or name in PRIVATE else permissions.mode_of(path))
    try:
        with temporary.open("wb") as file:
            for offset in range(0, max(1, size_bytes), CHUNK_BYTES):
                count = min(size_bytes - offset, CHUNK_BYTES)
                file.write(ask(client, "read_chunk", run, name, offset, size_bytes=count)[:count])
        if name.endswith(".index.json"):
            check_index(name, temporary.read_bytes())
        elif "config" in name and name.endswith(".json"):
            check_config(name, temporary.read_bytes())
        return temporary.replace(path).stat().st_size
    except UserError:
        if name in dict(ask(client, "files", run)):
            raise
        logs.warn(f"{name} is not copied, because the run has just deleted it; stop the run to get a complete copy")
        return 0
    finally:
        temporary.unlink(missing_ok=True)
