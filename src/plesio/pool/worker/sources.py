"""The files of imported modules, as this process first saw them. After an edit, a file no longer has the module's code."""

from __future__ import annotations

import sys
from pathlib import Path

seen: dict[str, tuple[object, str, bytes]] = {}  # by name: a module, its file, and that file's content


def read(name: str, path: str) -> bytes:
    """Return the content of a module's file at the first call since its import; b'' if the file cannot be read."""
    module = sys.modules.get(name)
    if (known := seen.get(name)) is not None and known[0] is module and known[1] == path:
        return known[2]
    try:
        source = Path(path).read_bytes()
    except OSError:
        return b""
    if module is not None:
        seen[name] = module, path, source
    return source
