"""What a worker does with a batch of records: it reads them, calls the function, and returns the results as JSON lines.

A record is dead if the function raises for it. The other records of the batch still get their results. If the user gave
a class instead of a function, each worker process creates one instance for each map, and calls its `setup`.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import inspect
import socket
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from plesio import deferred, torch_modules
from plesio.batch import old_values, records, results
from plesio.errors import UserError
from plesio.pool.core.options import NO_DEFAULTS, RECIPE_OPTIONS
from plesio.pool.worker import copies, modules
from plesio.pool.worker.functions import Functions, NotImportable
from plesio.processes.broken_gpu import is_gpu_broken

CHECK = f"{__name__}:check"
# Two names of `apply`, one for each of the user's functions, because the pool measures durations for each name.
APPLY = (f"{__name__}:apply", f"{__name__}:apply_next")
# What a user's code may raise without ending the worker. A CancelledError comes from the code's own `asyncio.run`.
USER_ERRORS = (Exception, SystemExit, asyncio.CancelledError)
MAX_MESSAGE = 2000  # the most characters of an error message in dead.jsonl
IGNORED = "warning: a map ignores the options of `@plesio.task` ({}); see its own options --require and --retry-failed"
OTHER_COPY = (
    "{} on the workers differs from this machine's file. Copy the file to the workers' machines. To use the workers' "
    "version, start the map in a folder without that file, and name the function as module:name"
)
Versions = copies.Versions
_MISSING = object()


class Prepared(msgspec.Struct, frozen=True):
    """A function that is ready to be called. It takes one record, unless it is a BatchedFunction."""

    call: Callable[[Any], Any] | BatchedFunction
    module_names: set[str] = set()  # the function's module, and the modules that were first imported while it ran
    warning: str = ""
    old_values: str = ""  # a warning of values that this worker has loaded before the map; other workers may have none


class MapRun(NamedTuple):
    """One `plesio map` command. A command that continues an output has the same `queue`, but another `id`."""

    id: str = ""
    queue: str = ""
    busy: Sequence[str] = ()  # the queues of the maps that have tasks in the pool


_functions = Functions()
_installed_digest = functools.cache(modules.file_digest)  # a worker never imports an installed module again
_prepared: dict[tuple[str, str], dict[tuple[str, bool], Prepared]] = {}  # (id, queue) of a run -> (fn, batched) -> ...
_seen: dict[str, set[str]] = {}  # the id of each run for which this process has worked -> the modules from before it
modules.on_unload += (_prepared.clear, lambda: _seen.update(dict.fromkeys(_seen, set())))


def instantiate(fn: str) -> Any:
    """Import a function, or create the instance of a class. Raises NotImportable, UserError, or what `setup` raises."""
    found: Any = _functions.get_for_task(fn)
    if isinstance(found, type):
        found = found()
        if hasattr(found, "setup"):
            deferred.check_ran(f"{type(found).__name__}.setup", found.setup())
    return found


def warning_for(fn: str, instance: Any) -> str:
    """Return a warning if the result of `instantiate(fn)` may compute wrong results; otherwise ''."""
    if not hasattr(instance, "setup") or isinstance(_functions.get(fn), type):
        return torch_modules.training_warning(instance)
    return (
        f"warning: {fn} is an instance, so plesio does not call its `setup`; unless your module calls it, "
        f"name the class {type(instance).__name__} instead\n{torch_modules.training_warning(instance)}"
    ).strip()


def prepare(fn: str, batched: bool, run: MapRun) -> Prepared:
    """Return what this run calls. Raises UserError if that cannot be called, and the errors of `instantiate`.

    Runs share no instance, because the files that `setup` reads may have changed.
    """
    if run.id not in _seen:  # only once, so that two runs cannot keep freeing each other's instances
        _seen[run.id] = modules.loaded_names()
        _free_ended(run)
    if (prepared := _prepared.get((run.id, run.queue), {}).get((fn, batched))) is None:
        prepared = _set_up(fn, batched, _seen[run.id])
        _prepared.setdefault((run.id, run.queue), {})[fn, batched] = prepared
    return prepared


def _free_ended(run: MapRun) -> None:
    """Free the instances of all maps that have no tasks, before `run` needs their memory."""
    ended = [(id, queue) for id, queue in _prepared if queue == run.queue or queue not in run.busy]
    for key in ended:
        del _prepared[key]
    if ended:
        gc.collect()
        if (torch := sys.modules.get("torch")) is not None:
            torch.cuda.empty_cache()  # other workers may share the GPU


def _set_up(fn: str, batched: bool, older: set[str]) -> Prepared:
    before = modules.loaded_names()
    found = instantiate(fn)
    warning = warning_for(fn, found)
    if (options := getattr(found, "__plesio_options__", None)) is not None:
        ignored = ", ".join(x for x in RECIPE_OPTIONS if getattr(options, x) != getattr(NO_DEFAULTS, x))
        warning = f"{warning}\n{IGNORED.format(ignored)}".strip() if ignored else warning
    if isinstance(_functions.get(fn), type) and hasattr(found, "batch"):
        found, batched = found.batch, True
    if not callable(found):
        raise UserError(f"{fn!r} is a class whose instances have neither batch(records) nor __call__(record)")
    call = found if inspect.isroutine(found) or isinstance(found, type) else found.__call__
    if inspect.iscoroutinefunction(call):
        raise UserError(f"{fn!r} is a coroutine function; give an ordinary function, which may call asyncio.run")
    names = {_functions.module_name(fn), *(modules.loaded_names() - before)}
    return Prepared(BatchedFunction(found) if batched else found, names, warning, old_values.warning_for(names, older))


def _prepare_copy(fn: str, batched: bool, run: MapRun, expected: Versions) -> tuple[Prepared, Versions]:
    """Prepare this worker's copy of the function, and return it with its versions, for a comparison with `expected`."""
    module, _, name = fn.rpartition(":")
    if module.endswith(".py") and (copy := Path(module).name) in expected and not Path(module).exists():
        fn = f"{copy}:{name}" if Path(copy).exists() else fn
    prepared, package = prepare(fn, batched, run), module.partition(".")[0]
    versions = modules.versions(prepared.module_names)
    for other in expected.keys() - versions.keys():  # the client can have a checkout of a package that is installed here
        file = getattr(sys.modules.get(other), "__file__", None) or ""
        if other.partition(".")[0] == package and file.endswith(".py") and modules.is_installed(file):
            versions[other] = _installed_digest(file)
    return prepared, versions


