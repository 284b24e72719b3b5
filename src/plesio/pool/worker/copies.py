"""Compares the code of a function that is given by name with its copy on another machine, or in another release."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from plesio.pool.worker import modules

Versions = dict[str, str]  # name of a user's module -> digest of its file; see `modules.versions`
LINK = "current"  # tools for deployments give this name to the link to the active release
OTHER_RELEASE = (
    "tasks that were submitted from {0} run the code there, although {1} points to {2}. "
    "If that code is outdated, end the programs that use it, rename its folder, and retry the tasks that then fail"
)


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


def other_release(module: str, folders: tuple[str, ...]) -> str:
    """Return a warning if a deployment's link points to this worker's folder, but a task's module is in a sibling of it."""
    file = Path(module) if module.endswith(".py") else next(modules.places(module, folders), Path())
    for own in map(Path, modules.own_folders if file.is_absolute() else ()):
        depth = len(Path(os.path.commonpath((file, own))).parts) + 1
        other, release = Path(*file.parts[:depth]), Path(*own.parts[:depth])
        if len(own.parts) >= depth and os.path.isfile(release.joinpath(*file.parts[depth:])):
            for link in (folder / LINK for folder in release.parents[:2]):
                if os.path.islink(link) and link.resolve() == release != other.resolve():
                    return OTHER_RELEASE.format(other, link, release)
    return ""


def differing(first: Versions, second: Versions) -> str:
    """Return the names of the modules that both have in different versions, or ''."""
    return ", ".join(sorted(name for name, digest in second.items() if first.get(name, digest) != digest))
