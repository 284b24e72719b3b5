"""The exception of a task keeps its class, and decides whether the task is retried."""

from __future__ import annotations

import abc
import json
import pickle
import subprocess
import sys
import traceback
from urllib.error import HTTPError

import msgspec
import pydantic
import pytest

from plesio.errors import QueueFull, TaskFailed
from plesio.pool.core import effects as e
from plesio.pool.core import failures
from plesio.pool.core import stimuli as s
from plesio.pool.core.transaction import VolatilePool
from plesio.pool.exceptions import SentException, class_names, pack, raised_classes, reported, unpack
from plesio.pool.host_warnings import AGAIN_S, HostWarnings
from plesio.pool.worker.functions import describe_error
from plesio.values import encode
from tests.pool_by_hand import ANN, Bench

ERRORS = [
    KeyError("a"), FileNotFoundError(2, "missing", "a.txt"), json.JSONDecodeError("bad", "{", 1), SyntaxError("bad"),
    subprocess.CalledProcessError(3, ["ls"]), UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), AttributeError("a"),
]  # fmt: skip


@pytest.mark.parametrize("raised", ERRORS, ids=lambda error: type(error).__name__)
def test_an_exception_keeps_its_class_text_and_attributes(raised: Exception) -> None:
    in_parent = unpack("raised", "the child's traceback", pack(raised))
    error = unpack("raised", "the traceback", pack(in_parent))
    assert isinstance(error, type(raised)) and isinstance(error, TaskFailed) and error.message == "the traceback"
    assert (str(error), error.args) == (str(raised), raised.args) and vars(raised).items() <= vars(error).items()
    assert "the traceback" in "".join(traceback.format_exception(error))


@pytest.mark.parametrize("raised", [SystemExit(1), KeyboardInterrupt(), StopIteration(), QueueFull()], ids=repr)
def test_an_exception_that_would_mislead_the_client_loses_its_class(raised: BaseException) -> None:
    assert type(unpack("raised", "", pack(raised))) is TaskFailed


def test_a_worker_cannot_make_the_client_import_or_call_anything() -> None:
    sent = SentException(("this:s", "os:abort", "subprocess:Popen", "builtins:KeyError"), "", {})
    assert isinstance(unpack("raised", "", msgspec.msgpack.encode(sent)), KeyError) and "this" not in sys.modules
    assert type(unpack("raised", "", b"nonsense")) is TaskFailed


@pytest.mark.parametrize("kind", ["ModuleNotFoundError", "ImportError", "AttributeError", "NameError"])
@pytest.mark.parametrize("name", ["this.x", "missing.x", "this", ["this"]], ids=str)
def test_printing_a_workers_exception_imports_nothing(kind: str, name: object) -> None:
    attributes = {"name": encode(name), "name_from": encode("x"), "obj": encode([]), "_metadata": encode((1, 1, None))}
    error = unpack("raised", "", msgspec.msgpack.encode(SentException((f"builtins:{kind}",), "", attributes)))
    assert kind in "".join(traceback.format_exception(error)) and "this" not in sys.modules
    is_kept = name == "this" or (isinstance(name, str) and kind != "ModuleNotFoundError")
    assert getattr(error, "name", "") == (name if is_kept else None)


def test_retry_for_sees_the_exceptions_within_a_group() -> None:
    pool, group = Bench("x"), ExceptionGroup("", [KeyError(), ExceptionGroup("", [ConnectionResetError()])])
    pool.submit(1, retries=1, retry_for=class_names(ConnectionError)[:1])
    pool.fail("x", 1, classes=raised_classes(group))
    assert not pool.task(1).ended


def test_an_exception_keeps_its_class_if_its_text_is_not_utf_8() -> None:
    assert isinstance(unpack("raised", "", pack(ValueError("a\udcff"))), ValueError)


def test_an_exception_survives_a_restart_and_a_snapshot() -> None:
    pool = Bench("x")
    pool.submit(1)
    pool.fail("x", 1, exception=b"data")
    pool.restart()
    id = pool.task(1).id
    assert e.SendFailure(ANN, id, "raised", "it", b"data") in pool.handle(s.ClientUp(ANN), s.AwaitTasks(ANN, (id,)))
    assert pool.thawed().tasks.records[id].exception == b"data"


