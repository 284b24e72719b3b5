"""The `plesio` command: reads options and calls the module that does the work. Heavy imports stay inside functions."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import typer

from plesio import extras
from plesio.cli import bench, codecs, follow, map, pool, queue, scripts, serve, services, tasks
from plesio.cli import runs as pool_runs
from plesio.cli.demo.command import demo
from plesio.cli.options import (
    RANKS_HELP,
    SHORT_HELP,
    TLS_HELP,
    AsJson,
    OwnRanks,
    StoreUrl,
    SynchronizerToken,
    Tls,
    check_local,
    check_region,
    read_address,
    read_every,
)
from plesio.cli.output import print_json, say
from plesio.cli.planning import plan, simulate
from plesio.cli.scripts import ScriptCommand
from plesio.cli.watching import commands as watching
from plesio.cli.watching import page
from plesio.errors import PlesioError, UserError
from plesio.processes.terminal import queued_stderr, stop_on_hangup
from plesio.version import VERSION
from plesio.wire.addresses import is_loopback

app = typer.Typer(no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False, context_settings=SHORT_HELP)
LISTEN_HELP = "HOST:PORT for the coordinator; the synchronizer takes PORT + 1. With 0.0.0.0:7700, other machines can join."
STRATEGY_HELP = (
    "When learners exchange their work; `plesio strategies` lists all. With settings: 'decoupled(every=16, k=2)'. To change "
    "it during the run: 'sync until tokens=200k; decoupled'. From a file: plan.toml or plan.py:NAME. "
    "'auto' measures the script, and lets `plesio plan` choose."
)
CODEC_HELP = (
    "Codec for changes of the model; `plesio codecs` lists plesio's own. Default: int8, or int4 if other machines can join; "
    "for strategies that send gradients, none."
)
EVERY_HELP = "Local steps between two pushes. 'auto': steps and codec follow the link. Default: see `plesio strategies`."
TOTAL_HELP = "How many learners all machines will have together. An IterableDataset is divided into this many parts."
START_HELP = "Synchronous rounds before the local steps. By default, the strategies decoupled and streaming take up to 60."
TENSORBOARD_HELP = "Write TensorBoard event files to RUN/tensorboard. Needs `pip install 'plesio\\[tensorboard]'`."
KEEP_HELP = "How many of the newest snapshots to keep. A few older ones, spread over the run, are also kept."
TOKEN_HELP = "File with the run's token; created if missing. Default with --listen: RUN/token."
ON_HELP = "Run the learners on a pool: its HOST:PORT (with its --token-file), or its folder on this machine."
SLOW_HELP = "For experiments: 'learner-2=3' makes learner-2 three times slower."
CHAOS_HELP = "For experiments: inject faults, e.g. 'kill learner-1 at 30s; kill coordinator at 60s'."
PRIORITY_HELP = "With --on: runs with a higher priority get slots first, and take them from runs with a lower one."
REQUIRE_HELP = "With --on: a tag that the learners' workers must have, e.g. gpu=1. Repeat for more."
SUMMARY_HELP = "Print summary.json on stdout and everything else on stderr."
HOST_HELP = "Name or address of a machine that starts runs. Repeat for more. Default: this machine."
NODE_HELP = "Any name for a machine that joins runs. Repeat for more. Default: one certificate for all of them."
DIR_HELP = "Keep the run in this shared folder, or at a URL such as s3://bucket/run. Any machine can resume from it."
ONLY_COORDINATES = (
    ", because a learner of `plesio join` is never `run.first`, so no script would save its files. For a machine that only "
    "coordinates, start a pool there with `plesio up --workers 0`, and use `plesio run --on`"
)
STANDBY_HELP = "Train for the run in --dir, and take it over if its machine fails. Needs --store and --token-file."
REGION_HELP = "Start a synchronizer for this region. It adds up its learners' pushes, so they cross the slow link once."
PARENT_HELP = "HOST:PORT of a run: join it as --region, instead of starting a new run. Needs its --token-file."
TOPOLOGY_HELP = "How regional synchronizers are connected. With auto, the measured links decide."
MODULE_HELP = "SCRIPT is a module, as for `python -m`."
ScriptArgs = {"allow_extra_args": True, "allow_interspersed_args": False}
Script = Annotated[
    str,
    typer.Argument(
        metavar="SCRIPT", help="Your training script. It gets all arguments that follow it.", show_default=False
    ),
]
Module = Annotated[bool, typer.Option("--module", "-m", help=MODULE_HELP)]


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"plesio {VERSION}")
        raise typer.Exit


@app.callback()
def options(
    context: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
    debug: Annotated[bool, typer.Option("--debug", help="Print the traceback of an error.")] = False,
) -> None:
    """Train models, and run tasks, on machines that do not wait for each other."""
    if context.invoked_subcommand not in ("run", "resume", "up"):  # these three first read it, then remove it
        os.environ.pop("PLESIO_STORE", None)  # no task, learner or replica may inherit the database's password


@app.command(context_settings=ScriptArgs, cls=ScriptCommand)
def run(
    context: typer.Context,
    script: Script,
    module: Module = False,
    learners: Annotated[int, typer.Option(help="How many processes train.", min=0)] = 2,
    total_learners: Annotated[int | None, typer.Option(help=TOTAL_HELP, min=1, max=4096)] = None,
    ranks: Annotated[int, typer.Option(help=RANKS_HELP, min=1, max=64)] = 1,
    rank: OwnRanks = None,
    strategy: Annotated[str, typer.Option(help=STRATEGY_HELP)] = "decoupled",
    codec: Annotated[str | None, typer.Option(help=CODEC_HELP)] = None,
    every: Annotated[str | None, typer.Option(help=EVERY_HELP, metavar="N|auto")] = None,
    start_rounds: Annotated[int | None, typer.Option(help=START_HELP, min=0)] = None,
    until_tokens: Annotated[int | None, typer.Option(help="Stop when this many tokens are merged.", min=1)] = None,
    epochs: Annotated[
        int | None, typer.Option(help="Finish after this many passes over the data, or when all scripts end.", min=1)
    ] = None,
    runs: Annotated[Path, typer.Option(help="Folder that holds all runs.")] = Path("runs"),
    name: Annotated[str | None, typer.Option(help="Name of this run. Default: date and time.")] = None,
    folder: Annotated[str | None, typer.Option("--dir", help=DIR_HELP)] = None,
    store: StoreUrl = None,
    standby: Annotated[bool, typer.Option("--standby", help=STANDBY_HELP)] = False,
    listen: Annotated[str, typer.Option(help=LISTEN_HELP)] = "127.0.0.1:0",
    token_file: Annotated[Path | None, typer.Option(help=TOKEN_HELP)] = None,
    tls: Tls = None,
    region: Annotated[str, typer.Option(help=REGION_HELP)] = "",
    parent: Annotated[str | None, typer.Option(help=PARENT_HELP)] = None,
    topology: Annotated[Literal["auto", "star", "tree", "ring"], typer.Option(help=TOPOLOGY_HELP)] = "auto",
    slow: Annotated[str, typer.Option(help=SLOW_HELP)] = "",
    chaos: Annotated[list[str] | None, typer.Option(help=CHAOS_HELP)] = None,
    tensorboard: Annotated[bool, typer.Option("--tensorboard", help=TENSORBOARD_HELP)] = False,
    web: page.Web = False,
    web_listen: page.WebListen = None,
    keep_snapshots: Annotated[int, typer.Option(help=KEEP_HELP, min=1)] = 3,
    on: Annotated[str | None, typer.Option(help=ON_HELP)] = None,
    priority: Annotated[int, typer.Option(help=PRIORITY_HELP)] = 0,
    require: Annotated[list[str] | None, typer.Option(help=REQUIRE_HELP)] = None,
    detach: Annotated[bool, typer.Option("--detach", help="With --on: do not wait for the end of the run.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help=SUMMARY_HELP)] = False,
) -> None:
    """Train SCRIPT with several learners on this machine.

    No finished work is lost if a process is killed, slow or restarted.
    With --on, the learners run on a pool, which gets a copy of this folder.
    Example: plesio run --learners 3 --until-tokens 1000000 examples/gpt.py --batch 8
    """
    from plesio.cli import launch
    from plesio.training.remote.commands import locate

    check_local(runs)
    check_region(region)
    if parent is not None:
        _check_parent(context)
        assert token_file is not None
        os.environ.pop("PLESIO_STORE", None)  # see `options`
        found = scripts.find(script, module)
        launch.join_run(parent, token_file, found, tuple(context.args), learners, name, runs, tls, region, listen)
        return
    if not learners:
        raise UserError("--learners must be at least 1" + ("" if on else ONLY_COORDINATES))
    page_listener = page.listen(web, web_listen)
    run_dir, url = runs / (name or time.strftime("%Y%m%d-%H%M%S")), ""
    if folder:
        local = f"{name or Path(folder).name}-standby" if standby else name
        run_dir, url = locate(folder, runs, local, new=True)
    spec = launch.make_spec(
        script=scripts.find(script, module),
        argv=tuple(context.args),
        learners=learners,
        strategy=strategy,
        codec=codec,
        every=read_every(every),
        start_rounds=start_rounds,
        until_tokens=until_tokens,
        epochs=epochs,
        name=name or run_dir.name,
        over_network=not is_loopback(read_address(listen, "--listen")[0]) if on is None else not Path(on).is_dir(),
        topology=topology,
        region=region,
        ranks=ranks,
    )
    spec = msgspec.structs.replace(spec, keep_snapshots=keep_snapshots)
    if on is not None:
        unused = {"--listen": listen != "127.0.0.1:0", "--slow": slow, "--chaos": chaos, "--tensorboard": tensorboard}
        unused |= {"--ranks": ranks > 1, "--web (give it to `plesio up`)": page_listener, "--total-learners": total_learners}
        unused |= {"--store": bool(store) and store != os.environ.get("PLESIO_STORE"), "--standby": standby}
        if wrong := [option for option, given in (unused | {"--dir": folder, "--region": region}).items() if given]:
            raise UserError(f"{', '.join(wrong)} cannot be combined with --on; remove one of them")
        pool_runs.start(spec, on, token_file, tls, priority, require, detach, as_json)
        return
    if total_learners is not None:
        _check_total(total_learners, learners, listen)
        spec = msgspec.structs.replace(spec, learners=total_learners, expected_guests=total_learners - learners)
    options = launch.RunOptions(
        listen=listen, token_file=token_file, tls=tls, slow=slow, chaos="; ".join(chaos or ()), tensorboard=tensorboard,
        as_json=as_json, url=url, store=store or "", standby=standby, region=region,
        own_ranks=tuple(rank or ()), page=page_listener,
    )  # fmt: skip
    launch.execute(spec, run_dir, options, resume=False)


def _check_total(total: int, own: int, listen: str) -> None:
    if total < own:
        raise UserError(f"--total-learners includes the {own} learners on this machine; raise it, or lower --learners")
    if total > own and not read_address(listen, "--listen")[1]:
        raise UserError("--total-learners expects other machines, but none can join; add e.g. --listen 0.0.0.0:7700")


def _check_parent(context: typer.Context) -> None:
    """Raise UserError unless the options of `plesio run` fit --parent."""
    own = {"script", "module", "learners", "runs", "name", "listen", "token_file", "tls", "region", "parent"}
    for option in context.command.params:
        source = context.get_parameter_source(option.name or "")
        if option.name not in own and source is not None and source.name == "COMMANDLINE":
            raise UserError(f"{option.opts[0]} cannot be combined with --parent; give it to the command that starts the run")
    if not context.params["region"] or not context.params["token_file"]:
        raise UserError("--parent needs a --region, such as eu, and a copy of the run's token in --token-file")


@app.command(context_settings=ScriptArgs, cls=ScriptCommand)
def join(
    context: typer.Context,
    address: Annotated[
        str, typer.Option("--run", help="HOST:PORT of the run. You can omit `--run` if this is the first argument.")
    ],
    script: Script,
    token_file: Annotated[Path, typer.Option(help="A copy of the run's token file.")],
    module: Module = False,
    tls: Tls = None,
    learners: Annotated[int, typer.Option(help="How many processes train on this machine.", min=1)] = 1,
    name: Annotated[str | None, typer.Option(help="Name of these learners. Default: a new one each time.")] = None,
    runs: Annotated[Path, typer.Option(help="Folder for the logs.")] = Path("runs"),
    region: Annotated[str, typer.Option(help="Use the synchronizers of this region; see `plesio run --region`.")] = "",
    rank: OwnRanks = None,
    synchronizer_token_file: SynchronizerToken = None,
) -> None:
    """Add learners on this machine to a run that another machine started.

    Ctrl-C or SIGTERM (a preemption notice) makes them leave. Their finished work is kept.
    The command also ends when the run is finished or stopped, or has not answered for five minutes.
    Example: plesio join trainer:7700 --token-file token train.py
    """
    from plesio.cli import launch

    found, argv = scripts.find(script, module), tuple(context.args)
    group = tuple(rank or ()), synchronizer_token_file
    launch.join_run(address, token_file, found, argv, learners, name, runs, tls, check_region(region), "", *group)


@app.command()
def strategies(as_json: AsJson = False) -> None:
    """List the strategies of `plesio run --strategy`, each with its purpose, cost and settings.

    A cost of '1 model' is the model's parameters in the run's codec. Compose your own with 'strategy(every=16, ...)'.
    """
    from plesio.training.strategies.text import explain

    if as_json:
        print_json({"strategies": explain()})
        return
    print("\n\n".join("{name}({settings}): {what}\n  Cost: {cost}\n  Source: {source}".format(**x) for x in explain()))


@app.command()
def resume(
    folder: Annotated[str, typer.Argument(help="Folder or URL of the run, e.g. runs/20261121-093000.")],
    runs: Annotated[Path, typer.Option(help="With a URL: the parent folder of the local working copy.")] = Path("runs"),
    script: Annotated[str | None, typer.Option(help="The run's script, if it has another path now.")] = None,
    ranks: Annotated[
        int | None,
        typer.Option(help="Change how many processes (ranks) each learner has. Default: as before.", min=2, max=64),
    ] = None,
    rank: OwnRanks = None,
    store: StoreUrl = None,
    listen: Annotated[str, typer.Option(help=LISTEN_HELP)] = "127.0.0.1:0",
    token_file: Annotated[Path | None, typer.Option(help=TOKEN_HELP)] = None,
    tls: Tls = None,
    tensorboard: Annotated[bool, typer.Option("--tensorboard", help=TENSORBOARD_HELP)] = False,
    web: page.Web = False,
    web_listen: page.WebListen = None,
    keep_snapshots: Annotated[int | None, typer.Option(help=f"{KEEP_HELP} Default: as before.", min=1)] = None,
    as_json: Annotated[bool, typer.Option("--json", help=SUMMARY_HELP)] = False,
    take_over: Annotated[bool, typer.Option("--take-over", help="If the run is still running, stop it first.")] = False,
    rewind: Annotated[
        bool, typer.Option("--rewind", help="After a restored backup, set the run's journal to the folder's snapshot.")
    ] = False,
) -> None:
    """Continue a run that was stopped or killed."""
    from plesio.cli import launch
    from plesio.training.launch.run_lock import POOLED_FILE, resume_command
    from plesio.training.remote.commands import locate
    from plesio.training.reports.events import is_finished

    run_dir, url = locate(folder, runs)
    spec = launch.read_spec(run_dir, url)
    if place := next((x for x in (run_dir, Path(folder.removeprefix("file://"))) if (x / POOLED_FILE).exists()), None):
        raise UserError(
            f"{place} is a pool's run; resume it with `{resume_command(place)}`. "
            "It is not resumed here, because any member of the pool could have chosen the script that would then run. "
            f"To continue a copy on this machine, check `script` and `argv` in its run.json, and delete its {POOLED_FILE}"
        )
    if ranks and spec.ranks == 1:
        raise UserError(f"{run_dir} was started without --ranks, so it cannot be resumed with that option")
    _check_total(spec.learners, spec.started_learners, listen)
    if not script and (url or not is_finished(run_dir)):  # `execute` refuses a finished run, with better advice
        scripts.check_stored(spec.script)
    found = scripts.find(script, False) if script else spec.script
    kept = keep_snapshots or spec.keep_snapshots
    spec = msgspec.structs.replace(spec, script=found, ranks=ranks or spec.ranks, keep_snapshots=kept)
    options = launch.RunOptions(
        listen=listen, token_file=token_file, tls=tls, tensorboard=tensorboard,
        as_json=as_json, take_over=take_over, url=url, store=store or "", region=spec.region, own_ranks=tuple(rank or ()),
        page=page.listen(web, web_listen), rewind=rewind,
    )  # fmt: skip
    launch.execute(spec, run_dir, options, resume=True)


for watch in (watching.log, watching.report, watching.top, watching.web):
    app.command()(watch)


@app.command()
def doctor(
    address: Annotated[str | None, typer.Argument(help="HOST:PORT[,HOST:PORT] of a run or a pool to check.")] = None,
    token_file: Annotated[Path | None, typer.Option(help=watching.RUN_TOKEN_HELP)] = None,
    tls: Annotated[str | None, typer.Option(help=TLS_HELP)] = None,
    runs: Annotated[Path, typer.Option(help="Folder that will hold the runs.")] = Path("runs"),
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object on stdout.")] = False,
) -> None:
    """Check this machine and the connection to a run, and say how to fix what is wrong.

    Exits with code 1 if a check failed.
    Example: plesio doctor trainer:7700 --token-file token
    """
    from plesio.cli.doctor import examine

    run_address = None if address is None else read_address(address, "the address")
    if not examine(run_address, token_file, runs, as_json, tls):
        raise typer.Exit(1)


@app.command()
def cert(
    folder: Annotated[Path, typer.Argument(help="Folder for the files; created if missing.")],
    host: Annotated[list[str] | None, typer.Option(help=HOST_HELP)] = None,
    node: Annotated[list[str] | None, typer.Option(help=NODE_HELP)] = None,
    days: Annotated[int, typer.Option(help="Days until the certificates expire.", min=1, max=3650)] = 90,
    renew: Annotated[bool, typer.Option("--renew", help="Extend all certificates in FOLDER. Their keys stay.")] = False,
) -> None:
    """Make certificates for --tls, and print where to copy them.

    The CA in FOLDER signs them. If FOLDER has no CA, the command creates one.
    Example: plesio cert certs --host trainer --node gpu1 --node gpu2
    """
    extras.require("plesio cert", "cert", "cryptography")
    from plesio.cli.cert import make, renew_all

    if not renew:
        make(folder, host or [], node or [], days)
    elif host or node:
        raise UserError("--renew extends all certificates in the folder; omit --host and --node")
    else:
        renew_all(folder, days)


OTHERS = (plan.plan, simulate.simulate, follow.follow, serve.serve, pool.up, pool.worker, pool.submit, map.map_, tasks.locks)
for command in (*OTHERS, demo, services.rabbitmq):
    app.command(name=command.__name__.rstrip("_"))(command)
app.add_typer(tasks.app, name="tasks")
app.add_typer(pool_runs.app, name="runs")
app.add_typer(queue.app, name="queue")
app.add_typer(services.metrics, name="metrics")
app.add_typer(bench.app, name="bench")
app.add_typer(codecs.app, name="codecs")


def main() -> None:
    """Run the command that the user typed. Print an error as one line or, with --debug, as a traceback."""
    debug = sys.argv[1:2] == ["--debug"]  # a later --debug can be an argument of the user's script
    stop_on_hangup()
    try:
        with queued_stderr():  # a command must restart its processes even while nobody reads its output
            app(args=sys.argv[1:], prog_name="plesio", standalone_mode=True)
    except PlesioError as error:
        if debug:
            raise
        say(str(error))
        sys.exit(error.exit_code)
    except OSError as error:
        if debug:
            raise
        where = f"{error.filename}: " if error.filename else ""
        print(f"plesio: {where}{error.strerror or error}", file=sys.stderr)
        sys.exit(1)
