"""Carries the exception of a task to its client, without pickle.

The client imports nothing that a worker names, and calls no constructor. It looks for the exception's class among the
modules that it has imported; a program that catches the exception has imported its class, or has declared a `lazy import`.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import copyreg
import functools
import importlib
import operator
import os
import sys
from typing import Any

import msgspec

from plesio.errors import CannotSend, PlesioError, TaskCancelled, TaskFailed
from plesio.pool.core import failures
from plesio.pool.worker import modules
from plesio.values import decode, encode

MAX_BYTES = 8000  # an exception's attribute is left out if its encoded value is larger than this
MAX_ATTRIBUTES = 32
BUILT_IN = ("args", "errno", "strerror", "filename", "filename2", "name", "path")  # attributes outside of __dict__
# A task's error never inherits from these classes. They would end the caller's loop, look like errors of the client itself,
# or need inner exceptions.
NOT_KEPT = (StopIteration, StopAsyncIteration, PlesioError, ExceptionGroup)


class SentException(msgspec.Struct, array_like=True):
    """An exception as data. `classes`: see `class_names`. `attributes`: encoded values by name."""

    classes: tuple[str, ...]
    text: str
    attributes: dict[str, bytes]


class FutureCancelled(TaskCancelled, concurrent.futures.CancelledError):
    """The task was cancelled."""


def class_names(kind: type) -> tuple[str, ...]:
    """Return the names of a class and its bases. The classes of a script have the same names in all processes."""
    return tuple(f"{_module_name(base.__module__)}:{base.__qualname__}" for base in kind.__mro__[:-1])


def raised_classes(error: BaseException) -> tuple[str, ...]:
    """Return the names that `retry_for` can match. Like `except*`, it also matches the exceptions within a group."""
    inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return tuple(dict.fromkeys((*class_names(type(error)), *(name for x in inner for name in raised_classes(x)))))


def _module_name(name: str) -> str:
    return os.path.basename(modules.import_name(name))


def pack(error: BaseException) -> bytes:
    """Encode an exception, but skip attributes that cannot be sent. Return b'' if the exception itself cannot be sent."""
    try:
        known = (name for name in BUILT_IN if hasattr(type(error), name))  # others would call the error's `__getattr__`
        values = {name: value for name in known if (value := getattr(error, name, None)) is not None} | vars(error)
        if isinstance(error, TaskFailed):  # a child task failed; its kind and traceback do not describe this task
            values = {name: value for name, value in values.items() if name not in ("kind", "message")}
        attributes = {}
        for name, value in list(values.items())[:MAX_ATTRIBUTES]:
            with contextlib.suppress(CannotSend):
                if len(data := encode(value)) <= MAX_BYTES:
                    attributes[name] = data
        text = str(error)[:MAX_BYTES].encode(errors="backslashreplace").decode()  # a file's name need not be UTF-8
        return msgspec.msgpack.encode(SentException(class_names(type(error)), text, attributes))
    except Exception:  # the exception's own methods can raise anything; the client still gets the traceback
        return b""


def unpack(kind: str, message: str, data: bytes) -> TaskFailed:
    """Return the error of a failed task. If possible, it is also an instance of the class that the task raised."""
    if kind == failures.CANCELLED:
        return FutureCancelled(kind, message)
    with contextlib.suppress(Exception):  # the data may be empty or invalid
        sent = msgspec.msgpack.decode(data, type=SentException)
        for original in filter(None, map(_find_class, sent.classes)):
            if issubclass(original, NOT_KEPT):
                break
            if original is Exception:  # this program has not imported the class
                error = TaskFailed(kind, message)
                public = {x: y for x, y in sent.attributes.items() if x[:1] != "_" and not hasattr(error, x)}
                vars(error).update({x: decode(y) for x, y in public.items()})
                return error
            with contextlib.suppress(TypeError):  # a class may forbid subclasses, or need its own constructor
                return _rebuild(original, sent, kind, message)
    return TaskFailed(kind, message)


def import_lazy(data: bytes) -> None:
    """Carry out this program's own `lazy import` statements for the classes of an exception."""
    declared, needed = set(getattr(sys, "lazy_modules", ())), set[str]()  # new in Python 3.15
    with contextlib.suppress(msgspec.DecodeError):  # the data may be empty or invalid
        for name in msgspec.msgpack.decode(data, type=SentException).classes if declared else ():
            module, _, path = name.partition(":")
            if module not in sys.modules:
                needed |= {x for x in declared if f"{module}.".startswith(f"{x}.")}
                needed |= {x.removesuffix(f".{path}") for x in declared if x.endswith(f".{path}")}
    for module in sorted(needed):
        with contextlib.suppress(Exception):  # the program's `except` gets this error, if it needs the module
            importlib.import_module(module)