@pytest.mark.parametrize(("wanted", "retried"), [(TimeoutError, True), (ConnectionError, False)])
def test_retry_for_decides_about_timeouts(wanted: type, retried: bool) -> None:
    pool = Bench("x")
    pool.submit(1, retries=1, retry_for=class_names(wanted)[:1])
    pool.fail("x", 1, failures.TIMED_OUT)
    assert pool.task(1).ended is not retried


def test_the_pause_before_a_retry_doubles_up_to_a_limit() -> None:
    pool = Bench("x")
    pool.submit(1, retries=9, backoff_s=10.0)
    for attempt, mean_s in enumerate((10, 20, 40, 80, 160, 320, 320, 320, 320)):
        pool.fail("x", 1, attempt=attempt)
        assert 0.5 * mean_s <= pool.task(1).due_s - pool.now_s <= 1.5 * mean_s
        pool.now_s = pool.task(1).due_s
        pool.handle()


def test_an_http_error_keeps_its_class_although_it_forwards_unknown_attributes() -> None:
    error = unpack("raised", "trace", pack(HTTPError("http://a", 404, "Not Found", None, None)))
    assert isinstance(error, HTTPError) and error.code == 404
    assert "HTTP Error 404" in "".join(traceback.format_exception(error))


def test_an_exception_keeps_its_attributes_if_the_client_has_not_imported_its_class() -> None:
    raised = type("Refused", (Exception,), {"__module__": "not_imported"})()
    raised.status_code, raised.kind = 404, "its own"
    error = unpack("raised", "the traceback", pack(raised))
    assert (type(error), error.status_code, error.kind) == (TaskFailed, 404, "raised")


def test_an_exception_that_cannot_be_rebuilt_keeps_its_base_class() -> None:
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python("x")
    error = unpack("raised", "the traceback", pack(raised.value))
    assert isinstance(error, ValueError) and str(error) == str(raised.value)


def test_an_exceptions_own_kind_and_message_do_not_hide_those_of_the_pool() -> None:
    vars(raised := ValueError()).update(kind="lost", message={"code": 7})
    error = unpack("raised", "the traceback", pack(raised))
    assert (error.message, reported(error).kind, reported(error).message) == ({"code": 7}, "raised", "the traceback")


class ApiError(Exception, metaclass=abc.ABCMeta):
    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind, self.message = kind, message


@pytest.mark.parametrize("raised", [*ERRORS, ApiError("quota", "too many")], ids=lambda error: type(error).__name__)
def test_a_program_can_pickle_an_error_and_its_class(raised: Exception) -> None:
    error = unpack("raised", "the traceback", pack(raised))
    error.add_note("in row 7")
    again, kind = pickle.loads(pickle.dumps((error, type(error))))  # noqa: S301  a DataLoader's worker sends the class
    assert type(again) is type(error) and kind is type(raised)
    assert (str(again), again.kind, again.message) == (str(error), error.kind, error.message)
    assert again.__notes__ == error.__notes__


def test_an_http_error_keeps_its_class_when_it_is_passed_on() -> None:
    error = unpack("raised", "trace", pack(HTTPError("http://a", 404, "Not Found", None, None)))
    again = unpack("raised", "the parent's trace", pack(error))
    assert isinstance(again, HTTPError) and again.code == 404


@pytest.mark.parametrize("kind", [ValueError, pickle.PickleError])
def test_a_program_can_raise_a_new_error_of_the_same_type(kind: type[Exception]) -> None:
    error = unpack("raised", "trace", pack(kind("bad")))
    new = pickle.loads(pickle.dumps(type(error)(f"row 7: {error}")))  # noqa: S301
    assert (type(new), str(new)) == (kind, "row 7: bad")


def test_the_warning_of_one_function_does_not_hide_that_of_another() -> None:
    warnings, volatile, counts = HostWarnings(), VolatilePool(), []
    for volatile.ticked_s, volatile.unimportable in (0.0, "a:typo"), (1.0, "a:edited"), (2.0, "a:typo"), (AGAIN_S, "a:typo"):
        counts.append(len(list(warnings.take(volatile))))
    assert counts == [1, 1, 0, 1]


def test_an_error_whose_unknown_attributes_raise_key_error_is_described() -> None:
    error = type("Refused", (Exception,), {"__getattr__": lambda _, name: {}[name]})("no credit")
    assert "Refused" in describe_error(error) and "no credit" in describe_error(error)
