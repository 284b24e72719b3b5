"""`plesio metrics` and `plesio rabbitmq`: processes that connect plesio to Prometheus and to RabbitMQ."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from plesio import extras
from plesio.cli.options import (
    POOL,
    Folder,
    Requires,
    TaskPriority,
    TaskQueue,
    TaskRetries,
    TaskTimeout,
    Tls,
    To,
    TokenFile,
    check_local,
    client_maker,
    missing_token,
    pool_command,
    read_address,
    read_amounts,
)
from plesio.cli.output import say
from plesio.errors import UserError, WireError

if TYPE_CHECKING:
    from plesio.metrics.exporter import Exporter
    from plesio.pool.client import Client

metrics = typer.Typer(no_args_is_help=True, help="Serve /metrics for Prometheus.")
Listen = Annotated[str, typer.Option(help="HOST:PORT for /metrics. Reading it needs no token.")]
RUNS_HELP = "A folder of runs, the folder of one run, or HOST:PORT of a run."
FN_HELP = "package.module:function, or path/to/script.py:function. It gets the body of one message."
URL_HELP = "The broker. Put a URL with a password into the variable PLESIO_AMQP_URL, which other users cannot see."
REPLY_TO_HELP = "Obey a message's reply_to if it matches this pattern, e.g. 'amq.*'."
REPEATS_HELP = "Accept messages without a message_id. After a crash, they can become two tasks."
WINDOW_HELP = "How many messages can be in progress. The others stay in the broker."


@contextlib.contextmanager
def _exporting(listen: str) -> Iterator[Exporter]:
    extras.require("plesio metrics", "metrics", "prometheus_client")
    from plesio.metrics.exporter import Exporter

    exporter = Exporter(say)
    with contextlib.suppress(KeyboardInterrupt):
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        exporter.listen(*read_address(listen, "--listen"))
        yield exporter


@metrics.command()
def pool(
    listen: Listen = "127.0.0.1:7790", to: To = None, token_file: TokenFile = None, tls: Tls = None, folder: Folder = POOL
) -> None:
    """Serve the metrics of a pool, until Ctrl-C.

    Example: plesio metrics pool --listen 0.0.0.0:7790
    """
    from plesio.pool.address import running_pool
    from plesio.pool.client.embedded import attach

    def local() -> Client:
        if running_pool(folder) is None:
            raise WireError(f"no pool runs in {folder}; start one with `plesio up --dir {folder}`, or name one with --to")
        return attach(folder)

    check_local(folder)
    connect = client_maker(to, token_file, tls, "--to", local)
    with _exporting(listen) as exporter:
        exporter.watch_pool(connect)


@metrics.command()
def runs(
    target: Annotated[str, typer.Argument(help=RUNS_HELP)] = "runs",
    listen: Listen = "127.0.0.1:7791",
    token_file: Annotated[Path | None, typer.Option(help="The run's token file. Needed with HOST:PORT.")] = None,
    tls: Tls = None,
) -> None:
    """Serve the metrics of training runs, until Ctrl-C.

    Example: plesio metrics runs --listen 0.0.0.0:7791
    """
    from plesio.training.viewer import Target
    from plesio.wire.tls import load
    from plesio.wire.token_file import read

    if Path(target).is_dir() or ":" not in target:
        if (Path(target) / "lock").exists() and (Path(target) / "logs").is_dir():
            raise UserError(f"{target} is the folder of a pool; for the pool's runs, use the folder {Path(target) / 'runs'}")
        with _exporting(listen) as exporter:
            exporter.watch_folder(Path(target))
        return
    host, port = read_address(target, "the run")
    if token_file is None:
        raise missing_token(f"the run at {target}")
    run = Target(host, port, read(token_file), load(tls) if tls else None)
    with _exporting(listen) as exporter:
        exporter.watch_run(target, run)


@pool_command
def rabbitmq(
    client: Client,
    source: Annotated[str, typer.Argument(help="The RabbitMQ queue to consume.")],
    fn: Annotated[str, typer.Argument(help=FN_HELP)],
    url: Annotated[str, typer.Option(help=URL_HELP, envvar="PLESIO_AMQP_URL")] = "amqp://localhost",
    replies: Annotated[str, typer.Option(help="RabbitMQ queue for replies. Default: SOURCE.replies.")] = "",
    failed: Annotated[str, typer.Option(help="RabbitMQ queue for failed messages. Default: SOURCE.failed.")] = "",
    reply_to: Annotated[str, typer.Option(help=REPLY_TO_HELP)] = "",
    raw: Annotated[bool, typer.Option("--raw", help="Pass the body as bytes, and do not read it as JSON.")] = False,
    allow_repeats: Annotated[bool, typer.Option("--allow-repeats", help=REPEATS_HELP)] = False,
    window: Annotated[int, typer.Option(help=WINDOW_HELP, min=1, max=10_000)] = 256,
    queue: TaskQueue = None,
    priority: TaskPriority = None,
    timeout_s: TaskTimeout = None,
    retries: TaskRetries = None,
    require: Requires = None,
) -> None:
    """Call a function on a pool for each message of a RabbitMQ queue, until Ctrl-C.

    A message is acked after the pool has stored its result and the broker has stored its reply.
    Example: plesio rabbitmq orders shop:total
    """
    extras.require("plesio rabbitmq", "rabbitmq", "pika")
    from plesio.ingress.rabbitmq import RabbitIngress, read_url
    from plesio.ingress.route import IngressRoute
    from plesio.pool.client.functions import from_anywhere, name_of

    options = {"queue": queue, "priority": priority, "timeout_s": timeout_s, "retries": retries}
    route = IngressRoute(
        source=source, fn=from_anywhere(name_of(fn)), replies=replies or f"{source}.replies",
        failed=failed or f"{source}.failed", reply_to=reply_to, raw=raw, allow_repeats=allow_repeats, window=window,
        options=options | {"requires": read_amounts(require, "--require") or None},
    )  # fmt: skip
    route.check()
    ingress = RabbitIngress(route, read_url(url), say)

    def stop(number: int, _: object) -> None:
        ingress.stopping = True
        signal.signal(number, signal.SIG_DFL)
        say("closing the connection to the broker; a second Ctrl-C ends the ingress at once, and loses nothing")

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    try:
        ingress.run(client)
    finally:
        client.close(keep_results=True)
