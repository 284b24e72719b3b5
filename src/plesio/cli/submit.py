"""`plesio submit`: submit one call, and print its task's name or its result."""

from __future__ import annotations

import contextlib
import json
import math
from typing import Any

import msgspec
import typer

from plesio.cli.output import print_json, say
from plesio.errors import PlesioError, TaskFailed
from plesio.pool.client import Client
from plesio.pool.client.functions import from_anywhere
from plesio.pool.exceptions import reported

DURABLE_S = 30.0  # seconds that the pool may take to write the task to disk


def submit(client: Client, fn: str, args: list[Any], options: dict[str, Any], wait: bool, as_json: bool) -> bool:
    """Submit a call and print the task's name or, if `wait` is true, the result. `options`: arguments of Client.submit.

    If the task fails, raise PlesioError. With both `wait` and `as_json`, print the error as JSON and return False instead.
    """
    future = client.submit(from_anywhere(fn), *args, **options)
    with contextlib.suppress(TaskFailed):  # the future reports a refusal below
        client.flush(DURABLE_S)
    if not wait:
        if future.done() and (failure := future.exception()) is not None:
            raise _named(future.name, failure)
        _print({"task": future.name}, future.name, as_json)
        return True
    try:
        result = plain(future.result())
    except TaskFailed as error:
        if not as_json:
            raise _named(future.name, error) from error
        failure = reported(error)
        print_json({"task": future.name, "state": "failed", "kind": failure.kind, "message": failure.message})
        return False
    except KeyboardInterrupt:
        name = future.name
        say(f"task {name} continues; see `plesio tasks show {name}`, or cancel it with `plesio tasks cancel {name}`")
        raise typer.Exit(130) from None
    words = result if isinstance(result, str) else msgspec.json.encode(result).decode()
    _print({"task": future.name, "state": "done", "result": result}, words, as_json)
    return True


def _named(task: str, error: BaseException) -> BaseException:
    """Return the error of a failed task with the task's name in its message. Return any other error unchanged."""
    if not isinstance(error, TaskFailed):
        return error
    return PlesioError(f"task {task} failed ({reported(error).kind}): {reported(error).message}")


def _print(record: dict[str, Any], words: str, as_json: bool) -> None:
    if as_json:
        print_json(record)
    else:
        print(words, flush=True)


def plain(value: Any) -> Any:
    """Return a copy of the value for JSON. Arrays and tensors become lists; NaN and other parts that JSON lacks, texts."""
    try:
        return json.loads(json.dumps(msgspec.to_builtins(value, enc_hook=_substitute, str_keys=True)), parse_constant=str)
    except (TypeError, ValueError, RecursionError):
        return repr(value)


def _substitute(value: Any) -> Any:
    shape = getattr(value, "shape", ())
    if 0 in shape and math.prod(shape[: shape.index(0)]) > 256:  # a few bytes can describe billions of empty rows
        return []
    return value.tolist() if hasattr(value, "tolist") else repr(value)
