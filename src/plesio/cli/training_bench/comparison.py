"""Trains with each method at each link speed, prints the table, and writes results.json and report.html."""

from __future__ import annotations

import itertools
import os
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import torch

from plesio import permissions
from plesio.cli.options import writing_to
from plesio.cli.output import print_json, say
from plesio.cli.result_files import provenance, write_results
from plesio.cli.training_bench import results
from plesio.cli.training_bench.cell import Cell, Conditions, run_cell
from plesio.cli.training_bench.methods import TrainingMethod, parse_methods
from plesio.cli.training_bench.task import WORKLOADS
from plesio.errors import UserError
from plesio.processes.machines import BURST, QUEUE
from plesio.processes.permission import find_prefix
from plesio.training.reports.log import plural


def read_rates(text: str) -> list[float]:
    """Read rates such as '100,20,5'. Raises UserError if one is not a number of Mbit/s."""
    try:
        rates = [float(part) for part in text.split(",")]
    except ValueError:
        rates = [-1.0]
    if not all(0 <= rate < float("inf") for rate in rates):
        raise UserError(f"--mbps {text!r} is not a rate in Mbit/s, or several such as 100,20,5; 0 means no limit")
    return rates


def cells_of(methods: list[TrainingMethod], rates: list[float]) -> list[tuple[TrainingMethod, float]]:
    """Return each training of a round: (method, its links' rate in Mbit/s). A method's own rate replaces `rates`."""
    cells = {}
    for rate, method in itertools.product(rates, methods):
        own = rate if method.mbps is None else method.mbps
        cells[method.name, own] = (method, own)
    return list(cells.values())


def compare(
    methods: str,
    mbps: str,
    conditions: Conditions,
    model_size: int | None,
    rounds: int,
    out: Path | None,
    as_json: bool,
) -> None:
    """Do the work of `plesio bench training`. `model_size`: see its option --as-parameters."""
    planned = cells_of(parse_methods(methods), read_rates(mbps)) * rounds
    if any(rate for _, rate in planned):
        restart_with_permission()
    if (conditions.kill_s is not None or conditions.round_trip_s) and not all(rate for _, rate in planned):
        raise UserError(
            "--kill-s and --round-trip-ms need simulated machines, which only links with a limit have; set --mbps above 0"
        )
    if out is not None:
        with writing_to(out, "choose another folder with --out"):
            permissions.make_folder(out)
    torch.set_num_threads(1)  # measuring the checkpoints must leave cores for the learners
    size = sum(parameter.numel() for parameter in WORKLOADS[conditions.task].model().parameters())
    conditions = msgspec.structs.replace(conditions, slower=(model_size or size) / size)
    what = describe(conditions, size, model_size)
    say(f"{plural(len(planned), 'training')} of at most {conditions.limit_s:g} s; {what}")
    signal.signal(signal.SIGTERM, lambda signum, frame: sys.exit(1))  # so that the machines are deleted
    cells: list[Cell] = []
    found: dict[str, Any] = {}
    try:
        for number, (method, rate) in enumerate(planned):
            # Each round has its own seed.
            conditions = msgspec.structs.replace(conditions, seed=number * rounds // len(planned))
            with tempfile.TemporaryDirectory(prefix="plesio-bench-") as folder:
                cells.append(run_cell(method, rate, conditions, Path(folder)))
            say(f"{len(cells)} of {len(planned)}: {results.outcome(cells[-1])}")
            found = save(cells, conditions, what, out)
    finally:
        if cells:
            print(f"\n{results.as_text(results.table(cells, conditions))}\n", file=sys.stderr)
    if as_json:
        print_json(found)


def save(cells: list[Cell], conditions: Conditions, what: str, out: Path | None) -> dict[str, Any]:
    """Return the results so far. If `out` is given, also write them there, with a page of charts."""
    rows = results.table(cells, conditions)
    found = {"what": what, "table": rows, "cells": msgspec.to_builtins(cells), **provenance()}
    if out is not None:
        with writing_to(out, "choose another folder with --out"):
            write_results(out / "results.json", found)
            permissions.write(out / "report.html", results.as_page(cells, rows, what).encode())
    return found


def describe(conditions: Conditions, size: int, model_size: int | None) -> str:
    """Describe the conditions of a comparison. `size`: how many parameters the model has."""
    scaled = f"; link rates are scaled as if the model had {model_size / 1e6:g}M parameters" if model_size else ""
    return (
        f"{conditions.learners} learners train {WORKLOADS[conditions.task].what} with {size / 1e6:.2f}M parameters{scaled}; "
        f"a step takes at least {conditions.step_s:g} s; links have a burst of {BURST} and a queue of {QUEUE}"
        + (f"; a round trip takes {conditions.round_trip_s * 1e3:g} ms" if conditions.round_trip_s else "")
    )


def restart_with_permission() -> None:
    """Restart this command in a user namespace if it lacks permission to simulate machines, or raise UserError."""
    try:
        prefix = find_prefix()
    except UserError as error:
        raise UserError(f"{error}; or measure without slow links: --mbps 0") from error
    if prefix:
        os.execvp(prefix[0], [*prefix, sys.executable, "-P", "-m", "plesio", *sys.argv[1:]])
