"""Checks the arguments of a client's methods, and finds the futures in a task's arguments."""

from __future__ import annotations

import difflib
import functools
import inspect
from annotationlib import Format
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NoReturn

from plesio.errors import TaskFailed, UserError
from plesio.pool.client.future import Future
from plesio.pool.core.options import RECIPE_OPTIONS, id_of
from plesio.values import Ref

CELERY_OPTIONS = {
    "countdown": "delay_s", "eta": "delay_s", "max_retries": "retries", "retry": "retries", "time_limit": "timeout_s",
}  # fmt: skip
OTHER_WAYS = {  # advice for keywords that no option replaces
    **dict.fromkeys(("every_s", "cron"), "use client.schedule for periodic tasks"),
    "args": "write client.submit(function, *args)",
    "depends_on": "to wait for another task, pass its Future as an argument",
    "rate_limit": "limit the queue with client.set_queue(name, rate_per_s=...)",
}


def ids_of(names: Sequence[str]) -> list[int]:
    """Return the ids of the tasks with these names. Raises UserError if `names` is not a list of names."""
    if isinstance(names, str):
        raise UserError(f"this method needs a list of task names, but got one text; write [{names!r}]")
    names = list(names) if isinstance(names, Iterable) else [names]
    if others := [name for name in names if not isinstance(name, str)]:
        raise UserError(f"this method needs task names such as '3-17', but got {others[0]!r}; pass future.name")
    return [id_of(name) for name in names]


def results_of(futures: Iterable[Future], timeout: float | None) -> list[Any]:
    """Return the results for `gather`. Raises UserError if its argument contains something else than futures."""
    if isinstance(futures, Future):
        raise UserError("gather needs a list of futures, but got a single one; write future.result()")
    found = list(futures)  # a generator must submit all its tasks before `result` waits for one
    if others := [item for item in found if not hasattr(item, "result")]:
        kind = type(others[0]).__name__
        advice = "pass the dict's values()" if isinstance(futures, Mapping) else "for a map, write list(client.map(...))"
        raise UserError(f"gather needs futures, but got an object of type {kind}; {advice}")
    try:
        return [future.result(timeout) for future in found]
    except TaskFailed:
        for future in found:  # the first error stands for all
            if isinstance(future, Future):
                future.mark_handled()
        raise


def seconds_of(value: Any, option: str = "delay_s") -> float:
    """Return the value of an option as a float. Raises UserError if it is not a number."""
    try:
        return float(value)
    except (TypeError, ValueError):
        raise UserError(f"{option} is {value!r}; give a number of seconds, such as a timedelta's total_seconds()") from None


def refuse_key(method: str, options: Mapping[str, Any]) -> None:
    """Raise UserError if the options of a method that submits many tasks contain a key."""
    if options.get("key"):
        raise UserError(
            f"all tasks of {method} would have the same key, so only the first one would run; remove the key, or call "
            "submit with another key for each task; give the function a key with kwargs={'key': ...}"
        )


def with_references(value: Any, refer: Callable[[Future], Ref]) -> Any:
    """Return a copy of a value in which references replace all futures."""
    kind = type(value)
    if kind is Future:
        return refer(value)
    if kind is dict:
        return {with_references(key, refer): with_references(part, refer) for key, part in value.items()}
    return kind([with_references(part, refer) for part in value]) if kind in (list, tuple, set, frozenset) else value


def check_keywords(
    fn: Callable[..., Any], count: int, keywords: Collection[str], options: Collection[str], by_name: bool = False
) -> None:
    """Raise UserError if an option may be meant for the function, or if the function does not take a keyword.

    `count`: the number of positional arguments. `keywords`, `options`: the names given for the function and for the task.
    `by_name`: whether workers may run a newer version of the function, which may take other keywords.
    """
    names, takes_any = _open_parameters(fn, count)
    for name in options:
        if name in names and name not in keywords:
            raise UserError(
                f"{name!r} is an option of submit and also a parameter of {fn.__qualname__}; pass the function's "
                f"argument as kwargs={{{name!r}: ...}}"
            )
    for name in keywords:
        if name not in names and not (takes_any or by_name):
            known = (*names, *RECIPE_OPTIONS, "key", "delay_s")
            similar = difflib.get_close_matches(CELERY_OPTIONS.get(name, name), known, 1)
            advice = (
                f"did you mean {similar[0]!r}?" if similar else "check its spelling, and that it is given only once"
            )
            advice = OTHER_WAYS.get(name, advice)
            raise UserError(f"{name!r} is neither an option of submit nor a parameter of {fn.__qualname__}; {advice}")


def refuse_task_option(name: str) -> NoReturn:
    """Raise UserError for an unknown option of `plesio.task`."""
    known, meant = (*RECIPE_OPTIONS, "run"), CELERY_OPTIONS.get(name, name)
    similar = difflib.get_close_matches(meant, known, 1)
    advice = f"did you mean {similar[0]!r}?" if similar else f"use one of {', '.join(known)}"
    if meant in ("key", "delay_s"):
        advice = f"write client.submit(..., {meant}=...)"
    raise UserError(f"{name!r} is not an option of plesio.task; {OTHER_WAYS.get(name, advice)}")


@functools.lru_cache(maxsize=256)
def _open_parameters(fn: Callable[..., Any], count: int) -> tuple[set[str], bool]:
    """Return the keywords that a function takes after `count` positional arguments, and whether it may take others."""
    try:
        parameters = inspect.signature(fn, annotation_format=Format.STRING).parameters.values()
    except (TypeError, ValueError):  # some built-in functions have no signature
        return set(), True
    names = {
        p.name
        for n, p in enumerate(parameters)
        if p.kind is p.KEYWORD_ONLY or (p.kind is p.POSITIONAL_OR_KEYWORD and n >= count)
    }
    return names, hasattr(fn, "__wrapped__") or any(p.kind is p.VAR_KEYWORD for p in parameters)
