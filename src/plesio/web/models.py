"""The JSON bodies of requests and answers. A request with an unknown field or a wrong type ("3" for 3) is refused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Literal

from fastapi import Path
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, WrapValidator

from plesio.pool.core.options import DEFAULT_QUEUE, MAX_NAME, MAX_PRIORITY, RESERVED

MAX_WAIT_S = 60.0  # the largest `wait_s` of one request; to wait longer, a client sends another request
MAX_S = 1e8  # the largest `delay_s` and `timeout_s`
MAX_TAKEN = 1000  # how many messages one request may take


def _encodable(text: str) -> str:
    """Refuse text that contains half a surrogate pair, because that is valid in JSON but not in UTF-8."""
    text.encode()  # raises UnicodeEncodeError, which is a ValueError
    return text


def _function(text: Any, validate: Callable[[Any], str]) -> str:
    """Check a function's name. If it is wrong, explain the right form, instead of showing the regular expression."""
    try:
        return validate(text)
    except ValidationError:
        raise ValueError("write the function as package.module:function") from None


def _not_reserved(tag: str) -> str:
    if tag.startswith(RESERVED):
        raise ValueError(f"tags that begin with {RESERVED} are reserved for plesio; choose another name")
    return tag


def _whole(number: Any) -> Any:
    """Accept 3.0 as 3, because JSON has only one type of number."""
    return int(number) if isinstance(number, float) and number.is_integer() else number


