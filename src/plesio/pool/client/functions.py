"""Turns a function and its options into a `Recipe`, which many tasks can share."""

from __future__ import annotations

import ast
import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from numbers import Real
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, Literal, overload

from msgspec.structs import replace

from plesio import permissions
from plesio.errors import UserError
from plesio.pool.client import notices, reloads
from plesio.pool.client.arguments import refuse_task_option
from plesio.pool.core.options import BACKOFF_S, DEFAULT_QUEUE, RESERVED, CodeOrigin, Recipe, check_type
from plesio.pool.exceptions import class_names
from plesio.pool.worker import command_line, context, imported_globals, modules, program_globals, sources
from plesio.processes import variables

ExceptionClasses = type[BaseException] | tuple[type[BaseException], ...]


@overload
def task[F: Callable[..., Any]](function: F, /) -> F: ...
@overload
def task[F: Callable[..., Any]](
    *, queue: str = ..., priority: int = ..., timeout_s: float = ..., retries: int = ...,
    retry_for: ExceptionClasses = ..., backoff_s: float = ..., requires: dict[str, float] | None = ...,
    yields_s: float = ..., run: Literal["process", "thread"] = ...,
) -> Callable[[F], F]: ...  # fmt: skip
def task[F: Callable[..., Any]](
    function: F | None = None,
    /,
    *,
    queue: str = DEFAULT_QUEUE,
    priority: int = 0,
    timeout_s: float = 0.0,
    retries: int = 0,
    retry_for: ExceptionClasses = (),
    backoff_s: float = BACKOFF_S,
    requires: dict[str, float] | None = None,
    yields_s: float = 0.0,
    run: Literal["process", "thread"] = "process",
    **unknown: Any,
) -> F | Callable[[F], F]:
    """Return a decorator that sets the default options of a function's tasks. Direct calls ignore these options.

    `run`: with 'process', a worker process runs one call at a time. With 'thread', it runs many calls at a time, which
    suits functions that mostly wait. For `async` functions, `run` has no effect: a worker always runs many calls at a time.
    Python cannot stop a thread: after `timeout_s` or `cancel`, the function runs on, and a retry can overlap it.
    For the other options see Client.submit. `@plesio.task` without parentheses means `@plesio.task()`.
    Write `@plesio.task` once, above the function's definition. To override an option for one task, pass it to `submit`.
    """
    if function is not None and not callable(function):
        raise UserError(f"plesio.task takes its options by name, but got {function!r}; write @plesio.task(queue=...)")
    if unknown:
        refuse_task_option(next(iter(unknown)))
    if run not in ("process", "thread"):
        raise UserError(f"run is {run!r}; it must be 'process' or 'thread'")
    options = Recipe("", queue, priority, timeout_s, retries, _amounts(requires or {}), yields_s)
    options = _checked(replace(options, retry_for=_class_names(retry_for), backoff_s=backoff_s))  # a slot may send them

    def mark(function: F) -> F:
        name = getattr(function, "__qualname__", type(function).__name__)
        is_defined = _find(getattr(function, "__module__", ""), name) == function  # not yet, if @ is used
        if is_defined or "__plesio_options__" in getattr(function, "__dict__", {}):
            raise UserError(
                f"{name} is already defined, so plesio.task would change the options of all its tasks; write "
                "@plesio.task(...) once, above the function's definition, and pass other options to submit, as in "
                f"client.submit({name}, queue='urgent')"
            )
        function.__plesio_options__ = options  # type: ignore[attr-defined]
        function.__plesio_run__ = run  # type: ignore[attr-defined]
        return function

    return mark if function is None else mark(function)


def _amounts(requires: Any) -> tuple[tuple[str, float], ...]:
    if not isinstance(requires, Mapping) or not all(isinstance(amount, Real) for amount in requires.values()):
        raise UserError(f"requires is {requires!r}; it must give a number for each tag, for example {{'gpu': 1}}")
    return tuple(sorted((str(tag), float(amount)) for tag, amount in requires.items()))


def _class_names(retry_for: ExceptionClasses) -> tuple[str, ...]:
    classes = retry_for if isinstance(retry_for, (tuple, list)) else (retry_for,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in classes):
        raise UserError(f"retry_for needs classes of exceptions, such as (ConnectionError,), but got {retry_for!r}")
    return tuple(class_names(kind)[0] for kind in classes)