def check(
    fn: str, batched: bool, form: str, run: Sequence[Any] = (), expected: Versions | None = None
) -> tuple[str, Versions, str]:
    """Return (problem, versions of the function's code, warning). Raises NotImportable.

    The problem says why this worker cannot call the function on records of this form. It is '' if the worker can.
    `run`: the fields of a MapRun. If this worker's code differs from `expected`, the pool tries another worker.
    """
    modules.unload_if_edited()
    try:
        records.check_installed(form)
        prepared, versions = _prepare_copy(fn, batched, MapRun(*run), expected or {})
        if other := copies.differing(expected or {}, versions):
            raise NotImportable(OTHER_COPY.format(other))
        return "", versions, prepared.warning
    except UserError as error:
        if type(error) is not UserError:
            raise
        return str(error), {}, ""
    except USER_ERRORS as error:
        return f"{fn!r} cannot be set up on a worker: {describe(error)}", {}, ""


def pin(pinned: Versions, used: Versions) -> None:
    """Add versions to those that a map has used so far. Raises UserError if a module now has another version."""
    if edited := copies.differing(pinned, used):
        raise UserError(
            f"{edited} was edited after the map began, or differs between machines; restore the code or copy it, and run "
            "the command again, or add --restart to apply the new code to all records"
        )
    pinned.update(used)