WHOLE = BeforeValidator(_whole)
Name = Annotated[str, Field(min_length=1, max_length=MAX_NAME), AfterValidator(_encodable)]
Tag = Annotated[Name, AfterValidator(_not_reserved)]
Key = Annotated[str, Field(max_length=MAX_NAME), AfterValidator(_encodable)]
Function = Annotated[
    str, Field(pattern=r"^\S.{0,299}:[^\s:]{1,99}$"), AfterValidator(_encodable), WrapValidator(_function)
]
TaskId = Annotated[str, Path(pattern=r"^[0-9]{1,12}-[0-9]{1,13}$", description="The id of a task, for example 3-17.")]
RunName = Annotated[str, Path(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,79}$", description="The name of a run.")]
QueueName = Annotated[str, Path(min_length=1, max_length=MAX_NAME), AfterValidator(_encodable)]
Seconds = Annotated[float, Field(ge=0, le=MAX_S, allow_inf_nan=False)]
WaitS = Annotated[float, Field(ge=0, le=MAX_WAIT_S, allow_inf_nan=False)]
Priority = Annotated[int, Field(ge=-MAX_PRIORITY, le=MAX_PRIORITY), WHOLE]
Retries = Annotated[int, Field(ge=0, le=1_000_000), WHOLE]
Capacity = Annotated[int, Field(ge=1, le=1 << 53), WHOLE]
Rate = Annotated[float, Field(ge=0, lt=1e9, allow_inf_nan=False)]
State = Literal["waiting", "ready", "leased", "done", "dead", "cancelled"]


class Body(BaseModel):
    """The base of all request bodies."""

    model_config = ConfigDict(extra="forbid", strict=True)


class Call(Body):
    """One call of a function. docs/reference/http.md says how to write values that JSON does not have, such as bytes.

    An option that is left out has the value in the function's `@plesio.task`, if there is one.
    """

    fn: Function = Field(description="package.module:function, as the workers import it", examples=["math:gcd"])
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    queue: Name = DEFAULT_QUEUE
    priority: Priority = Field(0, description="tasks with a higher priority start earlier")
    key: Key = Field(
        "",
        description="if the queue has a task with this key that has not failed, the new task gets its result and does not "
        "run; both must call the same function",
    )
    delay_s: Seconds = Field(0.0, description="how many seconds the task must wait before it may start")
    timeout_s: Seconds = Field(0.0, description="how many seconds one attempt may take; 0: no limit")
    retries: Retries = Field(0, description="how often to try again if the function raises or exceeds its time limit")
    requires: dict[Tag, Seconds] = Field(
        {},
        description="tags that the worker must have; none may begin with @",
        examples=[{"gpu": 1}],
        json_schema_extra={"propertyNames": {"pattern": f"^[^{RESERVED}]", "minLength": 1, "maxLength": MAX_NAME}},
    )
    wait_s: WaitS = Field(0.0, description="how many seconds to wait for the result, to include it in the answer")


class Error(BaseModel):
    """Why a task, or the last attempt to run it, failed."""

    kind: str
    message: str


class Submitted(BaseModel):
    """A task that the pool has stored, with its result or error if it has ended within `wait_s`."""

    id: str
    state: State
    result: Any = None
    error: Error | None = None


class Task(BaseModel):
    """The state of a task."""

    id: str
    fn: str
    state: State
    queue: str
    priority: int
    worker: str
    attempts: int = Field(description="how many attempts failed or were lost")
    error: Error | None

    @classmethod
    def of(cls, row: dict[str, Any]) -> Task:
        """Convert a row of the pool's answer to the query 'tasks' or 'task'."""
        error = Error(kind=row["kind"], message=row["message"]) if row["kind"] else None
        return cls(**row, error=error)


class Tasks(BaseModel):
    """A list of tasks, the newest first."""

    tasks: list[Task]


class Result(BaseModel):
    """The result of a task: what its function returned."""

    id: str
    state: Literal["done"]
    result: Any


class NotYet(BaseModel):
    """The answer instead of a result if the task has not ended yet."""

    id: str
    state: State


class Change(Body):
    """New settings of a queue. An omitted setting stays as it is."""

    capacity: Capacity | None = Field(None, description="how many tasks or messages may wait")
    rate_per_s: Rate | None = Field(None, description="how many tasks or messages may start per second; 0: no limit")
    paused: bool | None = None


class Queue(BaseModel):
    """A queue of tasks, of messages, or of both."""

    name: str
    capacity: int
    rate_per_s: float
    paused: bool
    waiting: int
    running: int


class Queues(BaseModel):
    """All queues."""

    queues: list[Queue]


class Put(Body):
    """A message to put into a queue."""

    value: Any
    priority: Priority = 0
    delay_s: Seconds = 0.0


class MessageId(BaseModel):
    """The id of a message that the pool has stored."""

    id: str


class Take(Body):
    """A request for messages: how many to take at most, and how many seconds to wait for the first one."""

    count: Annotated[int, Field(ge=1, le=MAX_TAKEN), WHOLE] = 1
    wait_s: WaitS = 0.0
    lease_s: float = Field(60.0, gt=0, le=3600, description="seconds until a message without an ack is requeued")


class Message(BaseModel):
    """A message that the client has taken from a queue."""

    id: str
    value: Any
    attempts: int = Field(description="how often a receiver nacked the message, or was lost while it held it")


class Messages(BaseModel):
    """The messages that the client has taken. The list is empty if none arrived within `wait_s`."""

    messages: list[Message]


class Nack(Body):
    """How to requeue a message. It is delivered again after `delay_s` seconds at the earliest."""

    delay_s: Seconds = 0.0


class Settled(BaseModel):
    """A message whose ack or nack the pool has stored."""

    id: str
    settled: Literal["acknowledged", "given back"]


class Removed(BaseModel):
    """The name of a removed queue."""

    removed: str


class Worker(BaseModel):
    """A slot of the pool: a process that runs one task at a time."""

    slot: str
    node: str
    connected: bool
    tasks: int
    tags: dict[str, float]
    speed: float | None


class Workers(BaseModel):
    """All slots of the pool."""

    workers: list[Worker]


class Counts(BaseModel):
    """The number of tasks and messages in each state. Those that have ended still count after the pool deletes them."""

    waiting: int
    running: int
    done: int = 0
    dead: int = 0
    cancelled: int = 0


class RunInfo(BaseModel):
    """The state and progress of a training run."""

    run: str
    state: Literal["submitted", "waiting", "running", "stopping", "finished", "stopped", "failed"]
    learners: int
    priority: int
    tokens: int = 0
    until: int | None = Field(default=None, description="the number of tokens to train on")
    units: list[int] = Field(default=[], description="[applied units, all units]")
    live: int = Field(default=0, description="how many learners run now")
    loss: float | None = Field(default=None, description="the mean loss of the learners' last steps")
    held_out: float | None = None
    error: str = ""


class Runs(BaseModel):
    """All training runs."""

    runs: list[RunInfo]


class Health(BaseModel):
    """The answer of `/health`, which shows that the pool answers."""

    status: Literal["ok"]
