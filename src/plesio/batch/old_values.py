"""Finds values that a worker has loaded before a map began. The user may have replaced their files since then."""

from __future__ import annotations

import ast
import functools
import re
import sys
from collections.abc import Collection

from plesio.pool.worker import data_files, modules
from plesio.pool.worker.program_globals import DEFINITIONS, main_guards

READS_FILE = re.compile(r"(?!load_dotenv)(open|from_pretrained|(\w+_)?load(_\w+|txt)?|read_\w+)")
KEPT = (
    "warning: {0} was imported before this map began, and keeps {1}. If you have replaced a file that it has read, some "
    "or all results use the old file. Load files in the `setup` of a class, or restart the workers; then add --restart"
)


def warning_for(names: Collection[str], older: Collection[str]) -> str:
    """Return a warning if these modules, or their imports, keep loaded values. `older`: the modules from before the map."""
    if warning := data_files.warning_for(names, data_files.changed()):
        return f"{warning}; then add --restart"
    for name, file in modules.with_imports(names).items():
        if name in older and (kept := _kept(name, file.source)):
            return KEPT.format(file.path, kept)
    return ""


def _kept(module: str, source: bytes) -> str:
    """Describe a value that this module seems to keep; '' if there is none."""
    torch = sys.modules.get("torch")
    for name, value in tuple(getattr(sys.modules.get(module), "__dict__", {}).items()):
        if type(value) is data_files.Cache and value.__module__ == module and value.cache_info().currsize:
            function = getattr(value.__wrapped__, "__code__", None)
            if function and (not function.co_argcount or any(map(READS_FILE.fullmatch, function.co_names))):
                return f"the cached results of {name}"
        if torch is not None and issubclass(type(value), torch.nn.Module):
            return f"the model in its global variable {name}"
    return f"the data that it loads in line {line}" if (line := _loading_line(source)) else ""


@functools.lru_cache(maxsize=256)
def _loading_line(source: bytes) -> int:
    """Return a line that seems to read a file, at the top level or in a function with `global`; 0 if there is none."""
    statements = ast.parse(source).body
    guards = main_guards(statements)
    for nodes in (list(ast.walk(x)) for x in statements if x not in guards):
        sets_global = not isinstance(nodes[0], ast.ClassDef) and any(isinstance(x, ast.Global) for x in nodes)
        if not isinstance(nodes[0], DEFINITIONS) or sets_global:
            for call in (x for x in nodes if isinstance(x, ast.Call) and _reads_file(x)):
                return call.lineno
    return 0


def _reads_file(call: ast.Call) -> bool:
    name = getattr(call.func, "attr", None) or getattr(call.func, "id", "")
    arguments = (*call.args, *(x.value for x in call.keywords))
    writes = any(isinstance(x, ast.Constant) and x.value in ("w", "a", "x", "wb", "ab", "xb") for x in arguments)
    return READS_FILE.fullmatch(name) is not None and not writes
