"""Tells apart what `plesio serve` can name. Imports nothing heavy."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import stat
from pathlib import Path

from plesio import permissions
from plesio.errors import UserError


def _exists(source: str) -> bool:
    """Return whether a path exists. Raises UserError if another user has planted it, even if it is a dangling link."""
    try:
        permissions.check_way(Path(source), must_exist=True)
    except FileNotFoundError:
        return False
    return os.path.exists(source)


def is_code(model: str) -> bool:
    """Return whether `model` names a function or a class, such as embed.py:Embed."""
    return bool(re.fullmatch(r".+:[^\W\d][\w.]*", model)) and not _exists(model)


def is_run(model: str) -> bool:
    """Return whether `model` is the folder or the HOST:PORT of a run."""
    return Path(model, "run.json").exists() if _exists(model) else bool(re.fullmatch(r".+:\d+", model))


def check_owners(*sources: str) -> None:
    """Raise UserError if another user has planted one of these folders. A source may also be empty, or no path."""
    for source in filter(os.path.exists, sources):
        permissions.check(Path(source))


def check_hub_names(*sources: str) -> None:
    """Raise UserError if another user could create a folder with the name of a model on Hugging Face.

    transformers prefers such a folder to the download, whenever it reads a file.
    """
    for name in sources:
        if name and not (_exists(name) or is_code(name) or is_run(name)) and os.stat(".").st_mode & stat.S_IWOTH:
            raise UserError(
                f"all users can write to {Path.cwd()}, so one of them could create the folder {name} there, which would "
                "replace the download from Hugging Face; start plesio in a folder of your own"
            )


def check_present(folders: tuple[str, ...]) -> None:
    """Raise UserError if this machine lacks a folder. transformers would otherwise download a model with its name."""
    for folder in folders:
        with contextlib.suppress(FileNotFoundError):  # another user can remove a planted link while later checks run
            permissions.check_way(Path(folder), must_exist=True)
            if Path(folder).is_dir():
                continue
        where = f"{Path(folder).absolute()} does not exist on {socket.gethostname()}"
        raise UserError(f"{where}; copy the folder there, or name one that all workers can read")


def check_exists(model: str) -> None:
    """Raise UserError unless `model` can be code, a model's folder, a run, or the name of a model on Hugging Face."""
    file = model.rpartition(":")[0]
    if is_code(model) and file.endswith(".py") and not Path(file).is_file():
        raise UserError(f"{file} does not exist; check its path")
    if is_code(model) or is_run(model) or Path(model, "config.json").exists():
        return
    if model.endswith(".py"):
        raise UserError(f"{model} names no class or function; write {model}:NAME")
    if Path(model, "adapter_config.json").exists():
        raise UserError(f"{model} has only a PEFT adapter; save `model.merge_and_unload()` to a folder, and serve that one")
    if Path(model).exists():
        raise UserError(
            f"{model} is not a run's folder, and has no config.json; name a model's folder, a run, or FILE.py:CLASS"
        )
    if not re.fullmatch(r"\w[\w.-]*/[\w.-]+", model) or Path(model).parent.exists():
        raise UserError(
            f"{model} does not exist; name a model's folder, a run, FILE.py:CLASS, or OWNER/NAME on Hugging Face. "
            "A run must have begun; only --follow waits for one"
        )
