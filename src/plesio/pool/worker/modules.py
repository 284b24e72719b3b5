"""The user's modules in this process: their folders, the digests of their files, and when to import them again.

A user's module is one that is not installed: a script, a file beside it, or a package under development. If one of them
has changed, a slot unloads all of them, because the others may refer to the old code. Like `sys.modules`, the state of
this file belongs to the process.

A helper is a user's module that a function's file imports, directly or not. A task names the version of each helper, so
that all slots run the same code for it. Each message repeats this list, so a helper takes only 8 bytes; see `_entry`.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import functools
import gc
import hashlib
import importlib.util
import inspect
import os
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from importlib.machinery import ExtensionFileLoader, ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from plesio import permissions
from plesio.errors import UserError
from plesio.pool.worker import sources, spawned

SCRIPT = "plesio_script_"  # a script is imported as a module whose name begins with this text
INSTALLED = (Path(os.__file__).parent, Path(sys.executable).parent, Path(__file__).parents[2])
DIFFERS = (
    "{} on this worker differs from the file that submitted the task; if you have edited it, restart your program. "
    "Then `plesio tasks retry --matching 'differs from the file'` runs the failed tasks with the new code. "
    "If you have not edited it, copy the file to the worker's machine, or restart the worker"
)
REPLACED = (
    "while this task ran, another task has loaded its own module {!r}, from {}; that is an edited file, or another "
    "program's. Move the import, or the `pickle.load` that causes it, to the top level of the task's file, without `lazy`. "
    "Or use a function that is not async, with run='process'"
)


class LoadedFile(NamedTuple):
    """The file of a module when it was imported. `stamp`: see `stamp_of`."""

    path: str
    stamp: tuple[int, int]
    digest: str
    source: bytes


on_unload: list[Callable[[], None]] = [spawned.end_reused]  # functions that clear caches of the user's code
task_helpers: ContextVar[bytes] = ContextVar("task_helpers", default=b"")  # those of the running task
task_search: ContextVar[tuple[str, ...]] = ContextVar("task_search", default=())  # the folders of the running task
plain_helpers = b""  # the helpers of the running plain task; its threads do not inherit `task_helpers`
is_gateway = False  # whether this process only submits tasks for others; a deployment can leave its folder outdated
_loaded: dict[str, LoadedFile] = {}  # by module name
own_folders: tuple[str, ...] = ()  # the folders with which the worker was started
_task_folders: tuple[str, ...] = ()  # the folders of the program that submitted the latest task
_left_out: tuple[str, ...] = ()  # the task's folders that are not on `sys.path`; see `_is_searchable`


class RecordingLoader(SourceFileLoader):
    """Records each imported file. This loader ignores .pyc files, which miss a second edit within one second."""

    def get_code(self, fullname: str) -> CodeType:
        stamp, source = stamp_of(self.path), self.get_data(self.path)
        file = LoadedFile(self.path, stamp, _digest(source), source)
        if _differs(fullname, file, task_helpers.get(plain_helpers)):  # an import inside of the task's function
            raise UserError(DIFFERS.format(self.path))
        _loaded[fullname] = file
        return self.source_to_code(source, self.path)


class _RecordingGuard(permissions.ImportGuard):
    """Gives the user's modules to a RecordingLoader. Refuses another user's file."""

    def check(self, spec: ModuleSpec, file: Path) -> None:
        if not is_installed(str(file)):
            permissions.check_way(file, must_exist=True)
            if type(spec.loader) in (SourceFileLoader, permissions.SourceOnlyLoader):
                spec.loader = RecordingLoader(spec.name, str(spec.origin))


@functools.cache
def record_imports() -> None:
    """From now on, record the user's modules that this worker imports. Idempotent."""
    global own_folders
    own_folders = user_folders()
    _RecordingGuard().install()


def use_current_folder() -> None:
    """Let this process import the user's modules from the current folder, and call `record_imports`, which checks them."""
    with contextlib.suppress(FileNotFoundError):  # the folder was deleted
        if os.getcwd() not in sys.path and "" not in sys.path:
            sys.path.insert(0, os.getcwd())
    record_imports()


