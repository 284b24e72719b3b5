"""Carries an OpenTelemetry trace from the program that submits a task to the worker that runs it.

The trace's context travels as one more keyword argument, so the journal keeps it for retries and restarts.
plesio never loads OpenTelemetry first: a process takes part only if the user's code has imported the library.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import importlib
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from plesio.pool.core.options import Recipe, name_of
from plesio.pool.worker.settings import QueuedTask
from plesio.version import VERSION

LIBRARY = "opentelemetry.trace"
KEYWORD = "@trace"  # no parameter can have this name
HEADERS = ("traceparent", "tracestate")
MAX_HEADER = 512  # characters
FLUSH_MS = 3000


def from_headers(headers: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return the keyword argument that continues the trace of an HTTP request or an AMQP message; {} if it has none."""
    found = {name: text for name in HEADERS if isinstance(text := headers.get(name), str) and len(text) <= MAX_HEADER}
    return {KEYWORD: found} if "traceparent" in found else {}


def record_submission(recipe: Recipe, keywords: dict[str, Any]) -> None:
    """If the caller is inside a span, record a span for the submission, and add its context to `keywords`."""
    trace = _library()
    if KEYWORD in keywords or not trace.get_current_span().get_span_context().is_valid:
        return
    from opentelemetry import propagate

    attributes = {"plesio.function": recipe.fn, "plesio.queue": recipe.queue}
    with _span("submit", recipe.fn, kind=trace.SpanKind.PRODUCER, attributes=attributes):
        propagate.inject(keywords.setdefault(KEYWORD, {}))


def traced(function: Callable[..., Any], headers: Any, item: QueuedTask, slot: str) -> Callable[..., Any]:
    """Return a function that calls `function` inside a span. `headers`: the value of the task's KEYWORD."""
    if not _has_provider():
        _warn_once()
    if LIBRARY not in sys.modules:
        return function
    from opentelemetry import propagate

    attributes = {
        "plesio.function": item.fn, "plesio.task": name_of(item.id), "plesio.attempt": item.attempt, "plesio.slot": slot,
    }  # fmt: skip
    parent = propagate.extract(headers)
    span = _span("run", item.fn, kind=_library().SpanKind.CONSUMER, attributes=attributes)

    def call(*args: Any, **kwargs: Any) -> Any:
        with _attempt(parent, span):
            return function(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with _attempt(parent, span):
            return await function(*args, **kwargs)

    # Each call has its own copy of the context, so the slot's next task does not inherit this trace.
    return (
        call_async if inspect.iscoroutinefunction(function) else functools.partial(contextvars.copy_context().run, call)
    )


@contextlib.contextmanager
def _attempt(parent: Any, span: Any) -> Iterator[None]:
    from opentelemetry import context

    context.attach(parent)
    with span as started:
        try:
            yield
        except BaseException as error:  # OpenTelemetry itself ignores the exceptions of timeouts and cancellations
            started.set_status(_library().StatusCode.ERROR, type(error).__name__)
            raise


def flush() -> None:
    """Export the spans that this process still buffers. A slot must call this, because it ends without `atexit`."""
    if _has_provider() and hasattr(provider := _library().get_tracer_provider(), "force_flush"):
        provider.force_flush(FLUSH_MS)


def _span(verb: str, fn: str, **options: Any) -> Any:
    return _library().get_tracer("plesio", VERSION).start_as_current_span(f"{verb} {fn.rpartition(':')[2]}", **options)


@functools.cache
def _library() -> Any:
    return importlib.import_module(LIBRARY)


def _has_provider() -> bool:
    return LIBRARY in sys.modules and not isinstance(_library().get_tracer_provider(), _library().ProxyTracerProvider)


@functools.cache
def _warn_once() -> None:
    print(
        "plesio: a task belongs to a trace, but this worker has no TracerProvider and records no span; set one in a "
        "module that the task's module imports",
        file=sys.stderr,
        flush=True,
    )
