"""Import a task's function by its name: 'package.module:name' or 'path/to/script.py:name'."""

from __future__ import annotations

import contextlib
import difflib
import importlib
import inspect
import os
import re
import reprlib
import signal
import threading
import time
import traceback
from annotationlib import Format
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from plesio import permissions
from plesio.errors import Stopped, UserError
from plesio.pool.core.options import NO_DEFAULTS, RECIPE_OPTIONS, CodeOrigin, Recipe, client_of
from plesio.pool.worker import command_line, copies, culprits, data_files, modules
from plesio.pool.worker.settings import QueuedTask

CHECK_S = 0.1  # for a function that was submitted by name, a slot checks this often whether files were edited
MAX_CHECKED = 10_000
GUARD = 'move that code under `if __name__ == "__main__":`'
IN_MODULE = "call plesio.connect() inside a function, or in a module without tasks"
INSTALL = (
    "install the function's package on the worker's machine, or start the worker in the folder that contains the module"
)
DJANGO = (
    "a worker does not set up Django; before the task's module imports models, let it call "
    "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'YOUR_SITE.settings'), and then "
    "`import django.apps` and `if not django.apps.apps.apps_ready: django.setup()`"
)
# A reserved slot calls only these functions. A prefix would not do, because a name can be a path of attributes.
_STORAGE = ("add", "set_task", "has_code", "save_code", "load_code", "rows", "show", "files", "read_chunk")
RESERVED_FUNCTIONS = frozenset({"plesio.runs.run_task:host_run", *(f"plesio.runs.storage:{x}" for x in _STORAGE)})

_importing = threading.local()  # `module`: the name of the module that this thread imports for a task


class NotImportable(UserError):
    """This worker cannot import the function of a task."""


