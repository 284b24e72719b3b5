"""The routes of tasks: submit, list, show, wait for the result, cancel."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request
from fastapi.responses import JSONResponse

from plesio.errors import PlesioError, TaskFailed, UserError
from plesio.pool import traces
from plesio.pool.client import Future
from plesio.pool.exceptions import reported
from plesio.pool.queries import MAX_ROWS
from plesio.values.json_values import MAX_JSON_BYTES, TooLarge, from_json, to_json
from plesio.web.gateway import gateway_of, refusal_of
from plesio.web.guard import SIZE
from plesio.web.models import Call, Error, NotYet, Result, State, Submitted, Task, TaskId, Tasks, WaitS
from plesio.web.problems import Refusal, documented

router = APIRouter(prefix="/v1/tasks", tags=["tasks"])


@router.post("", status_code=201, response_model=Submitted, responses=documented())
async def submit(call: Call, request: Request) -> JSONResponse:
    """Submit a task. The answer comes after the pool has stored it. With a `key`, the request can be repeated safely."""
    gateway = gateway_of(request)
    options = call.model_dump(exclude={"fn", "args", "kwargs", "wait_s"}, exclude_unset=True)  # the others: @plesio.task
    try:
        args, kwargs = from_json(call.args), from_json(call.kwargs)
    except UserError as error:
        raise refusal_of(error) from error
    if not isinstance(kwargs, dict):
        raise Refusal(422, "invalid", "kwargs must be a JSON object: argument names and values", where="body.kwargs")
    kwargs |= traces.from_headers(request.headers)
    submit = partial(gateway.client.submit, call.fn, *args, kwargs=kwargs, block=False, **options)
    future = await gateway.submit(request.scope[SIZE], lambda on_durable: submit(on_durable=on_durable))
    watched = gateway.watch(future)
    answer: dict[str, Any] = {"id": future.name, "state": "ready"}
    if await gateway.wait(watched, call.wait_s):
        answer |= await gateway.call(_outcome, future)
    return JSONResponse(answer, 201)


@router.get("", response_model=Tasks, responses=documented())
async def ls(
    request: Request, state: State | None = None, limit: Annotated[int, Query(ge=1, le=MAX_ROWS)] = MAX_ROWS
) -> Tasks:
    """List the newest tasks and messages. With `state`, list only those in this state."""
    rows = await gateway_of(request).ask("tasks", state or "")
    return Tasks(tasks=[Task.of(row) for row in rows[:limit]])


@router.get("/{id}", response_model=Task, responses=documented(404))
async def show(id: TaskId, request: Request) -> Task:
    """Show a task. Any client may have submitted it."""
    return Task.of(await gateway_of(request).task(id))


@router.get("/{id}/result", response_model=Result, responses=documented(404, 409) | {202: {"model": NotYet}})
async def result(id: TaskId, request: Request, wait_s: Annotated[WaitS, Query()] = 0.0) -> JSONResponse:
    """Return the result of any client's task. Status 202: the task did not end within `wait_s` seconds; ask again."""
    gateway = gateway_of(request)
    state, future = await gateway.find(id, wait_s)
    if future is None:
        return JSONResponse({"id": id, "state": state}, 202)
    return await gateway.call(lambda: JSONResponse({"id": id, "state": "done", "result": _result(future)}))


@router.post("/{id}/cancel", response_model=Task, responses=documented(404))
async def cancel(id: TaskId, request: Request) -> Task:
    """Cancel a task, whether it waits or runs. A task that has ended stays as it is."""
    gateway = gateway_of(request)
    await gateway.task(id)
    await gateway.call(gateway.client.cancel, [id])
    return Task.of(await gateway.task(id))


def _result(future: Future) -> Any:
    """Return the result of an ended task. Raises Refusal if the task failed, or if JSON cannot hold it."""
    try:
        return to_json(future.result(0))
    except TaskFailed as error:
        raise Refusal(409, reported(error).kind, reported(error).message) from error
    except TooLarge as error:
        mend = "let the function write it to a file and return the path, or fetch it with plesio's Python client"
        message = f"the result of {future.name} is larger than {MAX_JSON_BYTES >> 20} MiB, the limit for JSON; {mend}"
        raise Refusal(413, "too large", message) from error
    except UserError as error:
        message = f"the result of {future.name} cannot be sent: {error}; let the function return another type"
        raise Refusal(413, "not json", message) from error
    except PlesioError as error:
        raise Refusal(409, "gone", str(error)) from error


def _outcome(future: Future) -> dict[str, Any]:
    """Return how a task ended. If JSON cannot hold its result, an error in its place says why."""
    error = future.exception(0)
    if isinstance(error, TaskFailed):
        state = "cancelled" if future.cancelled() else "dead"
        return {"state": state, "error": Error(kind=reported(error).kind, message=reported(error).message).model_dump()}
    try:
        return {"state": "done", "result": _result(future)}
    except Refusal as refusal:
        return {"state": "done", "error": Error(kind=refusal.problem.kind, message=refusal.problem.message).model_dump()}