def name_of(function: str | Callable[..., Any]) -> str:
    """Return the name by which workers import a function: 'package.module:name' or '/path/script.py:name'."""
    if isinstance(function, str):
        module, _, path = function.rpartition(":")
        if not module or not path:
            mend = "write package.module:function or script.py:function"
            raise UserError(f"{function!r} is not the name of a function; {mend}")
        return function
    owner = getattr(function, "__self__", None)
    if owner is not None and not isinstance(owner, (type, ModuleType)):
        raise UserError(
            f"{function.__qualname__} is a method of an object, and workers would not get the object; submit a function "
            "at the top level of a module, and pass the object's data as arguments"
        )
    if not callable(function) or not hasattr(function, "__qualname__"):
        raise UserError(
            f"a task needs a function, but got an object of type {type(function).__name__}; write submit(function, "
            "arguments), with a function at the top level of a module"
        )
    return _identify(function)[0]


def imported(function: Any) -> Callable[..., Any] | None:
    """Return the function that `submit` has got. Return None for a name that this program has not imported."""
    name_of(function)  # refuses objects that are not functions
    if isinstance(function, str):
        module, _, path = function.rpartition(":")
        function = getattr(sys.modules.get(module), "__dict__", {}).get(path)
        return function if isinstance(function, FunctionType) and not module.startswith("plesio.") else None
    return function  # type: ignore[no-any-return]


def from_anywhere(name: str) -> str:
    """If a function's name contains a script's path, make the path absolute, so that workers in other folders find it."""
    module, colon, path = name.rpartition(":")
    if module.endswith(".py") and Path(module).is_file():
        permissions.check_way(Path(module), must_exist=True)  # the workers will not see the links on this way
        return f"{Path(module).resolve()}{colon}{path}"
    return name


def _find(module: str, path: str) -> Any:
    """Return the attribute of an imported module with a name such as 'Class.method', or None."""
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, part, None)
    return found


@functools.lru_cache(maxsize=1024)
def _identify(function: Callable[..., Any]) -> tuple[str, str, bytes]:
    """Return the name of a function, the digest of its file, and its helpers. An installed function has only a name."""
    module, path = getattr(function, "__module__", None), function.__qualname__
    owner = getattr(function, "__self__", None)
    if isinstance(owner, type):  # an inherited class method has the name of the base class
        module, path = owner.__module__, f"{owner.__qualname__}.{function.__name__}"
    if hasattr(function, "__objclass__"):
        raise UserError(f"workers cannot import the built-in method {path}; call it in a function of your own")
    if not module or not path or "<" in path:
        shown = path or type(function).__name__
        wraps = "" if shown.endswith(">") else "; if a decorator has created it, use functools.wraps in the decorator"
        raise UserError(
            f"workers cannot import {shown}, because it is created while the program runs; "
            f"define it at the top level of a module{wraps}"
        )
    name = modules.import_name(module)
    if not name:
        raise UserError(f"workers cannot import {path} from an interactive session; define it in a file")
    if (found := _find(module, path)) != function and not _is_updated(function, found):
        raise UserError(
            f"workers would import another function under the name {path}, which was wrapped or replaced; "
            "apply decorators with @ where the function is defined, or submit a function of your own that calls it; "
            "if you have reloaded its module, import the function again"
        )
    file = getattr(sys.modules[module], "__file__", None) or ""
    if not file.endswith(".py") or modules.is_installed(file):
        return f"{name}:{path}", "", b""
    reloads.watch()
    parsed = imported_globals.parsed(sources.read(module, file))
    helpers = modules.helpers_of(sys.modules[module])  # this reads the files of the user's other modules
    may_read = variables.unseen and variables.unseen & variables.read_by(x.source for x in tuple(sources.seen.values()))
    if may_read and (warning := variables.unseen_warning(path, imported_globals.code_for(module, path))):
        notices.say(warning)
    if module == "__main__" or hasattr(function, "__wrapped__"):
        _check_definition(function, path, parsed.statements)
    if not context.in_slot():
        variable = parsed.changed_variable(path, vars(sys.modules[module]))
        if variable := variable or imported_globals.changed_variable(module, path):
            notices.say(program_globals.CHANGED.format(variable, path))
    return f"{name}:{path}", modules.digest_of(sys.modules[module]), helpers