def reported(error: TaskFailed) -> TaskFailed:
    """Return a TaskFailed with the pool's `kind` and `message`. In `error`, the task may have set its own values."""
    return getattr(error, "__reported__", error)


def _find_class(name: str) -> type[Exception] | None:
    module, _, path = name.partition(":")
    scripts = (other for other in tuple(sys.modules) if other == "__main__" or other.startswith(modules.SCRIPT))
    found: Any = sys.modules.get(next((other for other in scripts if _module_name(other) == module), module))
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # `getattr` could make a module import another one
    return found if isinstance(found, type) and issubclass(found, Exception) else None


@functools.lru_cache(maxsize=256)
def _combined(original: type) -> type:
    """Return a class that `except original` and `except TaskFailed` both catch."""
    names = {"__module__": original.__module__, "__qualname__": original.__qualname__}
    methods = {"__str__": lambda self: self.__text__, "__reduce__": _reduce}
    # `type(error)(text)` makes an error of the original class, because no task has raised that one.
    call = {"__call__": lambda _, *args, **kwargs: original(*args, **kwargs)}
    # A DataLoader's worker pickles the class of an error, and hangs if that fails. The class then becomes `original`.
    metaclass: Any = type("Combined", (type(original),), call)
    copyreg.pickle(metaclass, lambda _: (operator.getitem, ([original], 0)))
    return metaclass(original.__name__, (original, TaskFailed), names | methods)  # type: ignore[no-any-return]


def _reduce(error: TaskFailed) -> tuple[object, ...]:
    """Let the user's program pickle an error of a combined class. pickle cannot find such a class by its name."""
    own = {name: value for name, value in vars(error).items() if name in ("kind", "message", "__notes__")}
    return _unpickle, (reported(error).kind, reported(error).message, pack(error), own)


def _unpickle(kind: str, message: str, data: bytes, own: dict[str, Any]) -> TaskFailed:
    error = unpack(kind, message, data)
    vars(error).update(own)
    return error


def _is_harmless_name(error: Exception, name: object) -> bool:
    """To print a ModuleNotFoundError with the name 'a.b', Python 3.15 imports `a`. It fails if a name is not a text."""
    return isinstance(name, str) and not (isinstance(error, ModuleNotFoundError) and "." in name)


def _rebuild(original: type, sent: SentException, kind: str, message: str) -> TaskFailed:
    base: Any = _combined(original)
    while base.__module__ != "builtins" or issubclass(base, TaskFailed):
        base = base.__base__
    error: TaskFailed = base.__new__(_combined(original))
    error.args = (sent.text,)
    vars(error).update(kind=kind, message=message, __text__=sent.text, __reported__=TaskFailed(kind, message))
    for name, data in sent.attributes.items():
        if name in BUILT_IN and hasattr(base, name):
            value = decode(data)
            if name != "name" or _is_harmless_name(error, value):
                getattr(base, name).__set__(error, value)
        elif not name.startswith("__") and not callable(getattr(original, name, None)):
            vars(error)[name] = decode(data)
    vars(error).setdefault("__notes__", [])  # without it, `add_note` would call a `__getattr__` such as that of HTTPError
    error.add_note(f"\nOn the worker: {message}")
    return error
