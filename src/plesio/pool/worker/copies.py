"""Compares the code of a function that is given by name with its copy on another machine, or in another release."""

from __future__ import annotations

import contextlib
import itertools
import os
from pathlib import Path

from plesio.pool.worker import modules

Versions = dict[str, str]  # name of a user's module -> digest of its file; see `modules.versions`
MAX_ENTRIES = 1000  # of a folder, in the search for a deployment's link
FORMER_RELEASE = (
    "tasks that were submitted from {0} run the code there, although {1} now points to {2}. "
    "To run the new code, restart the programs in {0}, then rename that folder, and retry the tasks that fail"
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


def former_release(module: str, folders: tuple[str, ...]) -> str:
    """Return a warning if a deployment's link points to this worker's folder, but a task's module is in a sibling of it."""
    file = Path(module) if module.endswith(".py") else next(modules.places(module, folders), Path())
    for own in map(Path, modules.own_folders if file.is_absolute() else ()):
        depth = len(Path(os.path.commonpath((file, own))).parts) + 1
        old, new = Path(*file.parts[:depth]), Path(*own.parts[:depth])
        if len(own.parts) >= depth and file.is_relative_to(old.joinpath(*own.parts[depth:])):
            with contextlib.suppress(OSError):
                links = _links_near(new) if new.joinpath(*file.parts[depth:]).is_file() else {}
                if new in links and old.resolve() not in links:
                    return FORMER_RELEASE.format(old, links[new], new)
    return ""


def _links_near(release: Path) -> dict[Path, Path]:
    """Return the symbolic links in a release's parent and grandparent, by their targets."""
    entries = (x for folder in release.parents[:2] for x in itertools.islice(folder.iterdir(), MAX_ENTRIES))
    return {x.resolve(): x for x in entries if x.is_symlink()}


def differing(first: Versions, second: Versions) -> str:
    """Return the names of the modules that both have in different versions, or ''."""
    return ", ".join(sorted(name for name, digest in second.items() if first.get(name, digest) != digest))
