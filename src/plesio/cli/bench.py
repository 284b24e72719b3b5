"""`plesio bench`: measure the speed of tasks, codecs and training on this machine."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from plesio.cli.options import AsJson
from plesio.cli.output import show_record
from plesio.cli.pool import Sync, SyncOption
from plesio.errors import PlesioError

STARTS = 3  # how many pools are started to measure the time to a first result
CLIENT_S = 600.0
JOURNAL = {
    "normal": "no acknowledged task is lost when processes crash, but a power cut can lose the newest ones",
    "full": "no acknowledged task is lost when processes crash or the power is cut",
}
STRATEGIES_HELP = (
    "What to compare, separated by commas: 'default', or what `plesio run --strategy` takes, also with --codec, --every and "
    "--start-rounds. Torch's DistributedDataParallel is 'ddp', 'ddp:fp16', 'ddp:powersgd4' or 'ddp:powersgd4-fp16'. "
    "A script that averages the changes of 30 steps is 'script:averaging30' or 'script:diloco30'. 'script:alone' is one "
    "machine. 'ddp@0' has a link without a limit."
)
MBPS_HELP = "Rate of each machine's link in both directions, in Mbit/s; 0: no limit. Several: 100,20,5."
LOSS_HELP = "Stop a training at this held-out loss. Default: 2.6 for text, 0.5 for images."
SIZE_HELP = (
    "Make links slower, as if the model had so many parameters. The small model then shows what a larger one would do."
)

app = typer.Typer(help="Measure the speed of plesio on this machine.", no_args_is_help=True)


@app.command()
def tasks(
    count: Annotated[
        int, typer.Option("--tasks", help="How many calls of an empty function to submit at once.", min=1)
    ] = 10_000,
    workers: Annotated[int, typer.Option(help="How many tasks can run at once.", min=1)] = 2,
    sync: SyncOption = Sync.normal,
    as_json: AsJson = False,
) -> None:
    """Start a new pool, and measure tasks per second, latency, memory and the time to a first result."""
    show_record(measure(count, workers, sync), as_json)


@app.command()
def codecs(
    codec: Annotated[
        list[str] | None,
        typer.Option(help="A codec, e.g. topk(1/64)+int4. Repeat for more. Default: one of each kind."),
    ] = None,
    values: Annotated[int, typer.Option(help="Number of float32 values in the tensor.", min=1 << 16)] = 1 << 24,
    threads: Annotated[int, typer.Option(help="Number of threads that a codec can use.", min=1)] = 1,
    rounds: Annotated[int, typer.Option(help="How often to measure each codec. The median is printed.", min=1)] = 9,
    device: Annotated[str, typer.Option(help="Device that holds the tensor: cpu, cuda or cuda:1.")] = "cpu",
    as_json: AsJson = False,
) -> None:
    """Measure how fast codecs encode and decode: in GB/s, and compared with the speed of copying memory."""
    from plesio.cli import codec_bench

    codec_bench.bench(codec or list(codec_bench.ALL), values, threads, rounds, device, as_json)


@app.command()
def training(
    strategies: Annotated[str, typer.Option(help=STRATEGIES_HELP)] = "default,ddp",
    mbps: Annotated[str, typer.Option(help=MBPS_HELP)] = "20",
    round_trip_ms: Annotated[float, typer.Option(help="Time of a round trip between two machines.", min=0)] = 0.0,
    learners: Annotated[int, typer.Option(help="How many machines train, each with one learner.", min=2, max=26)] = 2,
    rounds: Annotated[int, typer.Option(help="How many times each strategy trains. Medians are shown.", min=1)] = 1,
    task: Annotated[str, typer.Option(help="text (a GPT with AdamW) or images (a classifier with SGD).")] = "text",
    until_loss: Annotated[float | None, typer.Option(help=LOSS_HELP)] = None,
    limit_s: Annotated[float, typer.Option(help="Stop a training after this many seconds.", min=1)] = 600.0,
    step_s: Annotated[float, typer.Option(help="Shortest time of a step in seconds; faster steps wait.", min=0)] = 0.27,
    as_parameters: Annotated[int | None, typer.Option(help=SIZE_HELP, min=1)] = None,
    kill_s: Annotated[float | None, typer.Option(help="Kill the last machine after this time.", min=0)] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for results.json and report.html with charts.")] = None,
    as_json: AsJson = False,
) -> None:
    """Train a small model with several strategies, and compare how soon each reaches a loss. Each machine has a slow link.

    Each simulated machine is a network namespace. Except with `--mbps 0`, you need root or the right to create those.
    Each training stops after at most --limit-s seconds. Run nothing else on this computer meanwhile.
    Example: plesio bench training --mbps 20 --strategies default,sync,ddp:fp16 --out slow-link
    """
    from plesio.cli.training_bench.cell import Conditions
    from plesio.cli.training_bench.comparison import compare
    from plesio.cli.training_bench.task import WORKLOADS

    if task not in WORKLOADS:
        raise typer.BadParameter(f"{task!r} is unknown; choose {' or '.join(WORKLOADS)}", param_hint="--task")
    loss = WORKLOADS[task].good_loss if until_loss is None else until_loss
    conditions = Conditions(
        learners=learners, step_s=step_s, until_loss=loss, limit_s=limit_s, kill_s=kill_s, task=task,
        round_trip_s=round_trip_ms / 1e3,
    )  # fmt: skip
    compare(strategies, mbps, conditions, as_parameters, rounds, out, as_json)


def measure(tasks: int, workers: int, sync: Sync) -> dict[str, Any]:
    """Start STARTS pools, one after the other, measure them, and return the measurements by name.

    `first_result_s`: the time from the start of the client's process to its first result (median of STARTS pools). All
    other measurements come from the last pool.
    """
    from plesio.pool.address import usable_cores

    firsts: list[float] = []
    figures: dict[str, float] = {}
    for number in range(STARTS):
        began_s = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="plesio-bench-") as folder:
            figures = _run_client(folder, workers, sync, tasks if number == STARTS - 1 else 0)
        firsts.append(figures.pop("first_at_s") - began_s)
    return {
        "tasks": tasks,
        "workers": workers,
        "sync": sync.value,
        **{key: round(value, 3) for key, value in figures.items()},
        "first_result_s": round(statistics.median(firsts), 3),
        "journal": JOURNAL[sync],
        "cores": usable_cores(),
    }


def _run_client(folder: str, workers: int, sync: Sync, tasks: int) -> dict[str, float]:
    """Run bench_client.py, end its pool, and return its measurements. A running pool would slow down the next one."""
    words = [sys.executable, "-P", "-m", "plesio.cli.bench_client", folder, str(workers), sync, str(tasks)]
    done = subprocess.run(words, stdout=subprocess.PIPE, timeout=CLIENT_S, check=False)
    if done.returncode:
        raise PlesioError(f"the benchmark's client ended with code {done.returncode}; see its error above")
    figures: dict[str, float] = json.loads(done.stdout)
    host = int(figures.pop("host"))
    with contextlib.suppress(ProcessLookupError):
        os.kill(host, signal.SIGTERM)
    while _is_running(host):
        time.sleep(0.02)
    return figures


def _is_running(pid: int) -> bool:
    from plesio.pool.address import start_ticks

    try:
        return start_ticks(pid) > 0
    except OSError:
        return False
