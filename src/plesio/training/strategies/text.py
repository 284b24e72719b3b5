"""Reads a schedule from the option `--strategy`: a text such as `sync until tokens=200k; decoupled(every=16)`, or a file."""

from __future__ import annotations

import inspect
import itertools
import re
import runpy
import tomllib
import typing
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import msgspec

from plesio import permissions
from plesio.errors import UserError
from plesio.registry import STRATEGIES
from plesio.training.strategies.barrier import All, Bounded, Free, Quorum
from plesio.training.strategies.base import Outer, Strategy
from plesio.training.strategies.schedule import Phase, Schedule

CALL = r"([A-Za-z][\w-]*)\s*(?:\((.*)\))?"
PHASE = re.compile(CALL + r"\s*(?:until\s+(tokens|rounds)\s*=\s*(\S+))?", re.DOTALL)
SUFFIXES = {"k": 10**3, "m": 10**6, "g": 10**9, "b": 10**9}
PARTS: dict[str, Any] = {"all": All, "quorum": Quorum, "bounded": Bounded, "free": Free, "outer": Outer}
ALIASES = {"streamingdiloco": "streaming"}
Every = int | Literal["auto"] | None


def parse(text: str, every: Every = None, start_rounds: int | None = None) -> Schedule:
    """Parse phases of the form `NAME[(KEY=VALUE, ...)] [until tokens=N|rounds=N]`, separated by ';', or raise UserError.

    N counts from the start of the run, and may end in k, M or G. The text can also be FILE.toml or FILE.py:NAME.
    every: the default of the setting `every`; 'auto' makes local steps self-paced.
    start_rounds: how many synchronous rounds precede a schedule of one phase; None: the strategy's own default.
    """
    if re.fullmatch(r"[^;]*\.py(:\w*)?", text):
        phases = _from_python(text)
    else:
        text = _from_toml(Path(text)) if text.endswith(".toml") else text
        phases = [_phase(part.strip(), None if every == "auto" else every) for part in text.split(";")]
    if every == "auto":
        phases = _self_paced(phases)
    _check(phases, text)
    if len(phases) > 1:
        if start_rounds:
            raise UserError(
                "--start-rounds works only with a schedule of one phase; "
                f"begin the schedule with `sync until rounds={start_rounds}; ...` instead"
            )
        return Schedule(tuple(phases))
    main = phases[0].strategy
    rounds = main.warmup_rounds if start_rounds is None else start_rounds
    start: Strategy = STRATEGIES.load("sync")()
    return Schedule.of(main, start if main.name != start.name else None, rounds, start_rounds is None)


def unused_every(schedule: Schedule, every: Every, text: str) -> str:
    """Return a message if the option `--every` has no effect on the schedule of this text; otherwise ''."""
    local = [phase.strategy.every for phase in schedule.phases if phase.strategy.kind == "local"]
    if every is None or (local and every in (*local, "auto")):
        return ""
    reason = f"sets every={local[0]} itself" if local else "exchanges gradients at every step"
    return f"--every has no effect, because {text} {reason}"


def explain() -> list[dict[str, str]]:
    """Describe each named strategy: its name, settings, purpose, cost and source."""
    found = []
    for name in STRATEGIES:
        make = STRATEGIES.load(name)
        what, cost, source = (inspect.getdoc(make) or "").split("\n\n")[:3]
        settings = ", ".join(f"{key}={x.default}".lower() for key, x in inspect.signature(make).parameters.items())
        cost, source = cost.removeprefix("Cost: "), source.removeprefix("Source: ")
        found.append({"name": name, "settings": settings, "what": what, "cost": cost, "source": source})
    return found


