"""What a replica has loaded, as checksums. The router compares them, so that two models never answer side by side."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from plesio.pool.worker import copies, modules

Contents = dict[str, str]  # the name of a user's module, the path of a file, WEIGHTS or RUN -> its checksum
WEIGHTS, RUN = "the weights", "the run"
WHOLE_BYTES = 16 << 20  # the checksum of a larger file covers its size and SAMPLES of its parts
SAMPLES, SAMPLE_BYTES = 256, 4096
# Libraries read files in these folders that say nothing about the model, and that differ between machines.
SYSTEM = ("/proc", "/sys", "/dev", "/etc", "/usr", "/lib", "/run", sys.prefix, sys.base_prefix)


@contextlib.contextmanager
def recorded(files: bool) -> Iterator[Contents]:
    """Yield a dict. After the block, it holds a checksum for each of the user's imported modules.

    `files`: also add a checksum for each file that Python reads in the block, unless `_name_of` excludes it.
    """
    contents: Contents = {}
    seen: set[str] = set()
    names: dict[str, str] = {}  # the path of a file -> its name in `contents`
    skipped, active = (*SYSTEM, tempfile.gettempdir()), True

    def on_event(event: str, args: tuple[Any, ...]) -> None:
        if not active or event != "open" or isinstance(args[0], int):
            return
        with contextlib.suppress(OSError, ValueError):  # the program's own call reports the error
            path = os.path.abspath(os.fsdecode(args[0]))
            if path.endswith(".pyc"):  # Python opens a source file only if it has no current bytecode
                path = importlib.util.source_from_cache(path)
            if path not in seen and os.path.isfile(path):
                seen.add(path)  # `_checksum` opens the file, too
                if not args[2] & (os.O_WRONLY | os.O_RDWR) and (name := _name_of(Path(path), skipped)):
                    contents[name], names[path] = _checksum(path), name
            elif args[2] & os.O_CREAT:
                seen.add(path)  # the model writes this file itself

    modules.record_imports()
    if files:
        sys.addaudithook(on_event)  # Python cannot remove a hook
    try:
        yield contents
    finally:
        active = False
    for module in list(sys.modules.values()):  # imported files count as modules, or not at all
        if isinstance(file := getattr(module, "__dict__", {}).get("__file__"), str):
            contents.pop(names.get(os.path.abspath(file), ""), None)
    contents.update(modules.versions(modules.loaded_names()))


def _name_of(path: Path, skipped: tuple[str, ...]) -> str:
    """Return the name of a file of the model; '' for hidden, temporary and installed files."""
    own = Path.cwd().name and path.is_relative_to(Path.cwd())
    name = path.relative_to(Path.cwd()) if own else path
    other = modules.is_installed(str(path)) or any(map(name.is_relative_to, skipped))
    return "" if other or any(part.startswith(".") for part in name.parts) else str(name)


def _checksum(path: str) -> str:
    size_bytes = os.path.getsize(path)
    digest = hashlib.sha256(b"%d" % size_bytes)
    with open(path, "rb") as file:
        if size_bytes <= WHOLE_BYTES:
            digest.update(file.read())
        else:
            for number in range(SAMPLES):
                digest.update(os.pread(file.fileno(), SAMPLE_BYTES, size_bytes * number // SAMPLES))
    return digest.hexdigest()[:16]


def other_code(contents: Contents, model: str) -> str:
    """Compare the config.json or Python code of `model` here with a replica's. Return the names that differ, or ''.

    `contents`: the checksums of what the replica has loaded.
    """
    if (config := os.path.normpath(f"{model}/config.json")) in contents and os.path.isfile(config):
        return config if contents[config] != _checksum(config) else ""
    own, file = copies.versions_here(model), model.rpartition(":")[0]
    is_missing = file.endswith(".py") and own and modules.file_digest(file) not in contents.values()
    return file if is_missing else copies.differing(own, contents)


def version_of(contents: Contents) -> str:
    """Return one checksum of all contents. Their names do not count, because paths may differ between machines."""
    return hashlib.sha256(" ".join(sorted(contents.values())).encode()).hexdigest()[:8]


def difference(one: Contents, other: Contents) -> str:
    """Name the contents that differ; '' if the models are the same."""
    if version_of(one) == version_of(other):
        return ""
    names = sorted(name for name in one | other if one.get(name) != other.get(name))
    return ", ".join(names[:5]) + (", ..." if names[5:] else "")