modules.on_unload.append(_identify.cache_clear)
reloads.on_reload(_identify, _identify.cache_clear)


def _check_definition(function: Any, name: str, statements: list[ast.stmt]) -> None:
    """Refuse a function that is defined under the main guard. Warn of a wrapper that an import would not create."""
    guarded = {node for guard in program_globals.main_guards(statements) for x in guard.body for node in ast.walk(x)}
    nodes = [node for x in statements for node in ast.walk(x)]
    definitions = [x for x in nodes if isinstance(x, ast.FunctionDef | ast.AsyncFunctionDef) and x.name == name]
    assignments = {x for x in nodes if isinstance(x, ast.Assign) and name in map(ast.unparse, x.targets)}
    sets_global = (x for x in statements if any(isinstance(y, ast.Global) and name in y.names for y in ast.walk(x)))
    late = guarded | {node for x in sets_global for node in ast.walk(x)}
    line = getattr(getattr(inspect.unwrap(function), "__code__", None), "co_firstlineno", 0)
    if any(x in guarded and line == (x.decorator_list[0] if x.decorator_list else x).lineno for x in definitions):
        raise UserError(f'workers skip the code under `if __name__ == "__main__":`, so define {name} above that line')
    is_bare = bool(definitions) and not assignments and not any(x.decorator_list for x in definitions)
    if hasattr(function, "__wrapped__") and (is_bare or (function.__module__ == "__main__" and assignments & late)):
        notices.say(
            f"this program has wrapped {name} after its definition, so workers may run it without the wrapper; "
            "apply decorators with @ where the function is defined"
        )


def _is_updated(old: Any, new: Any) -> bool:
    """Has IPython's autoreload given an old function the code and the attributes of the new one?"""
    return type(old) is type(new) is FunctionType and old.__code__ is new.__code__ and old.__dict__ is new.__dict__


def recipe_of(function: str | Callable[..., Any], changes: dict[str, Any]) -> Recipe:
    """Return the recipe of a function's tasks. `changes`: options of `submit`. An option that is None keeps its default."""
    options = getattr(function, "__plesio_options__", None) or Recipe("")
    changes = {key: value for key, value in changes.items() if value is not None}
    if "requires" in changes:
        changes["requires"] = _amounts(changes["requires"])
    if "retry_for" in changes:
        changes["retry_for"] = _class_names(changes["retry_for"])
    recipe = replace(options, fn=name_of(function), **changes)
    if recipe.retry_for and not recipe.retries and "retries" not in changes:
        raise UserError("retry_for has no effect without retries; add for example retries=3")
    if not any(tag.startswith(RESERVED) for tag, _ in recipe.requires):  # a reserved slot runs only plesio's code
        digest, helpers = ("", b"") if isinstance(function, str) else _identify(function)[1:]
        given = tuple(changes) if isinstance(function, str) and not function.startswith("plesio.") else None
        has_arguments = given is None and command_line.has_arguments()  # a name means the worker's own code
        origin = CodeOrigin(modules.user_folders(), digest, given, helpers, has_arguments, modules.is_gateway)
        recipe = replace(recipe, origin=origin)
    return _checked(recipe)


def _checked(recipe: Recipe) -> Recipe:
    """Return the recipe with the types that the pool expects. Raises UserError if an option is wrong."""
    check_type(str, queue=recipe.queue)
    check_type(int, priority=recipe.priority, retries=recipe.retries)
    for option in ("timeout_s", "retries", "backoff_s", "yields_s"):
        if not isinstance(getattr(recipe, option), Real):
            raise UserError(f"{option} is {getattr(recipe, option)!r}; it must be a number")
        if getattr(recipe, option) < 0:
            raise UserError(f"{option} is {getattr(recipe, option)}; it must not be negative")
    return replace(
        recipe, timeout_s=float(recipe.timeout_s), yields_s=float(recipe.yields_s), backoff_s=float(recipe.backoff_s)
    )