def _check(phases: list[Phase], text: str) -> None:
    for number, phase in enumerate(phases, 1):
        ends = phase.until_rounds is not None or phase.until_tokens is not None
        if ends == (number == len(phases)):
            problem = (
                "the last phase cannot have an end; remove its `until`, or add another phase" if ends
                else "it has no end; add `until tokens=N` or `until rounds=N`"
            )  # fmt: skip
            raise UserError(f"phase {number} of the schedule {text!r} ({phase.strategy.name}): {problem}")
    for first, later in itertools.combinations(phases, 2):
        names = f"{later.strategy.name} cannot come after {first.strategy.name}"
        if (first.strategy.sends, later.strategy.sends) == ("delta", "params"):
            raise UserError(f"{names}, because it would apply each late change in full; put it first, or use two runs")
        limits = (first.until_rounds, later.until_rounds), (first.until_tokens, later.until_tokens)
        if any(earlier and limit and limit <= earlier for earlier, limit in limits):
            raise UserError(f"{names} and end earlier; `until` counts from the start of the run, so raise its limit")


def _self_paced(phases: list[Phase]) -> list[Phase]:
    """Let the phases with local steps choose `every` by the link. Raises UserError if there is no such phase."""
    found = []
    for phase in phases:
        old = phase.strategy
        if old.kind == "local" and old.overlap != 0:
            every = -(-max(8, old.regional_every + 1) // old.fragments) * old.fragments
            changes: dict[str, Any] = {"every": every, "self_paced": True, "overlap": None}
            phase = msgspec.structs.replace(phase, strategy=Strategy(**msgspec.structs.asdict(old) | changes))
        found.append(phase)
    if not any(phase.strategy.self_paced for phase in found):
        raise UserError(
            f"--every auto hides exchanges behind training, but learners of {phases[-1].strategy.name} wait for each merge; "
            "omit --every auto, or choose decoupled, streaming or eager, without overlap=0"
        )
    return found


def _from_python(text: str) -> list[Phase]:
    path, _, name = text.rpartition(":") if not text.endswith(".py") else (text, "", "")
    if not name or not Path(path).is_file():
        raise UserError(f"--strategy {text!r} must name a file and a variable in it, such as plans.py:mine")
    permissions.check_way(Path(path), must_exist=True)
    try:
        found = runpy.run_path(path, run_name="strategy").get(name)
        subclass = _subclass_in(found)
        if isinstance(found, Strategy | Schedule):  # checks the types, because other processes will decode it
            found = msgspec.json.decode(msgspec.json.encode(found), type=type(found))
    except Exception as error:  # the user's file may raise anything
        raise UserError(f"{path} raised {type(error).__name__}: {error}") from error
    if not isinstance(found, Strategy | Schedule):
        raise UserError(f"{path} has no Strategy or Schedule named {name!r}; define one, e.g. {name} = DiLoCo(every=16)")
    if subclass:
        raise UserError(
            f"{name} in {path} uses your own class {subclass}, but a run keeps only a strategy's settings, and would ignore "
            "your methods; use the classes of plesio.strategies"
        )
    return list(found.phases) if isinstance(found, Schedule) else [Phase(found)]


def _subclass_in(value: object) -> str:
    """Return the name of a class in a strategy or a schedule that is not plesio's own; '' if there is none."""
    if isinstance(value, msgspec.Struct):
        own = type(value).__module__.startswith("plesio.")
        return _subclass_in(msgspec.structs.astuple(value)) if own else type(value).__name__
    return next(filter(None, map(_subclass_in, value)), "") if isinstance(value, tuple | list) else ""


def _from_toml(path: Path) -> str:
    """Return the text for a file with the settings of one phase, or with a table [[phase]] for each."""
    try:
        whole = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise UserError(f"the strategy in {path} cannot be read: {error}") from error
    tables = whole.get("phase", [whole])
    valid = isinstance(tables, list) and tables and all(isinstance(table, dict) and table for table in tables)
    if not valid or ("phase" in whole and len(whole) > 1):
        raise UserError(f"{path} must contain either the settings of one strategy or non-empty [[phase]] tables, not both")
    texts = []
    for table in tables:
        name, outer = table.pop("strategy", "strategy"), table.get("outer")
        until = "".join(f" until {x}={table.pop(f'until_{x}')}" for x in ("tokens", "rounds") if f"until_{x}" in table)
        if isinstance(outer, dict):
            table["outer"] = _call_text("outer", outer)
        texts.append(_call_text(name, table) + until)
    return "; ".join(texts)


def _call_text(name: str, settings: dict[str, Any]) -> str:
    return f"{name}({', '.join(f'{key}={value}' for key, value in settings.items())})"


def _phase(part: str, every: int | None) -> Phase:
    found = PHASE.fullmatch(part)
    if found is None:
        raise UserError(
            f"{part!r} is not a valid phase; write NAME, NAME(KEY=VALUE) or NAME until tokens=N, separated by ';'"
        )
    name, arguments, what, until = found.groups()
    if name not in STRATEGIES:
        name = re.sub("[-_]", "", name.lower())
    make = Strategy if name == "strategy" else STRATEGIES.load(ALIASES.get(name, name))
    amount = None if until is None else _whole(until, f"until {what}={until}")
    if amount is not None and amount < 1:
        raise UserError(f"strategy {name!r}: 'until {what}={until}' is not valid; {what} must be at least 1")
    strategy = _call(make, f"strategy {name!r}", arguments or "", {} if every is None else {"every": every})
    return Phase(strategy, amount if what == "rounds" else None, amount if what == "tokens" else None)


def _call(make: Callable[..., Any], what: str, arguments: str, defaults: dict[str, Any]) -> Any:
    """Call a preset or a class with the arguments in a text. An argument without a key is the next one in order."""
    known, types = list(inspect.signature(make).parameters), typing.get_type_hints(make)
    settings = {key: value for key, value in defaults.items() if key in known}
    for position, pair in enumerate(_split(arguments)):
        key, value = found.groups() if (found := re.fullmatch(r"(\w+)\s*=\s*(.*)", pair, re.DOTALL)) else (pair, pair)
        if found is None and position < len(known) and make is not Strategy:
            key = known[position]
        if key not in known:
            has = f"it has {', '.join(known)}" if known else "it has none"
            raise UserError(f"{what} has no setting {key!r}; {has}")
        settings[key] = _value(value.strip("'\""), types[key], pair)
    try:
        return make(**settings)
    except ValueError as error:
        raise UserError(f"{what}: {error}") from error


def _split(text: str) -> list[str]:
    """Split a text at the commas outside of parentheses."""
    parts, depth = [""], 0
    for character in text:
        depth += (character == "(") - (character == ")")
        if character == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += character
    return [part.strip() for part in parts if part.strip()]


def _value(text: str, annotation: Any, where: str) -> Any:
    types = typing.get_args(annotation) or (annotation,)
    if type(None) in types and text.lower() == "none":
        return None
    if parts := {name: part for name, part in PARTS.items() if part in types}:
        if (found := re.fullmatch(CALL, text, re.DOTALL)) is None or found[1].lower() not in parts:
            raise UserError(f"{where!r} in the strategy must be {' or '.join(f'{name}(...)' for name in parts)}")
        return _call(parts[found[1].lower()], found[1], found[2] or "", {})
    if bool in types:
        if text.lower() not in ("true", "false"):
            raise UserError(f"{where!r} in the strategy must be true or false")
        return text.lower() == "true"
    return _whole(text, where) if int in types else _number(text, where) if float in types else text


def _whole(text: str, where: str) -> int:
    value = _number(text, where)
    if value != int(value):
        raise UserError(f"{where!r} in the strategy must be a whole number, not {text!r}")
    return int(value)


def _number(text: str, where: str) -> float:
    factor = SUFFIXES.get(text[-1:].lower(), 1)
    try:
        value = float(text[:-1] if factor > 1 else text) * factor
        if value == value and abs(value) < 2**53:
            return value
    except ValueError:
        pass
    raise UserError(f"{where!r} in the strategy must be a number such as 16, 0.7 or 200k, not {text!r}")