class Functions:
    """The functions that this process has imported so far, by name. `reserved`: allow only RESERVED_FUNCTIONS."""

    def __init__(self, reserved: bool = False) -> None:
        self.reserved = reserved
        self._known: dict[str, Callable[..., Any]] = {}
        self._checked: dict[tuple[int, str, CodeOrigin], tuple[str, ...]] = {}  # (client, function, origin) -> folders
        self._matched: dict[bytes, int] = {}  # helpers -> how many modules were loaded when they last matched
        self._checked_s = 0.0
        self._old_files: dict[int, dict[str, str]] = {}  # client -> `data_files.changed()` at its first task here
        self.warn: Callable[[int, str], None] = lambda id, text: None  # sends a warning to the program of a task
        self._last_origin, self._last_id = CodeOrigin(), 0  # of the last task for which `select_code` succeeded
        modules.on_unload += (self._known.clear, self._checked.clear, self._matched.clear)

    def select_code(self, item: QueuedTask) -> None:
        """Import the version of the function that the client has submitted. Raises NotImportable if this worker lacks it."""
        if self.reserved:
            if item.fn not in RESERVED_FUNCTIONS:
                raise NotImportable(
                    f"this slot only manages training runs, and does not call {item.fn!r}; require no tag that begins with @"
                )
            item.origin = CodeOrigin()  # the client must not choose the folders from which this slot imports
        if item.origin is not self._last_origin or item.id != self._last_id + 1 or item.fn not in self._known:
            self._last_id = 0
            modules.task_helpers.set(b"")  # a module might catch a refused import, and then serve other programs
            modules.task_search.set(())
            command_line.begin_task(False)  # the import serves all programs
            self._select(item)  # only once for the tasks of one client in one batch
            self.get(item.fn)
            self._check_helpers(item)
            command_line.begin_task(item.origin.has_arguments)
            self._check_command_line(item.fn)
        modules.task_helpers.set(item.origin.helpers)
        modules.task_search.set(modules.user_folders() if item.origin.folders else ())
        self._last_origin, self._last_id = item.origin, item.id

    def _check_helpers(self, item: QueuedTask) -> None:
        if (helpers := item.origin.helpers) and self._matched.get(helpers) != (count := modules.loaded_count()):
            if path := modules.differing_helper(helpers):
                self._checked.pop((client_of(item.id), item.fn, item.origin), None)  # the user may restore the file
                raise NotImportable(modules.DIFFERS.format(path))
            if len(self._matched) >= MAX_CHECKED:
                self._matched.clear()
            self._matched[helpers] = count

    def _select(self, item: QueuedTask) -> None:
        key, digest = (client_of(item.id), item.fn, item.origin), item.origin.digest
        if not digest and not item.fn.startswith("plesio.") and time.monotonic() - self._checked_s > CHECK_S:
            modules.unload_if_edited()  # a client such as the HTTP gateway outlives many edits
            self._checked_s = time.monotonic()
        if (folders := self._checked.get(key)) is not None:
            modules.use_folders(folders)
            if key in self._checked:  # otherwise `use_folders` has unloaded the modules
                return
        module, _, path = item.fn.rpartition(":")
        folders = item.origin.folders
        if any("\0" in name for name in (module, *folders)):
            raise NotImportable(f"the function {item.fn!r}, or one of its folders, has a null character in its name")
        if module.endswith(".py"):
            if digest and not os.path.exists(module) and os.path.exists(Path(module).name):
                module = Path(module).name  # another machine has a copy of the script in the worker's folder
            folders = modules.with_script_folder(module, folders)
        try:
            for folder in folders:  # on this machine, another user may have created the client's folder
                permissions.check_way(Path(folder))
        except UserError as error:
            raise NotImportable(str(error)) from None
        if item.origin.worker_first and not module.endswith(".py"):
            folders = modules.prefer_own_copy(module, folders)
        modules.use_folders(folders)
        modules.unload_if_edited()
        if digest:
            self._known[item.fn] = _load(f"{module}:{path}", digest)
        if len(self._checked) >= MAX_CHECKED:
            self._checked.clear()
        self._checked[key] = folders
        if item.id and not item.fn.startswith("plesio."):
            self._check_data_files(item, f"{module}:{path}")
            if warning := copies.other_release(module, folders):
                self.warn(item.id, warning)

    def _check_data_files(self, item: QueuedTask, name: str) -> None:
        """Warn a program if its function keeps the content of a file that had changed before the program's first task."""
        if (paths := self._old_files.get(client := client_of(item.id))) is None:
            if len(self._old_files) >= MAX_CHECKED:
                self._old_files.clear()
            paths = self._old_files[client] = data_files.changed()
        if paths:
            self.get(item.fn)  # this raises NotImportable for any error of the import
            if warning := data_files.warning_for([self.module_name(name)], paths):
                self.warn(item.id, warning)

    def get(self, name: str) -> Callable[..., Any]:
        """Return the function with this name, and import it on first use. Raises NotImportable if that fails."""
        known = self._known.get(name)
        if known is None:
            known = self._known[name] = _load(name)
        return known

    def get_for_task(self, name: str) -> Callable[..., Any]:
        """Do what `get` does, for a function that the running task calls on behalf of its submitter."""
        function = self.get(name)
        self._check_command_line(name)
        return function

    def _check_command_line(self, name: str) -> None:
        if command_line.readers and command_line.task_has_arguments.get():
            module = name.rpartition(":")[0]
            if module.endswith(".py"):  # without this path, the worker has imported its own copy of the script
                module = self.module_name(name) if os.path.exists(module) else self.get(name).__module__
            if place := command_line.find_reader(module):
                raise NotImportable(command_line.READS.format(place))

    def module_name(self, name: str) -> str:
        """Return the name under which this process has imported a function's module."""
        return _import(name.rpartition(":")[0]).__name__

    def missing_defaults(self, item: QueuedTask) -> Recipe | None:
        """Return the options of the function's `@plesio.task` if the task lacks one. Only for tasks submitted by name."""
        given = item.origin.given
        if given is None or not isinstance(options := getattr(self.get(item.fn), "__plesio_options__", None), Recipe):
            return None
        lacks = any(getattr(options, x) != getattr(NO_DEFAULTS, x) for x in RECIPE_OPTIONS if x not in given)
        return options if lacks else None

    def is_concurrent(self, name: str) -> bool:
        """Can a slot run many calls of this function in parallel? True for coroutines and functions with `run="thread"`."""
        function = self.get(name)
        return getattr(function, "__plesio_run__", "") == "thread" or inspect.iscoroutinefunction(function)


def refuse_during_import() -> None:
    """Raise NotImportable if this thread imports a task's module. Otherwise each worker would run the whole program."""
    if module := getattr(_importing, "module", ""):
        advice = f"{GUARD}, or {IN_MODULE}" if module.endswith(".py") else f"{IN_MODULE}; in a script, {GUARD}"
        raise NotImportable(f"{module} connects to a pool while a worker imports it; {advice}")


def _import(name: str) -> ModuleType:
    importlib.invalidate_caches()  # the file may be new
    data_files.record()
    try:
        _importing.module = name
        with _signals_delayed():
            return modules.import_script(name) if name.endswith(".py") else importlib.import_module(name)
    except SystemExit as error:
        raise NotImportable(
            f"{name} exits while a worker imports it ({error!r}), perhaps because it reads the command line; {GUARD}"
        ) from error
    finally:
        _importing.module = ""