def become_gateway() -> None:
    """Let workers import from this process's current folder. This process must not, because tasks may write there."""
    global is_gateway, _task_folders
    is_gateway = True
    with contextlib.suppress(FileNotFoundError):  # the folder was deleted
        _task_folders = _not_installed((os.getcwd(), *sys.path))
    record_imports()


def is_installed(path: str) -> bool:
    """Does this file or folder belong to Python, to plesio, or to an installed package?"""
    return "/site-packages" in path or "/dist-packages" in path or any(map(Path(path).is_relative_to, INSTALLED))


def user_folders() -> tuple[str, ...]:
    """Return the folders in which this program finds the user's modules. In a task, return the submitter's folders."""
    return _task_folders or _not_installed(tuple(folder or os.getcwd() for folder in sys.path))


@functools.lru_cache(maxsize=1)
def _not_installed(path: tuple[str, ...]) -> tuple[str, ...]:
    folders = dict.fromkeys(map(os.path.abspath, path))
    return tuple(folder for folder in folders if os.path.isdir(folder) and not is_installed(folder))


def digest_of(module: ModuleType) -> str:
    """Return the digest of a module's file; '' if it has no readable file."""
    if (loaded := _loaded.get(module.__name__)) is not None:
        return loaded.digest
    return _digest(source) if (source := sources.read(module.__name__, getattr(module, "__file__", None) or "")) else ""


def loaded_names() -> set[str]:
    """Return the names of the user's modules that this worker has imported."""
    return set(_loaded)


def loaded_count() -> int:
    """Return how many of the user's modules this worker has imported."""
    return len(_loaded)


def helpers_of(module: ModuleType) -> bytes:
    """Return the versions of a module's helpers, as `CodeOrigin.helpers`. It imports nothing.

    In a worker, only imported helpers count, because the worker would not notice an edit of the others.
    """
    in_worker, package = module.__name__ in _loaded, getattr(module, "__package__", None) or ""
    own = _loaded[module.__name__].source if in_worker else sources.read(module.__name__, module.__file__ or "")
    pending, seen, entries = [package, *imported_names(own, package)], {"", "__main__"}, []
    while pending:
        if (name := pending.pop()) in seen:
            continue
        seen.add(name)
        pending.append(parent := name.rpartition(".")[0])
        if (file := _loaded.get(name) if in_worker else _find_file(name)) is not None:
            entries.append(_entry(name, file))
            pending += imported_names(file.source, name if file.path.endswith("__init__.py") else parent)
    return b"".join(entries)


def _find_file(name: str) -> LoadedFile | None:
    """Read the file that this program has imported under a name, or would import. None: it is not a user's module."""
    if name in sys.modules:
        path = inspect.getattr_static(sys.modules[name], "__file__", None)  # this does not load a lazy module
    else:
        path = next(map(str, places(name, user_folders())), None)
    if not isinstance(path, str) or not path.endswith(".py") or is_installed(path) or not os.path.isfile(path):
        return None
    return LoadedFile(path, stamp_of(path), _digest(source := sources.read(name, path)), source)


def note_imported() -> None:
    """Read the files of the user's modules that this program has imported, before somebody edits them."""
    for name in tuple(sys.modules):
        _find_file(name)


def _entry(name: str, file: LoadedFile) -> bytes:
    """Return 8 bytes: the CRC-32 of the module's name, and then the first 4 bytes of its file's digest."""
    return zlib.crc32(name.encode()).to_bytes(4) + bytes.fromhex(file.digest[:8])


@functools.lru_cache(maxsize=64)
def _entries(helpers: bytes) -> dict[bytes, bytes]:
    return {helpers[at : at + 4]: helpers[at : at + 8] for at in range(0, len(helpers), 8)}


def _differs(name: str, file: LoadedFile, helpers: bytes) -> bool:
    entry = _entry(name, file)
    return _entries(helpers).get(entry[:4], entry) != entry


