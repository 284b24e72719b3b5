"""`plesio plan` and `plesio run --strategy auto`: predict the settings of a run or a served model, and choose."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import typer

from plesio.cli import scripts
from plesio.cli.options import AsJson, Tls, missing_token, read_address
from plesio.cli.output import print_json, say
from plesio.errors import UserError
from plesio.processes.launcher import MODULE

if TYPE_CHECKING:
    from plesio.planning.planner import RunPlan
    from plesio.planning.probe import ScriptMeasurement

FILE_HELP = "For unequal machines: a cluster's file, as for `plesio simulate`. It replaces --nodes and the links."
PROBE_HELP = "Measure this script with a few real steps: 'train.py --batch 8'. With --serve: a language model."
TO_HELP = "HOST:PORT of a run on another machine. Measure the link to it, instead of --mbps and --latency-ms."
TOKENS_HELP = "How many tokens the run trains on, such as 2e9. Default: those of 10,000 steps of each machine."
STEP_HELP = "Seconds of one step on one machine. With --serve: of one call of the model for one request."
ROW_HELP = "With --serve: the seconds that each further request adds to a call."
Number = float | None
USUAL_STEPS, USUAL_MBPS, USUAL_NODES = 10_000, 100.0, 2


def plan(
    file: Annotated[Path | None, typer.Argument(help=FILE_HELP, show_default=False)] = None,
    probe: Annotated[str, typer.Option(help=PROBE_HELP)] = "",
    params: Annotated[Number, typer.Option(help="The number of the model's parameters, such as 1.2e9.")] = None,
    step_s: Annotated[Number, typer.Option(help=STEP_HELP)] = None,
    step_tokens: Annotated[int | None, typer.Option(help="Tokens in one step of one machine. Default: 8192.")] = None,
    tokens: Annotated[Number, typer.Option(help=TOKENS_HELP)] = None,
    nodes: Annotated[int | None, typer.Option(help="How many equal machines there are. Default: 2.")] = None,
    mbps: Annotated[Number, typer.Option(help="Mbit/s of each machine's link. Default: 100.")] = None,
    latency_ms: Annotated[Number, typer.Option(help="One way between two machines. Default: 1.")] = None,
    to: Annotated[str, typer.Option(help=TO_HELP)] = "",
    token_file: Annotated[Path | None, typer.Option(help="With --to: a copy of the run's token file.")] = None,
    tls: Tls = None,
    watts: Annotated[Number, typer.Option(help="The power of a machine that computes. Default: 300.")] = None,
    price: Annotated[Number, typer.Option(help="The price of one machine for one hour.")] = None,
    risk: Annotated[Literal["none", "low", "medium", "high"], typer.Option(help="The most risk for the loss.")] = "medium",
    top: Annotated[int, typer.Option(help="How many plans to print.", min=1)] = 10,
    serve: Annotated[bool, typer.Option("--serve", help="Plan a served model instead of a training run.")] = False,
    rate: Annotated[float, typer.Option(help="With --serve: requests per second.")] = 1.0,
    latency_s: Annotated[float, typer.Option(help="With --serve: the time for 95 % of the answers.")] = 10.0,
    answer_tokens: Annotated[int, typer.Option(help="With --serve: 1 if the model generates nothing.", min=1)] = 100,
    row_s: Annotated[Number, typer.Option(help=ROW_HELP)] = None,
    as_json: AsJson = False,
) -> None:
    """Rank strategies, codecs and numbers of learners by the time that a run would take.

    Example: plesio plan --params 1.2e9 --step-s 0.4 --nodes 8 --mbps 500
    """
    from plesio.planning import load_scenario, planner, wording

    numbers = {
        "params": params,
        "step-s": step_s,
        "step-tokens": step_tokens,
        "tokens": tokens,
        "nodes": nodes,
        "mbps": mbps,
    }
    _check(numbers | {"rate": rate, "latency-s": latency_s}, {"latency-ms": latency_ms, "watts": watts, "price": price})
    out = sys.stderr if as_json else sys.stdout
    if serve:
        _check({}, {"row-s": row_s})
        plans = _plan_serving(probe, params, step_s, row_s, rate, latency_s, answer_tokens)
        print(wording.describe_serving(plans[:top], rate, latency_s), file=out)
        print_json({"plans": msgspec.to_builtins(plans)}) if as_json else None
        return
    link = _without_none(mbps=mbps, latency_ms=latency_ms) | (_measure_link(to, token_file, tls) if to else {})
    if file is not None and (link or nodes or step_s or probe):
        raise UserError(f"{file} describes the machines; omit --probe, --step-s, --nodes, --mbps, --latency-ms and --to")
    if file is None and not probe and not (params and step_s):
        raise UserError("plesio plan needs your script, as in `--probe train.py`, or both --params and --step-s")
    if params is not None and params < 1000:
        say(f"--params {params:g} is a tiny model; for {params:g} million parameters, write {params:g}e6")
    found = _measure(shlex.split(probe), 1) if probe else None
    content = (
        msgspec.to_builtins(load_scenario(file)) if file else _equal_machines(found, step_s, 1, nodes or USUAL_NODES, link)
    )
    content |= _without_none(parameters=params, tokens_per_step=step_tokens)
    content["learners"] = [group | _without_none(watts=watts, price=price) for group in content["learners"]]
    scenario = load_scenario(content)
    tokens = tokens or USUAL_STEPS * scenario.tokens_per_step * len(scenario.machines)
    ranked = planner.plan(scenario, tokens, risk)
    print(wording.describe_plans(scenario, tokens, ranked, top), file=out)
    if as_json:
        rows = [msgspec.structs.asdict(x) | {"risk": x.risk._asdict(), "options": x.options} for x in ranked]
        error = {"median": planner.MEDIAN_ERROR, "p95": planner.HIGH_ERROR}
        print_json({"cluster": msgspec.to_builtins(scenario), "tokens": tokens, "plans": rows, "error": error})


def _check(positive: dict[str, Any], amounts: dict[str, Any]) -> None:
    for name, value in (positive | amounts).items():
        if value is not None and not (value < 1e18 and (value > 0 if name in positive else value >= 0)):
            raise UserError(f"--{name} {value:g} is not valid; write a number {'above' if name in positive else 'from'} 0")


def _without_none(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def _measure(words: list[str], learners: int) -> ScriptMeasurement:
    from plesio.planning.probe import measure_script

    scripts.find(words[words[0] == "-m"] if words[words[0] == "-m" :] else "", words[0] == "-m")
    say(f"running a few steps of `{shlex.join(words)}` to measure it")
    return measure_script(words, learners, say)


def _measure_link(to: str, token_file: Path | None, tls: str | None) -> dict[str, float]:
    from plesio.planning.probe import measure_link
    from plesio.training.viewer import Target
    from plesio.wire.tls import load
    from plesio.wire.token_file import read

    if token_file is None:
        raise missing_token(f"the run at {to}")
    return measure_link(Target(*read_address(to, "--to"), read(token_file), load(tls) if tls else None))


def _equal_machines(
    found: ScriptMeasurement | None, step_s: float | None, local: int, nodes: int, link: dict[str, float]
) -> dict[str, Any]:
    """Return a scenario with `local` learners on each machine. The first one has the synchronizer."""
    link, content = {"mbps": USUAL_MBPS, "latency_ms": 1.0} | link, dict[str, Any]()
    machine: dict[str, Any] = {"step_s": step_s or (found.step_s if found else 0.0), "count": local}
    if found is not None:
        content = {"parameters": found.parameters, "tokens_per_step": found.tokens_per_step, "costs": found.costs}
        machine["straggling"] = {"spread": found.spread}
    others = [machine | link | {"count": local * (nodes - 1)}] if nodes > 1 else []
    return content | {"learners": [machine, *others], "synchronizer_mbps": max(link["mbps"], link.get("down_mbps", 0))}


def _plan_serving(
    model: str, params: float | None, step_s: float | None, row_s: float | None, per_s: float, latency_s: float, tokens: int
) -> list[Any]:
    from plesio.planning.serving import CallCost, measure_calls, plan_serving
    from plesio.serving.sources import check_exists

    if model:
        check_exists(model)
        say(f"loading {model} to time it")
        return plan_serving(measure_calls(model), per_s, latency_s, tokens)
    if step_s is None or row_s is None:
        raise UserError("--serve needs a language model, as in `--probe ./model-dir`, or both --step-s and --row-s")
    return plan_serving({False: CallCost(step_s, row_s, 4 * (params or 0))}, per_s, latency_s, tokens)


def is_auto(strategy: str) -> bool:
    return bool(re.fullmatch(r"\s*auto\s*(\(.*\))?\s*", strategy))


def choose(text: str, script: str, argv: tuple[str, ...], learners: int, tokens: int | None, over_network: bool) -> RunPlan:
    """Probe a script, and return the best plan for `--strategy 'auto(nodes=3, mbps=20, latency_ms=5)'`."""
    from plesio.planning import load_scenario, planner

    settings = {}
    for pair in filter(str.strip, text.partition("(")[2].rstrip(") ").split(",")):
        if not (parts := re.fullmatch(r"\s*(nodes|mbps|latency_ms)\s*=\s*(\d+\.?\d*)\s*", pair)):
            raise UserError(f"invalid setting {pair.strip()!r}; write 'auto(nodes=3, mbps=20, latency_ms=5)'")
        settings[parts[1]] = float(parts[2])
    if over_network and not {"nodes", "mbps"} <= settings.keys():
        raise UserError("strategy 'auto' needs `nodes` and `mbps` if other machines join, as in 'auto(nodes=3, mbps=20)'")
    _check({name: x for name, x in settings.items() if name != "latency_ms"}, {})
    words = ["-m", script.removeprefix(MODULE)] if script.startswith(MODULE) else [scripts.name_of(script)]
    nodes = int(settings.pop("nodes", 1))
    scenario = load_scenario(_equal_machines(_measure([*words, *argv], learners), None, learners, nodes, settings))
    steps_tokens = USUAL_STEPS * scenario.tokens_per_step * len(scenario.machines)
    best = planner.plan(scenario, tokens or steps_tokens, "medium" if tokens else "low", fewer=False)[0]
    say(f"the planner has chosen {best.options}, and predicts {best.tokens_per_s:,.0f} tokens/s")
    return best