def _load(name: str, digest: str = "") -> Callable[..., Any]:
    module_name, _, path = name.rpartition(":")
    if not module_name or not path:
        raise NotImportable(
            f"{name!r} is not the name of a function; write package.module:function or path/to/script.py:function"
        )
    try:
        found: Any = _import(module_name)
        if digest and modules.digest_of(found) != digest:
            raise NotImportable(modules.DIFFERS.format(found.__file__))
        found = find_in(found, path)
    except (NotImportable, Stopped, KeyboardInterrupt):
        raise
    except BaseException as error:  # an imported module can raise anything
        missing = isinstance(error, ImportError) or (module_name.endswith(".py") and not os.path.isfile(module_name))
        advice = INSTALL if missing else _advice(error)
        raise NotImportable(f"this worker cannot import {name!r} ({type(error).__name__}: {error}); {advice}") from error
    if not callable(found):
        raise NotImportable(f"{name!r} is of type {type(found).__name__} and cannot be called; name a function or a class")
    return found  # type: ignore[no-any-return]


def _advice(error: BaseException) -> str:
    """Return what to do about an error that a module has raised during its import."""
    if type(error).__name__ == "AppRegistryNotReady" or "DJANGO_SETTINGS_MODULE" in str(error):
        return DJANGO
    if isinstance(error, IndexError) and command_line.readers:
        return f"if the module reads the command line, which workers do not get, {GUARD}"
    return "correct this error, which the module's own code causes"


def find_in(module: ModuleType, path: str) -> Any:
    """Return the attribute of a module with a name such as 'Class.method'. Raises NotImportable if it does not exist."""
    found: Any = module
    for part in path.split("."):
        if not hasattr(found, part):
            similar = difflib.get_close_matches(part, dir(found), 1)
            advice = f"did you mean {similar[0]!r}?" if similar else "check the name, and that this file is up to date"
            where = getattr(module, "__file__", None) or module.__name__
            raise NotImportable(f"{where} has no attribute {path!r}; {advice}")
        found = getattr(found, part)
    return found


def call_problem(function: str | Callable[..., Any], count: int, keywords: list[str]) -> str:
    """Return why a function cannot be called with `count` arguments and these keywords, or ''. It may run as a task."""
    if isinstance(function, str) and (script := function.rpartition(":")[0]).endswith(".py"):
        modules.use_folders(modules.with_script_folder(script, modules.user_folders()))
    try:
        found = _load(function) if isinstance(function, str) else function
    except NotImportable as error:
        return str(error)
    try:  # a decorator may add arguments
        signature = inspect.signature(found, follow_wrapped=False, annotation_format=Format.STRING)
    except (TypeError, ValueError):  # some built-in functions have no signature
        return ""
    try:
        signature.bind(*range(count), **dict.fromkeys(keywords))
    except TypeError as error:
        parameters = signature.format(quote_annotation_strings=False)
        return f"the arguments do not fit {getattr(found, '__name__', function)}{parameters}: {error}; correct them"
    return ""


@contextlib.contextmanager
def _signals_delayed() -> Iterator[None]:
    """While a module is imported, delay the signals that stop a task.

    An interrupted import would leave half a module behind, which no later task of this process could use. Blocking the
    signals would not help: the system would send them to another thread, but Python would still interrupt the main one.
    """
    if threading.current_thread() is not threading.main_thread():
        yield  # nothing to delay: Python handles signals only in the main thread
        return
    received: list[int] = []
    try:
        with _recorded(signal.SIGUSR1, received), _recorded(signal.SIGALRM, received):
            yield
    finally:
        for number in received:
            signal.raise_signal(number)


@contextlib.contextmanager
def _recorded(number: int, received: list[int]) -> Iterator[None]:
    """Inside the `with` block, append each signal `number` to `received` instead of handling it."""
    old = signal.getsignal(number)

    def record(number: int, _: FrameType | None) -> None:
        received.append(number)

    try:
        signal.signal(number, record)
        yield
    finally:
        if signal.getsignal(number) is record:  # if not, the imported module has set its own handler: keep that
            signal.signal(number, old)


# A frame from `culprits.marked` and the lines of its source code. In an exception group, lines have a prefix.
_MARKED_FRAME = re.compile(rf'^([ |]*)File "[^"]*", line \d+, in {culprits.NAME} .*\n(?:\1  .*\n)*', re.MULTILINE)


def describe_error(error: BaseException) -> str:
    """Return the traceback of an error that a task raised, without plesio's own frames."""
    trace, own_folder = error.__traceback__, str(Path(__file__).parent)
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(own_folder):
        trace = trace.tb_next
    try:
        lines, first = traceback.format_exception(type(error), error, trace), error
    except Exception:  # an error's own `__getattr__` can raise anything when it is asked for `__notes__`
        return "".join([*traceback.format_tb(trace), f"{type(error).__name__}: {reprlib.repr(error.args)}"])
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    if first is not error:  # summaries show only the last line, which would be a row of dashes
        lines += [f"{type(error).__name__}, whose first error is ", *traceback.format_exception_only(first)]
    return _MARKED_FRAME.sub("", "".join(lines)).rstrip()
