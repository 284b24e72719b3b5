"""Write commands.md and python.md from the help texts of the commands and the docstrings of the code.

    python docs/reference/generate.py

A test fails if the pages are not current.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

import plesio.batch
import plesio.data
import plesio.pool.client
import plesio.training
from plesio import planning, sim, strategies
from plesio.cli.main import app
from plesio.planning.planner import RunPlan
from plesio.planning.simulation.results import SimulationResult
from plesio.pool.client import counters, locks, periodic, queues
from plesio.training.learner import sharing

HERE = Path(__file__).parent
NOTE = "<!-- Written by generate.py. Change the code, not this page. -->"
SECTIONS: dict[str, tuple[Any, ...]] = {
    "Training": (plesio.join, plesio.training.Run, plesio.training.Learner, plesio.training.Unit, plesio.training.ddp_hook),
    "Strategies": (strategies.Strategy, strategies.Outer, strategies.Quorum, strategies.Bounded, strategies.Phase),
    "Shared tensors": (sharing.StrongTensor, sharing.EventualTensor),
    "Followers": (plesio.follow, plesio.training.Follower),
    "Planning": (
        planning.simulate, SimulationResult, planning.load_scenario, planning.plan, planning.predict, RunPlan,
        planning.goodput, planning.bandwidth_for, planning.sweep, sim.World, sim.SimQueue,
    ),
    "Formulas": tuple(x for name, x in vars(planning.cost).items() if hasattr(x, "__wrapped__")),
    "Data": (plesio.data.open_source, plesio.data.batches, plesio.batch.map_records),
    "Tasks": (
        plesio.connect, plesio.attach, plesio.task, plesio.progress, plesio.pool.client.Client, plesio.pool.client.Future,
        queues.MessageQueue, queues.ReceivedMessage, queues.Topic, locks.Lock, locks.HeldLock, locks.ReadWriteLock,
        counters.Counter, counters.Barrier, counters.Event, periodic.PeriodicTask,
    ),
}  # fmt: skip


def commands(command: Any, name: str, level: int) -> Iterator[str]:
    """Yield the lines that describe a command and its subcommands."""
    yield f"\n{'#' * level} {name}\n"
    yield escape(inspect.cleandoc(command.help or ""))
    options = [p for p in command.params if p.name != "help" and not getattr(p, "hidden", False)]
    if options:
        yield "\n| Option | Meaning |\n|---|---|"
        for option in options:
            yield f"| {names(option)} | {escape(option.help or '')}{default(option)} |"
    for child, subcommand in sorted(getattr(command, "commands", {}).items()):
        yield from commands(subcommand, f"{name} {child}", level + 1 if level == 1 else level)


def names(option: Any) -> str:
    """Return how to write an option, or the name of an argument."""
    if not option.opts[0].startswith("-"):
        return f"`{(option.metavar or option.name).upper()}`"
    return ", ".join(f"`{word}`" for word in reversed(option.opts))


def default(option: Any) -> str:
    given = option.default
    shown = (
        option.show_default and given not in (None, "", (), []) and not isinstance(given, bool) and not callable(given)
    )
    return f" Default: `{getattr(given, 'value', given)}`." if shown and "Default" not in (option.help or "") else ""


def escape(text: str) -> str:
    """Make a help text safe for a table in Markdown. Help texts escape the brackets of rich."""
    return text.replace("\\[", "[").replace("|", "\\|").replace("*", "\\*")


def objects(found: Any, owner: str = "") -> Iterator[str]:
    """Yield the lines that describe a function, or a class with its public methods."""
    name = found.__name__
    if inspect.isclass(found):
        yield f"\n### {name}\n"
        yield text_of(found)
        bases = found.__mro__[1:] if found is plesio.training.Run else ()
        inherited = {key: member for base in bases for key, member in vars(base).items()}
        members = [m for m in (vars(found) | inherited).items() if not m[0].startswith("_")]
        for key, member in members:
            if isinstance(member, property):
                yield f"\n**`.{key}`**  \n{text_of(member)}"
            elif callable(member) and member.__doc__:
                yield from objects(member, ".")
        return
    arguments = [
        p.replace(annotation=p.empty) for p in inspect.signature(found).parameters.values() if p.name != "self"
    ]
    shown = re.sub(r"<function (\w+) .*?>", r"\1", str(inspect.Signature(arguments)))
    yield f"\n**`{owner or place(found)}{name}{shown}`**  \n{text_of(found)}"


def place(found: Any) -> str:
    """Return the module from which users import a function, and a dot."""
    package = "plesio" if found.__name__ in plesio.__all__ else ".".join(found.__module__.split(".")[:2])
    return f"{found.__module__ if found.__module__.endswith('.cost') else package}."


def text_of(found: Any) -> str:
    """Return a docstring as Markdown. A star needs a backslash, except in code, where the backslash would be shown."""
    text = re.sub(r"(?m)^    ", "", inspect.cleandoc(found.__doc__ or ""))
    return re.sub(r"(`[^`]*`)|\*", lambda match: match[1] or "\\*", text)


def pages() -> dict[str, str]:
    """Return the text of each generated page."""
    command = "\n".join(commands(typer.main.get_command(app), "plesio", 1))
    python = [f"# Python interface\n\n{NOTE}"]
    for title, members in SECTIONS.items():
        python += [f"\n## {title}", *(line for member in members for line in objects(member))]
    return {
        "commands.md": f"{NOTE}\n{command}\n",
        "python.md": "\n".join(python) + "\n",
    }


if __name__ == "__main__":
    for page, text in pages().items():
        (HERE / page).write_text(text)
