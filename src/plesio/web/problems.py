"""Error answers. All have the same JSON form: a kind for programs, a message for people, and the field that is wrong."""

from __future__ import annotations

import math
from typing import Any

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from fastapi.routing import APIRoute
from pydantic import BaseModel, Field
from starlette.exceptions import HTTPException
from starlette.routing import Match

RETRY_S = 1.0  # how long a client should wait before it tries again
DESCRIPTIONS = {
    400: "The body is not JSON.",
    401: "The token is missing or wrong.",
    404: "Nothing with this name exists, or the pool no longer keeps it.",
    405: "This path does not support the method.",
    408: "The body did not arrive in time.",
    409: "The task failed or was cancelled; `kind` and `message` say how.",
    413: "The body or the result is too large for JSON over HTTP; `message` says what to do.",
    422: "A value is not valid; `where` names the field.",
    429: "There are too many requests, or the queue is full. Try again after `Retry-After` seconds.",
    503: "The pool does not answer. Try again after `Retry-After` seconds.",
}
ALWAYS = (400, 401, 408, 413, 422, 429, 503)  # the statuses of errors that every route can answer with


class Problem(BaseModel):
    """Why a request failed."""

    kind: str = Field(description="The kind of error, as a word that programs can compare.")
    message: str = Field(description="What is wrong and what to do, as a sentence for people.")
    where: str = Field(default="", description="The field that is wrong, for example `body.priority`.")


class Refusal(Exception):
    """An error answer. A route raises it to end its request."""

    def __init__(self, status: int, kind: str, message: str, *, where: str = "", retry_s: float = 0.0) -> None:
        super().__init__(message)
        self.status = status
        self.problem = Problem(kind=kind, message=message, where=where)
        self.headers = {"Retry-After": str(math.ceil(retry_s))} if retry_s > 0 else {}

    def answer(self) -> JSONResponse:
        """Return the HTTP response that tells the client about this refusal."""
        return JSONResponse(self.problem.model_dump(), self.status, self.headers)


def unavailable(message: str = "the pool does not answer; it may be restarting") -> Refusal:
    """Return a Refusal with status 503. The pool may still have carried out the request: see docs/reference/http.md."""
    return Refusal(503, "away", message, retry_s=RETRY_S)


def busy(message: str) -> Refusal:
    """Return a Refusal with status 429, because a limit is reached. The client should try again soon."""
    return Refusal(429, "busy", message, retry_s=RETRY_S)


def documented(*statuses: int) -> dict[int | str, dict[str, Any]]:
    """Describe the error answers of a route for the OpenAPI document: those in ALWAYS, and `statuses`."""
    return {status: {"model": Problem, "description": DESCRIPTIONS[status]} for status in sorted({*ALWAYS, *statuses})}


async def check_parameters(request: Request) -> None:
    """Refuse an unknown or repeated query parameter. Otherwise a misspelled filter would return unfiltered rows."""
    route, given = request.scope["route"], request.query_params
    known = [field.alias for field in route.dependant.query_params]
    for name in () if route.path == "/health" else given:  # monitors add parameters of their own
        if name not in known or len(given.getlist(name)) > 1:
            takes = " and ".join(known) or "none"
            problem = "repeated; give it once" if name in known else f"unknown; this path takes {takes}"
            raise Refusal(422, "invalid", f"the query parameter {name[:100]!r} is {problem}", where=f"query.{name[:100]}")


def install(app: FastAPI) -> None:
    """Make the app answer all errors in the form of Problem, including errors of the web framework."""
    app.add_exception_handler(Refusal, _refused)
    app.add_exception_handler(RequestValidationError, _invalid)
    app.add_exception_handler(HTTPException, _http)


async def _refused(request: Request, error: Exception) -> JSONResponse:
    assert isinstance(error, Refusal)
    return error.answer()


async def _invalid(request: Request, error: Exception) -> JSONResponse:
    assert isinstance(error, RequestValidationError)
    first = error.errors()[0]
    where = ".".join(map(str, first["loc"]))
    if where == "body" and "json" not in request.headers.get("content-type", ""):
        message = "the request does not declare its body as JSON; send Content-Type: application/json"
        return Refusal(422, "invalid", message, where=where).answer()
    if first["type"] == "json_invalid":
        return Refusal(400, "not json", f"the body is not JSON: {first['msg']}", where="body").answer()
    return Refusal(422, "invalid", f"{where}: {first['msg'].removeprefix('Value error, ')}", where=where).answer()


async def _http(request: Request, error: Exception) -> JSONResponse:
    assert isinstance(error, HTTPException)
    message = DESCRIPTIONS.get(error.status_code, "The request failed.") + " See /openapi.json."
    where = "body" if error.status_code == 400 else ""
    answer = Refusal(error.status_code, str(error.detail).lower(), message, where=where).answer()
    answer.headers.update(error.headers or {})
    if error.status_code == 405:
        answer.headers["Allow"] = ", ".join(sorted(_methods(request)))
    return answer


def _methods(request: Request) -> set[str]:
    """Return the HTTP methods of all routes with this path. The web framework names only those of the first route."""
    routes: list[APIRoute] = request.app.state.routes
    return {
        method for route in routes if route.matches(request.scope)[0] is Match.PARTIAL for method in route.methods or ()
    }