def _prepare_version(fn: str, batched: bool, pinned: Versions, run: MapRun) -> Prepared:
    """Prepare the function. Raises UserError if this worker has another version of its code."""
    prepared, versions = _prepare_copy(fn, batched, run, pinned)
    if not versions.items() <= pinned.items():
        del prepared  # its model may be large
        modules.unload_if_edited()  # this worker may still have an older version
        prepared, versions = _prepare_copy(fn, batched, run, pinned)
        pin(pinned, versions)
    return prepared


def apply(
    fn: str, batched: bool, form: str, batch: int, payload: Any, index: int | list[int], pinned: Versions | None = None,
    run: Sequence[Any] = (),
) -> list[Any]:  # fmt: skip
    """Call the function on all records of a task. Return [results, dead records, seconds, versions, a warning or ''].

    The results are JSON lines, as an array of bytes. A dead record is [position in the payload, line of dead.jsonl].
    `batch`: how many records a batched function gets at once. `index`: the first record's index in the input, or a list
    with the index of each record. `pinned`: the versions that the map has used so far. `run`: see `check`.
    """
    records.check_installed(form)
    prepared = _prepare_version(fn, batched, pinned or {}, MapRun(*run))
    before, began_s = modules.loaded_names(), time.monotonic()
    work = _Work(fn, form, records.unpack(form, payload), index)
    if isinstance(prepared.call, BatchedFunction):
        for first in range(0, len(work.raws), batch):
            work.call_together(prepared.call, range(first, min(first + batch, len(work.raws))))
    else:
        work.call_each(prepared.call)
    work.dead.sort()
    out = b"\n".join([*work.lines, b""])
    if len(out) > records.MAX_BYTES:
        raise MemoryError  # The client then submits each half of the batch as a task.
    prepared.module_names.update(modules.loaded_names() - before)
    took_s = time.monotonic() - began_s
    return [records.as_array(out), work.dead, took_s, modules.versions(prepared.module_names), prepared.old_values]


apply_next = apply


class _Work:
    """The raw records of one task and their results."""

    def __init__(self, fn: str, form: str, raws: list[Any], index: int | list[int]) -> None:
        self.fn = fn
        self.form = form
        self.raws = raws
        self.index = index
        self.lines: list[bytes] = []
        self.dead: list[list[Any]] = []

    def call_each(self, call: Callable[[Any], Any]) -> None:
        """Call the function on one record after the other."""
        read, write, lines = records.READERS[self.form], to_json, self.lines
        for position, raw in enumerate(self.raws):
            record = value = _MISSING
            try:
                record = read(raw)
                value = call(record)
                lines.append(write(value))
            except USER_ERRORS as error:
                kind = records.UNREADABLE if record is _MISSING else records.RAISED
                self._add_dead(position, kind if value is _MISSING else records.RESULT, error)

    def call_together(self, call: BatchedFunction, positions: range) -> None:
        """Call the function once with several records."""
        read, readable, batch = records.READERS[self.form], [], []
        for position in positions:
            try:
                batch.append(read(self.raws[position]))
                readable.append(position)
            except USER_ERRORS as error:
                self._add_dead(position, records.UNREADABLE, error)
        values = call(batch, lambda n: read(self.raws[readable[n]]), lambda _, x: encoded(to_json, x)) if batch else []
        for position, value in zip(readable, values, strict=True):
            if isinstance(value, Raised):
                self._add_dead(position, value.kind, value.error)
            else:
                self.lines.append(value)

    def _add_dead(self, position: int, kind: str, error: BaseException) -> None:
        if is_gpu_broken():  # all further records would fail, too; the task counts as a crash
            raise error
        index = self.index + position if isinstance(self.index, int) else self.index[position]
        message = describe(error)
        if kind == records.RAISED and isinstance(error, OSError | ImportError):  # the record may work on another machine
            message += f" on the machine {socket.gethostname()}"
        self.dead.append([position, records.dead_line(self.fn, self.form, self.raws[position], index, kind, message)])


class Raised(msgspec.Struct):
    """Takes the place of a record's result in a list, if the function raised an exception for this record."""

    error: BaseException
    kind: str = records.RAISED


