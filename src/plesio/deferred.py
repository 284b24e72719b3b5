"""Refuses a user's function whose body would never run, because its call only returns a coroutine or a generator."""

from __future__ import annotations

import inspect

from plesio.errors import UserError


def check_ran(name: str, result: object) -> None:
    """Raise UserError if the call of the function `name` has returned a coroutine or a generator instead of running."""
    if inspect.iscoroutine(result):
        result.close()  # otherwise Python adds its warning "never awaited"
    if inspect.iscoroutine(result) or inspect.isasyncgen(result) or inspect.isgenerator(result):
        raise _refusal(name, inspect.isgenerator(result))


def check_will_run(name: str, function: object) -> None:
    """Raise UserError if this function uses `async def` or `yield`. For a function that is only called much later."""
    yields = inspect.isgeneratorfunction(function)
    if yields or inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise _refusal(name, yields)


def _refusal(name: str, yields: bool) -> UserError:
    word, mend = ("yield", " without `yield`") if yields else ("async def", ", which may call asyncio.run")
    return UserError(f"{name} uses `{word}`, so its code would never run; write an ordinary function{mend}")