def differing_helper(helpers: bytes) -> str:
    """Return the path of a helper that this worker has imported in another version, or ''."""
    return next((file.path for name, file in tuple(_loaded.items()) if _differs(name, file, helpers)), "")


def versions(names: Iterable[str]) -> dict[str, str]:
    """Return name -> digest for these modules and for all that they have imported. Installed modules are left out."""
    files = with_imports(names).items()
    return {os.path.basename(file.path) if name.startswith(SCRIPT) else name: file.digest for name, file in files}


def with_imports(names: Iterable[str]) -> dict[str, LoadedFile]:
    """Return the files of these modules and of their direct and indirect imports, by name. Skip installed modules."""
    found: dict[str, LoadedFile] = {}
    pending, seen = list(names), {""}
    while pending:
        if (name := pending.pop()) in seen:
            continue
        seen.add(name)
        pending.append(parent := name.rpartition(".")[0])
        if (file := _loaded.get(name)) is not None:
            found[name] = file
            pending += imported_names(file.source, name if file.path.endswith("__init__.py") else parent)
    return found


@functools.lru_cache(maxsize=4096)
def imported_names(source: bytes, package: str) -> list[str]:
    """Return the absolute names in all import statements of a module, also in those inside of functions."""
    names: list[str] = []
    with contextlib.suppress(SyntaxError, ValueError):  # such a module has imported nothing
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                names += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and node.level <= package.count(".") + bool(package):
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                names += [f"{base}.{alias.name}" for alias in node.names]
    return names


def use_folders(folders: tuple[str, ...]) -> None:
    """Search the folders of a task's program first, and then the worker's own folders."""
    global _task_folders, _left_out
    if folders != _task_folders or any(map(_is_searchable, _left_out)):
        _task_folders, _left_out = folders, tuple(x for x in folders if not _is_searchable(x))
        sys.path[:] = [x for x in sys.path if x not in _left_out]
        _search_first(tuple(x for x in (*folders, *own_folders) if x not in _left_out))


def _is_searchable(folder: str) -> bool:
    """May this folder be on `sys.path`? Another user could create a missing one, and child processes check no import."""
    try:
        permissions.check_way(Path(folder), must_exist=True)
    except (UserError, FileNotFoundError):
        return False
    return True


def prefer_own_copy(module: str, folders: tuple[str, ...]) -> tuple[str, ...]:
    """Return the folders to search. The worker's own folders precede `folders` if they have this module."""
    return tuple(dict.fromkeys((*own_folders, *folders))) if any(places(module, own_folders)) else folders


def with_script_folder(script: str, folders: tuple[str, ...]) -> tuple[str, ...]:
    """Return a script's folder, followed by `folders`. Leave it out if `import_script` would not accept the path."""
    if not _is_searchable(script):  # the resolved path would not show that another user's link leads there
        return folders
    return tuple(dict.fromkeys((str(Path(script).resolve().parent), *folders)))


def _search_first(folders: tuple[str, ...]) -> None:
    sys.path[:] = dict.fromkeys((*folders, *sys.path))
    if any(_is_hidden(name, Path(file.path), folders) for name, file in tuple(_loaded.items())):
        _unload()


def _is_hidden(name: str, file: Path, folders: tuple[str, ...]) -> bool:
    """Would an import from these folders find another file for this module? Many projects have a `utils.py`."""
    return next(places(name, folders), file).resolve() != file.resolve()


def places(name: str, folders: tuple[str, ...]) -> Iterator[Path]:
    """Return the files of a module in these folders, in the order in which an import searches."""
    places = (Path(folder, name.replace(".", "/") + end) for folder in folders for end in ("/__init__.py", ".py"))
    return filter(os.path.exists, places)


def unload_if_edited() -> None:
    """Unload the user's modules if the content of one of their files has changed."""
    files = tuple(_loaded.values())
    if any(stamp_of(file.path) != file.stamp and file_digest(file.path) != file.digest for file in files):
        _unload()
        gc.collect()  # a module's functions refer to its variables, which may hold a large model


