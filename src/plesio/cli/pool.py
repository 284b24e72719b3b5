"""`plesio up`, `plesio worker` and `plesio submit`: start a pool, add workers to it, and submit one call."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from plesio.cli import placers
from plesio.cli.options import (
    POOL,
    AsJson,
    Folder,
    MemoryMb,
    Requires,
    Standby,
    StoreUrl,
    Tags,
    TaskPriority,
    TaskQueue,
    TaskRetries,
    TaskTimeout,
    Tls,
    To,
    TokenFile,
    open_client,
    read_amounts,
    read_kwargs,
    read_value,
)
from plesio.cli.watching import page

LISTEN_HELP = (
    "HOST:PORT to listen on. With 0.0.0.0:7710, other machines can join. Default: 127.0.0.1:7710, or another port if "
    "that is in use. With --hosts or --ray, the default host is 0.0.0.0."
)
HTTP_HELP = (
    "[HOST:]PORT: also serve an HTTP and JSON interface, for programs in other languages. See docs/guides/http.md."
)
IMPORT_HELP = "A module to import once, before the worker joins; all its slots then have it. Repeat for more."
NAME_HELP = "Name of this worker. Of two with one name, the one that connects last stays. Default: from the host's name."
WORKERS_HELP = "How many tasks can run at once on this machine. Default: one per core."
UP_WORKERS_HELP = f"{WORKERS_HELP} With --ray: none."
TOKEN_HELP = "File with the pool's token; created if missing. Default: DIR/token."
ORDER_HELP = "Which task runs next: aging (by priority, which rises while a task waits), priority or fifo."
PLACEMENT_HELP = "Which worker gets a task: rate-aware, least-loaded, power-of-two, or learning (picks one of the three)."
SYNC_HELP = "normal: a power cut can lose the newest tasks. full: it loses none, but is slower. No effect with --store."
ARG_HELP = "Arguments, as JSON or plain words. Write -- before negative numbers."
WAIT_HELP = "Wait for the result and print it. Exits with code 1 if the task fails."
KEY_HELP = "If the queue already has a task with this key, use that task instead of a new one."


class Sync(StrEnum):
    """How a pool writes its journal. A power cut can delete the newest changes with `normal`, but not with `full`."""

    normal = "normal"
    full = "full"


SyncOption = Annotated[Sync, typer.Option(help=SYNC_HELP)]


def up(
    listen: Annotated[str | None, typer.Option(help=LISTEN_HELP)] = None,
    folder: Annotated[Path, typer.Option("--dir", help="Folder for the pool's journal, token and logs.")] = POOL,
    workers: Annotated[int | None, typer.Option(help=UP_WORKERS_HELP, min=0)] = None,
    token_file: Annotated[Path | None, typer.Option(help=TOKEN_HELP)] = None,
    tls: Tls = None,
    sync: SyncOption = Sync.normal,
    store: StoreUrl = None,
    standby: Standby = False,
    memory_mb: MemoryMb = 0,
    tag: Tags = None,
    order: Annotated[str, typer.Option(help=ORDER_HELP)] = "aging",
    placement: Annotated[str, typer.Option(help=PLACEMENT_HELP)] = "rate-aware",
    http: Annotated[str | None, typer.Option(help=HTTP_HELP)] = None,
    web: page.Web = False,
    web_listen: page.WebListen = None,
    hosts: placers.Hosts = None,
    ssh: placers.Ssh = None,
    hosts_python: placers.HostsPython = None,
    ray: placers.RayWorkers = None,
    gpus_per_worker: placers.GpusPerWorker = 0.0,
    worker_tls: placers.WorkerTls = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the pool's address as one JSON object.")] = False,
) -> None:
    """Start a pool that runs tasks, until Ctrl-C.

    On Ctrl-C or SIGTERM, tasks that run on this machine get 30 s to finish. Workers that have joined go on with theirs.
    Waiting tasks are kept until the pool is started again.
    Example: plesio up --listen 0.0.0.0:7710 --workers 4
    """
    from plesio.cli.pool_processes import serve

    placing = placers.PlacerOptions(ray, gpus_per_worker, hosts, ssh, hosts_python, worker_tls)
    serve(
        listen, folder, workers, token_file, tls, sync.value, store, standby, memory_mb, tag, order, placement, http,
        as_json, placing, page.listen(web, web_listen),
    )  # fmt: skip


def worker(
    address: Annotated[str, typer.Option("--join", help="HOST:PORT of the pool; with a standby, HOST:PORT,HOST:PORT.")],
    token_file: Annotated[Path, typer.Option(help="A copy of the pool's token file.")],
    slots: Annotated[int | None, typer.Option(help=WORKERS_HELP, min=1)] = None,
    tag: Tags = None,
    name: Annotated[str | None, typer.Option(help=NAME_HELP)] = None,
    memory_mb: MemoryMb = 0,
    tls: Tls = None,
    module: Annotated[list[str] | None, typer.Option("--import", help=IMPORT_HELP)] = None,
    runs: Annotated[Path, typer.Option(help="Folder for the logs.")] = Path("runs"),
) -> None:
    """Run tasks for a pool on another machine, until Ctrl-C.

    On Ctrl-C or SIGTERM (a preemption notice), running tasks get 30 s to finish.
    With systemd, set KillMode=mixed, or the signal also ends the programs that tasks have started.
    Example: plesio worker --join trainer:7710 --token-file token --slots 4 --tag gpu=1
    """
    from plesio.cli.pool_processes import join

    join(address, token_file, slots, tag, name, memory_mb, tls, module or [], runs)


def submit(
    fn: Annotated[str, typer.Argument(help="package.module:function, or path/to/script.py:function.")],
    arg: Annotated[list[str] | None, typer.Argument(help=ARG_HELP)] = None,
    kwargs: Annotated[str, typer.Option(help="Keyword arguments, as a JSON object.")] = "{}",
    queue: TaskQueue = None,
    priority: TaskPriority = None,
    key: Annotated[str, typer.Option(help=KEY_HELP)] = "",
    delay_s: Annotated[float, typer.Option(help="Seconds to wait before the task can start.", min=0)] = 0.0,
    timeout_s: TaskTimeout = None,
    retries: TaskRetries = None,
    require: Requires = None,
    wait: Annotated[bool, typer.Option("--wait", help=WAIT_HELP)] = False,
    to: To = None,
    token_file: TokenFile = None,
    tls: Tls = None,
    folder: Folder = POOL,
    as_json: AsJson = False,
) -> None:
    """Call a function on a worker of a pool.

    Prints the task's name as soon as the task is on disk. With --wait, prints the result instead.
    Example: plesio submit --wait math:gcd 12 18
    """
    from plesio.cli import submit as submitting

    args, requires = [read_value(word) for word in arg or []], read_amounts(require, "--require")
    options = {
        "kwargs": read_kwargs(kwargs), "queue": queue, "priority": priority, "key": key, "delay_s": delay_s,
        "timeout_s": timeout_s, "retries": retries, "requires": requires or None,
    }  # fmt: skip
    with open_client(to, token_file, tls, folder) as client:
        succeeded = submitting.submit(client, fn, args, options, wait, as_json)
    if not succeeded:
        raise typer.Exit(1)
