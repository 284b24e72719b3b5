"""The training script on the command line of `plesio run` and `plesio join`: a Python file, or a module after `-m`."""

from __future__ import annotations

import importlib.util
import os
import sys
from pathlib import Path
from typing import Any

from typer.core import TyperCommand

from plesio import permissions
from plesio.errors import UserError
from plesio.processes.launcher import MODULE

# Options of plesio that few scripts have. If one stands after the script, the user has probably misplaced it.
OWN_OPTIONS = (
    "--learners", "--total-learners", "--until-tokens", "--start-rounds", "--keep-snapshots", "--token-file", "--web",
    "--web-listen",
)  # fmt: skip


class ScriptCommand(TyperCommand):
    """A `plesio` command that runs a script. The script gets all arguments after it, so options of plesio come before.

    In `plesio join HOST:PORT`, the address is read as `--run HOST:PORT`: if it were a positional argument, click would pass
    all options that follow it to the script.
    """

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return ["[OPTIONS]", "SCRIPT [ARGUMENTS]..."]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        example = f"`plesio {ctx.info_name} --learners 2 train.py`"
        if ctx.info_name == "join":
            example = "`plesio join HOST:PORT --token-file token train.py`"
            if args and not args[0].startswith("-"):
                args = ["--run", *args]
        if not args:
            raise UserError(f"no script was given; write e.g. {example}, or see `plesio {ctx.info_name} --help`")
        given = list(args)
        rest = super().parse_args(ctx, args)
        if "--" not in given[: len(given) - len(rest)]:
            _check_arguments(ctx.params["script"], rest)
        return rest


def _check_arguments(script: str, arguments: list[str]) -> None:
    """Raise UserError if an option of plesio stands after a script that does not know it."""
    path = Path(script)
    text = path.read_text(errors="replace") if path.is_file() else ""
    for word in arguments:
        option = word.partition("=")[0]
        if option in OWN_OPTIONS and text and option[2:].replace("-", "_") not in text.replace("-", "_"):
            raise UserError(
                f"write {option} before {script}, because all words after the script are passed on to it; if {option} is an "
                f"option of the script, write `--` before {script}"
            )


def find(script: str, module: bool) -> str:
    """Return what the learners will run: the script's absolute path, or '-m MODULE'. Raises UserError if it is missing."""
    if module:
        check(MODULE + script)
        return MODULE + script
    if not Path(script).is_file():
        hint = f"; to start a module, write `-m {script}`" if _module_exists(script) else ""
        raise UserError(f"script {script!r} does not exist; give the path of a Python file{hint}")
    if permissions.is_public(str(Path(script).parent)):  # `resolve` would hide a planted link from the learners' check
        permissions.check_way(Path(script), must_exist=True)
    return str(Path(script).resolve())


def check(script: str) -> None:
    """Raise UserError if the script does not exist. `script`: what `find` returned."""
    if script.startswith(MODULE) and not _module_exists(script.removeprefix(MODULE)):
        raise UserError(
            f"module {script.removeprefix(MODULE)!r} is neither in {os.getcwd()} nor installed; start the command in the "
            "folder in which `python -m` finds it"
        )
    if not script.startswith(MODULE) and not Path(script).is_file():
        raise UserError(f"script {script!r} does not exist any more; name its new path with `plesio resume --script`")


def check_stored(script: str) -> None:
    """Raise UserError if the script that a run's folder names is missing, or if another user may have planted it."""
    check(script)
    if not script.startswith(MODULE):
        permissions.check_way(Path(script), must_exist=True)


def name_of(script: str) -> str:
    """Return a script, as `find` returned it, for messages: relative to the current folder if the script is in it."""
    path = Path(script)
    return str(path.relative_to(Path.cwd())) if path.is_relative_to(Path.cwd()) else script


def _module_exists(name: str) -> bool:
    """Whether `python -m NAME` would find the module here. Imports nothing: that could take long."""
    first, *rest = name.split(".")
    if not all(part.isidentifier() for part in (first, *rest)):
        return False
    before = list(sys.path)
    sys.path.insert(0, os.getcwd())
    try:
        found = importlib.util.find_spec(first)
    finally:
        sys.path[:] = before
    if found is None or not rest:
        return found is not None
    inside = [Path(folder, *rest) for folder in found.submodule_search_locations or []]
    return any(path.is_dir() or path.with_suffix(".py").is_file() for path in inside)
