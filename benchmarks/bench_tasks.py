"""Run no-op tasks on two worker processes: plesio, Ray, Dramatiq and Celery, each with one task for each call.

Every round runs every system once, from its start on, in an order that rotates. The result holds medians with their
range. peers/figures.py explains the figures. The settings of a system are in its file in peers/, which can also run
alone. Every peer is installed into a virtual environment of its own on the first use; redis-server must be installed
(apt-get install redis-server). Writes benchmarks/results/tasks.json.

With --kill: 200 tasks of 50 ms run on two nodes with one worker each, and one node is killed after a quarter of them.
The result counts the tasks without a result after 30 s, and those whose effect happened twice or never. It compares
the time until the last result with that of an undisturbed run, to 0.05 s. Writes benchmarks/results/tasks_kill.json.

With --work: plesio, Ray and Dask run the tasks of peers/workloads.py, which compute and carry data. All rounds run on the
quiet machine, and again beside two busy loops. Writes benchmarks/results/tasks_work.json.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from peers import children

from chaos.results import provenance, write_results

ROOT = Path(__file__).parents[1]
SYSTEMS = ("plesio", "ray", "dramatiq", "celery")
FIGURES = (
    "tasks_per_s", "tasks_per_s_without_journal", "p50_ms", "p99_ms", "first_result_s", "idle_rss_mb", "idle_pss_mb",
    "tasks_per_s_full", "p50_ms_full",
)  # fmt: skip
KILL_FIGURES = ("not_done", "effects_twice", "effects_never", "undisturbed_s", "disturbed_s")
WORK_SYSTEMS = ("plesio", "ray", "dask")
WORK_FIGURES = ("mix_s", "array_s", "chains_s", "tree_s", "core_wait_ms")
LIMIT_S = 900.0  # for one run of a system, its installation included
GRACE_S = 15.0


def run(name: str, options: list[str], folder: Path) -> dict[str, Any]:
    """Run a script in peers/, whose name comes first in `options`. Return its result. It keeps its files in `folder`."""
    command = [sys.executable, str(ROOT / "benchmarks" / "peers" / options[0]), *options[1:]]
    environ = {**os.environ, "TMPDIR": str(folder)}
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True, env=environ)
    try:
        out, _ = process.communicate(timeout=LIMIT_S)
    except BaseException as error:
        children.begin_cleaning()
        process.terminate()  # the script then stops its own processes
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(GRACE_S)
        if isinstance(error, subprocess.TimeoutExpired):
            raise SystemExit(f"{name} did not end within {LIMIT_S:.0f} s") from error
        raise
    if process.returncode:
        raise SystemExit(f"{name} ended with code {process.returncode}; its error is printed above")
    result: dict[str, Any] = json.loads(out)
    return result


def measure(
    names: list[str], rounds: int, options: dict[str, list[str]], folder: Path
) -> dict[str, list[dict[str, Any]]]:
    """Return the result of each system in each round."""
    found: dict[str, list[dict[str, Any]]] = {name: [] for name in names}
    for number in range(rounds):
        first = number % len(names)
        for name in names[first:] + names[:first]:
            found[name].append(run(name, options[name], folder))
            print(f"round {number + 1} of {rounds}: {json.dumps(found[name][-1])}", file=sys.stderr, flush=True)
    return found


def spread(values: list[float | None]) -> dict[str, Any]:
    """Return the median and the range; None when a value is missing, because a run did not finish."""
    present = [value for value in values if value is not None]
    if len(present) < len(values):
        return {"median": None, "least": None, "most": None, "rounds": values}
    return {
        "median": round(statistics.median(present), 3),
        "least": min(present),
        "most": max(present),
        "rounds": values,
    }


def summarise(objects: list[dict[str, Any]], figures: tuple[str, ...]) -> dict[str, Any]:
    """Summarise the rounds of a system: the spread of each figure, and the settings of all rounds."""
    same = {key: value for key, value in objects[0].items() if key not in figures}
    return {**same, **{name: spread([each.get(name) for each in objects]) for name in figures}}


def ratios(found: dict[str, list[dict[str, Any]]]) -> dict[str, Any]:
    """Return the medians of the ratios within a round."""

    def ratio(other: str, figure: str) -> float:
        pairs = zip(found["plesio"], found[other], strict=True)
        return round(statistics.median(own[figure] / peer[figure] for own, peer in pairs), 3)

    peers = [name for name in found if name != "plesio"]
    if "plesio" not in found or not peers:
        return {}
    best = max(peers, key=lambda name: statistics.median(each["tasks_per_s"] for each in found[name]))
    result: dict[str, Any] = {"best_peer": best, "plesio_to_best_peer_tasks_per_s": ratio(best, "tasks_per_s")}
    return result | ({"plesio_to_ray_p50": ratio("ray", "p50_ms")} if "ray" in found else {})


def table(rows: dict[str, dict[str, Any]], figures: tuple[str, ...]) -> str:
    """Return a table with the median, the least and the greatest value of each figure."""
    lines = [f"{'':>30}" + "".join(f"{name:>33}" for name in rows)]
    for figure in figures:
        cells = ""
        for row in rows.values():
            cell = row[figure]
            shown = [value for value in cell["rounds"] if value is not None]
            if cell["median"] is None:
                text = f"none in {len(cell['rounds']) - len(shown)} of {len(cell['rounds'])}"
            else:
                text = f"{cell['median']:g} ({cell['least']:g} .. {cell['most']:g})"
            cells += f"{text:>33}"
        lines.append(f"{figure:>30}{cells}")
    return "\n".join(lines)


def variants(found: dict[str, list[dict[str, Any]]]) -> dict[str, dict[str, Any]]:
    """Return a row for each variant of each system, for --kill."""
    rows = {}
    for name, objects in found.items():
        for at, first in enumerate(objects[0]["kill"]):
            rows[f"{name}, {first['variant']}"] = summarise([each["kill"][at] for each in objects], KILL_FIGURES)
    return rows


@contextlib.contextmanager
def busy_loops(count: int) -> Iterator[None]:
    """Keep cores busy. Like each system, each loop has its own session: Linux can divide CPU time among sessions."""
    loops = [subprocess.Popen([sys.executable, "-c", "while True: pass"], start_new_session=True) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def compare_work(names: list[str], rounds: int, options: dict[str, list[str]], folder: Path) -> dict[str, Any]:
    """Measure for --work. A ratio is a peer's time divided by plesio's time in the same round: above 1, plesio is faster."""
    rows, speeds = {}, {}
    for machine, loops in (("quiet", 0), ("loaded", 2)):
        with busy_loops(loops):
            found = measure(names, rounds, options, folder)
        for name, objects in found.items():
            rows[f"{name}, {machine}"] = summarise(objects, WORK_FIGURES)
            if name != "plesio" and "plesio" in found:
                pairs = list(zip(found["plesio"], objects, strict=True))
                speeds[f"{name}, {machine}"] = {
                    figure: round(statistics.median(peer[figure] / own[figure] for own, peer in pairs), 2)
                    for figure in WORK_FIGURES[:-1]
                }
    print(table(rows, WORK_FIGURES), file=sys.stderr)
    return {"what": "tasks that compute and carry data, two worker processes", "ratios": speeds, "systems": rows}


def compare_kills(found: dict[str, list[dict[str, Any]]]) -> dict[str, Any]:
    rows = variants(found)
    print(table(rows, KILL_FIGURES), file=sys.stderr)
    return {"what": "a node killed -9 among 200 tasks", "ratios": {}, "systems": rows}


def compare_noops(found: dict[str, list[dict[str, Any]]], tasks: int) -> dict[str, Any]:
    rows = {name: summarise(objects, FIGURES) for name, objects in found.items()}
    print(table(rows, FIGURES), file=sys.stderr)
    what = "no-op tasks with results, two worker processes"
    return {"what": what, "tasks": tasks, "ratios": ratios(found), "systems": rows}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, help="default: 3, and 5 with --work")
    parser.add_argument("--only", help="systems to run, separated by commas; default: all")
    parser.add_argument("--tasks", type=int, default=10_000)
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--kill", action="store_true", help="kill a node instead of measuring speed")
    kinds.add_argument("--work", action="store_true", help="run tasks that compute and carry data")
    parser.add_argument("--envs", type=Path, help="folder for the peers' virtual environments; default: a cache folder")
    parser.add_argument("--out", type=Path, help="default: a file in benchmarks/results")
    parser.add_argument("--json", action="store_true", help="also print the result as JSON")
    args = parser.parse_args()
    known, rounds = WORK_SYSTEMS if args.work else SYSTEMS, args.rounds or (5 if args.work else 3)
    names = args.only.split(",") if args.only else list(known)
    if unknown := [name for name in names if name not in known]:
        parser.error(f"unknown systems: {', '.join(unknown)}; choose from {', '.join(known)}")
    usual = ["--tasks", str(args.tasks)] + ["--kill"] * args.kill
    options = {name: ["workloads.py", name] if args.work else [f"{name}_tasks.py", *usual] for name in names}
    for name in names:
        if args.envs and name != "plesio":
            options[name] += ["--env", str(args.envs / name)]
    before = os.getloadavg()
    with children.folder() as folder:
        if args.work:
            result, file = compare_work(names, rounds, options, folder), "tasks_work.json"
        elif args.kill:
            result, file = compare_kills(measure(names, rounds, options, folder)), "tasks_kill.json"
        else:
            result, file = compare_noops(measure(names, rounds, options, folder), args.tasks), "tasks.json"
    result |= {"rounds": rounds, "niceness": os.nice(0), "load_before_and_after": [before, os.getloadavg()]}
    result |= provenance()
    print(json.dumps(result["ratios"]), file=sys.stderr)
    write_results(args.out or ROOT / "benchmarks" / "results" / file, result)
    if args.json:
        print(json.dumps(result))


if __name__ == "__main__":
    main()
