"""`plesio simulate`: run a cluster in virtual time, or hunt for defects of the core under faults."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from plesio import permissions
from plesio.cli.options import AsJson, writing_to
from plesio.cli.output import print_json, say
from plesio.errors import UserError

FILE_HELP = "A TOML file that describes the cluster; docs/reference/cluster-file.md has its keys."
SEED_HELP = "The same seed gives the same result. With --hunt: replay only this seed, step by step."
HUNT_HELP = "Inject faults into simulated runs and pools, and check plesio's invariants after every event."
SAY_S = 30.0


def simulate(
    file: Annotated[Path | None, typer.Argument(help=FILE_HELP, show_default=False)] = None,
    seed: Annotated[int | None, typer.Option(help=SEED_HELP, min=0)] = None,
    strategy: Annotated[str, typer.Option(help="Replaces the file's strategy.")] = "",
    codec: Annotated[str, typer.Option(help="Replaces the file's codec.")] = "",
    trace: Annotated[Path | None, typer.Option(help="Write the timeline to this file, for ui.perfetto.dev.")] = None,
    picture: Annotated[Path | None, typer.Option(help="Draw the timeline into this SVG file.")] = None,
    hunt: Annotated[bool, typer.Option("--hunt", help=HUNT_HELP)] = False,
    faults: Annotated[float, typer.Option(help="With --hunt: how many faults to inject.", min=1, max=1e12)] = 20_000,
    first_seed: Annotated[int, typer.Option(help="With --hunt: the first seed.", min=0)] = 0,
    as_json: AsJson = False,
) -> None:
    """Simulate a training run on the cluster in FILE, with plesio's real decisions and without a model.

    Example: plesio simulate cluster.toml --picture timeline.svg
    """
    if hunt == (file is not None) or (hunt and (trace or picture)):
        raise UserError(
            "give either a cluster's file, as in `plesio simulate cluster.toml`, or --hunt; "
            "--trace and --picture work only with a file"
        )
    if file is None:
        _hunt(faults, first_seed, seed, as_json)
        return
    from plesio import planning
    from plesio.planning.wording import describe_simulation

    if picture is not None and picture.suffix.lower() != ".svg":
        raise UserError(f"--picture writes SVG; name the file {picture.stem or 'run'}.svg")
    scenario = planning.load_scenario(file)
    scenario = replace(scenario, strategy=strategy or scenario.strategy, codec=codec or scenario.codec)
    result = planning.simulate(scenario, seed or 0)
    print(describe_simulation(scenario, result), file=sys.stderr if as_json else sys.stdout)
    for path, content in ((trace, result.trace), (picture, lambda: result.picture().encode())):
        if path is not None:
            with writing_to(path, "choose another file"):
                permissions.write(path, content())
    if as_json:
        print_json(result.numbers())


def _hunt(faults: float, first_seed: int, seed: int | None, as_json: bool) -> None:
    from plesio.sim import hunt

    found, said_s, out = hunt.HuntResult(), time.monotonic(), sys.stderr if as_json else sys.stdout
    if seed is not None:
        found.add(seed, lambda line: print(line, file=out))
    for _ in found.until(faults, first_seed) if seed is None else ():
        if time.monotonic() > said_s + SAY_S:
            say(f"{found.faults.total():,} of {faults:,.0f} faults, no violation")
            said_s = time.monotonic()
    kinds = ", ".join(f"{count:,} {kind}" for kind, count in found.faults.most_common())
    print(f"{found.faults.total():,} faults in {found.runs:,} runs, {found.events:,} events: {kinds}", file=out)
    replay = f"; `plesio simulate --hunt --seed {found.seed}` replays it" if seed is None else ""
    print(f"seed {found.seed}: {found.violation}{replay}" if found.violation else "no invariant was violated", file=out)
    if as_json:
        print_json(vars(found) | {"faults": dict(found.faults)})
    if found.violation:
        raise typer.Exit(1)