def _unload() -> None:
    """Unload the user's packages, except those with compiled extensions: Python cannot import these twice."""
    packages = {name.partition(".")[0] for name in tuple(_loaded)}
    names = [name for name in tuple(sys.modules) if name.partition(".")[0] in packages]
    compiled = [
        name for name in names if isinstance(getattr(sys.modules[name], "__loader__", None), ExtensionFileLoader)
    ]
    kept = {name.partition(".")[0] for name in compiled}
    for name in {*names, *_loaded}:
        if name.partition(".")[0] not in kept:
            sys.modules.pop(name, None)
            _loaded.pop(name, None)
        elif name in _loaded:  # keep the old digest, so that tasks that need the new code are refused
            _loaded[name] = _loaded[name]._replace(stamp=stamp_of(_loaded[name].path))
    for clear in on_unload:
        clear()


@functools.cache
def check_later_imports() -> None:
    """Refuse to give a running coroutine or thread another task's module. No import hook sees a module that is loaded."""
    bootstrap: Any = sys.modules["importlib._bootstrap"]
    statement, by_name = builtins.__import__, bootstrap._gcd_import

    def checked(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> ModuleType:
        module = statement(name, globals, locals, fromlist, level)
        base = getattr(module, "__name__", "") if level else name
        _refuse_replaced(base, *(f"{base}.{item}" for item in fromlist or ()))
        return module

    def checked_by_name(name: str, package: str | None = None, level: int = 0) -> Any:
        module = by_name(name, package, level)
        _refuse_replaced(getattr(module, "__name__", "") if level else name)
        return module

    # Modules may have their own reference to `importlib.import_module`, so replace the function that it calls.
    builtins.__import__, bootstrap._gcd_import = checked, checked_by_name


def _refuse_replaced(*names: str) -> None:
    helpers, folders = task_helpers.get(), task_search.get()
    for name, file in with_imports(names).items() if helpers else ((x, _loaded[x]) for x in names if x in _loaded):
        is_foreign = name in names and folders != _task_folders and _is_foreign(name, file, folders)
        if is_foreign or _differs(name, file, helpers):
            raise UserError(REPLACED.format(name, file.path))


def _is_foreign(name: str, file: LoadedFile, folders: tuple[str, ...]) -> bool:
    """Do these folders have another version of this module?"""
    own = next(places(name, folders), None)
    return own is not None and str(own) != file.path and file_digest(str(own)) != file.digest


def import_script(path: str) -> ModuleType:
    """Import a script as a module. The part under `if __name__ == "__main__"` does not run."""
    permissions.check_way(Path(path), must_exist=True)
    file = Path(path).resolve()
    _search_first((str(file.parent),))
    name = SCRIPT + file.stem
    while name in sys.modules:
        if sys.modules[name].__file__ == str(file):
            return sys.modules[name]
        name += "_"  # another folder has a script with the same name
    spawned.offer(name, str(file))
    loader = RecordingLoader(name, str(file))
    spec = importlib.util.spec_from_file_location(name, file, loader=loader)
    assert spec is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def import_name(name: str) -> str:
    """Return the name under which workers import a module of this process. A script has its path; a notebook has ''."""
    if not (is_main := name in ("__main__", "__mp_main__")) and not name.startswith(SCRIPT):  # see multiprocessing.spawn
        return name
    module = sys.modules.get(name)
    spec, file = getattr(module, "__spec__", None), getattr(module, "__file__", None)
    if is_main and spec is not None and spec.parent:  # `python -m package.program`
        return str(spec.name)
    return str(Path(file).resolve()) if file else ""


def stamp_of(path: str) -> tuple[int, int]:
    """Return when a file was last changed, and its size. This is faster than reading the file."""
    try:
        status = os.stat(path)
    except OSError:
        return 0, 0
    return status.st_ctime_ns, status.st_size


def file_digest(path: str) -> str:
    """Return the digest of a module's file; '' if the file cannot be read."""
    try:
        return _digest(Path(path).read_bytes())
    except OSError:
        return ""


def _digest(source: bytes) -> str:
    return hashlib.blake2b(source, digest_size=8).hexdigest()