class BatchedFunction:
    """Calls a user's function that takes a list of records, and gives each record its own result."""

    def __init__(self, function: Callable[[list[Any]], Any]) -> None:
        self._function = function
        self._returns_rows = False  # whether a call with one record has shown that the results are no columns
        self._reorders = False  # whether the function has reordered its list of records

    def __call__(
        self, batch: list[Any], read_again: Callable[[int], Any], encode: Callable[[int, Any], Any] = lambda _, value: value
    ) -> list[Any]:
        """Return a result or Raised for each record. If the function raises, call it for each record separately.

        `read_again`: returns a new copy of the record with this index, because a call may have changed the records.
        `encode(index, value)`: converts a result or Raised before the next call, which may overwrite the result's memory.
        """
        count = len(batch)
        if not self._reorders and isinstance(values := call_one(self._call_together, batch), list):
            is_ambiguous = not self._returns_rows and results.is_columns(values, count)
            converted = [encode(index, value) for index, value in enumerate(values)]
            if is_ambiguous:  # For two records, `[labels, scores]` looks like two results. Only another size can tell.
                self._returns_rows = not results.is_columns(call_one(self._function, [read_again(0)]), 1)
            if self._returns_rows or not is_ambiguous:
                return converted
        alone = (call_one(lambda n: results.split(self._function([read_again(n)]), 1)[0], n) for n in range(count))
        return [encode(index, value) for index, value in enumerate(alone)]

    def _call_together(self, batch: list[Any]) -> list[Any] | None:
        """Return the results, or None if their order is unknown, because the function has reordered or emptied its list."""
        values = results.split(self._function(given := list(batch)), len(batch))
        before, after = list(map(id, batch)), list(map(id, given[: len(batch)]))  # it may have appended padding
        is_emptied = len(batch) > 1 and not given  # `pop()` takes the last record first
        if not is_emptied and (before == after or sorted(before) != sorted(after)):
            return values
        self._reorders = True
        print(f"plesio: warning: {results.REORDERS}", file=sys.stderr, flush=True)
        return None


def encoded(encode: Callable[[Any], bytes], value: Any) -> bytes | Raised:
    """Encode a function's result. Return Raised if the function has raised, or if `encode` does."""
    try:
        return value if isinstance(value, Raised) else encode(value)
    except USER_ERRORS as error:
        return Raised(error, records.RESULT)


def call_one(call: Callable[[Any], Any], record: Any) -> Any:
    """Return the function's result, or Raised."""
    try:
        return call(record)
    except USER_ERRORS as error:
        return Raised(error)


def _to_plain(value: Any) -> Any:
    """Turn an array or a tensor into a list."""
    is_of_numpy = hasattr(getattr(value, "dtype", None), "subdtype")
    if is_of_numpy and (value.dtype.names or value.dtype.kind in "Mm"):
        value = value.astype(_in_microseconds(value.dtype))
    if hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(value, tuple):  # as a value, it would have become a list
        raise TypeError("a tuple cannot be a key in JSON; use texts as the keys of a dict")
    raise TypeError(f"the type {type(value).__name__} cannot be written as JSON; return plain values, such as a dict")


def _in_microseconds(dtype: Any) -> Any:
    """Replace nanoseconds in a dtype of numpy, because `tolist` would turn such times into plain integers."""
    if dtype.names:
        return [(name, _in_microseconds(dtype[name].base), dtype[name].shape) for name in dtype.names]
    return dtype.str.replace("[ns]", "[us]") if dtype.kind in "Mm" else dtype


to_json = msgspec.json.Encoder(enc_hook=_to_plain).encode


def describe(error: BaseException) -> str:
    """Return an exception as text, with the file and line of the user's code that raised it."""
    frames = traceback.extract_tb(error.__traceback__)
    ours = not frames or frames[-1].filename.startswith(str(Path(__file__).parent))
    frames[:] = [x for x in frames if not (modules.is_installed(x.filename) or x.filename.startswith("<"))] or frames
    where = "" if ours else f" ({frames[-1].filename}:{frames[-1].lineno})"
    return f"{type(error).__name__}: {error}"[:MAX_MESSAGE] + where
