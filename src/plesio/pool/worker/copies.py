"""Compares the code of a function that is given by name with its copy on another machine."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from plesio.pool.worker import modules

Versions = dict[str, str]  # name of a user's module -> digest of its file; see `modules.versions`


def versions_here(fn: str) -> Versions:
    """Return the digests of the file that defines `fn`, and of the user's modules that this file imports.

    Reads the files on this machine, without importing them. Returns {} if the file is missing, or is part of an installed
    package. `fn`: 'module:name' or 'path/to/script.py:name'.
    """
    module, folders, found = fn.rpartition(":")[0], modules.user_folders(), Versions()
    with contextlib.suppress(FileNotFoundError):  # the folder was deleted
        folders += () if modules.is_installed(os.getcwd()) else (os.getcwd(),)
    pending, seen = [module], {""}
    if module.endswith(".py"):
        if modules.is_installed(script := os.path.abspath(module)) or not (digest := modules.file_digest(script)):
            return {}
        found[os.path.basename(os.path.realpath(script))], folders = digest, (os.path.dirname(script), *folders)
        pending = list(modules.imported_names(Path(script).read_bytes(), ""))
    elif not any(modules.places(module, folders)):
        return {}
    while pending:
        if (name := pending.pop()) in seen:
            continue
        seen.add(name)
        pending.append(parent := name.rpartition(".")[0])
        if (file := next(modules.places(name, folders), None)) and (digest := modules.file_digest(str(file))):
            found[name] = digest
            pending += modules.imported_names(file.read_bytes(), name if file.name == "__init__.py" else parent)
    return found


def differing(first: Versions, second: Versions) -> str:
    """Return the names of the modules that both have in different versions, or ''."""
    return ", ".join(sorted(name for name, digest in second.items() if first.get(name, digest) != digest))
