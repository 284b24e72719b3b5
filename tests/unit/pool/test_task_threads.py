"""The limit of a slot's threads, and the decorator that selects them."""

from __future__ import annotations

import threading

import pytest

import plesio
from chaos.waiting import wait_for
from plesio.errors import UserError
from plesio.pool.client.functions import recipe_of
from plesio.pool.worker.threads import TaskThreads


def send() -> None:
    pass


def test_a_call_counts_against_the_limit_until_it_is_abandoned() -> None:
    threads, go = TaskThreads(1, "test"), threading.Event()
    hung, unwanted, last = threads.submit(go.wait, 150), threads.submit(int), threads.submit(int, "7")
    assert not last.running() and not last.done() and unwanted.cancel() and not threads.abandoned()
    assert not hung.cancel() and last.result(60) == 7 and len(threads.abandoned()) == 1
    go.set()
    wait_for(lambda: not threads.abandoned(), "the abandoned call has returned", 60)
    threads.shutdown()


def test_the_decorator_refuses_to_change_a_function_that_is_already_defined() -> None:
    with pytest.raises(UserError, match=r"send is already defined, .* all its tasks; .* client.submit\(send, queue="):
        plesio.task(queue="bulk", retries=5)(send)
    assert recipe_of(send, {}).retries == 0


def test_the_decorator_refuses_to_replace_its_own_options() -> None:
    with pytest.raises(UserError, match=r"write @plesio.task\(...\) once"):

        @plesio.task(retries=5)
        @plesio.task(queue="urgent")
        def twice() -> None:
            pass


def test_the_decorator_refuses_an_unknown_way_to_run() -> None:
    with pytest.raises(UserError, match="run is 'threads'; it must be 'process' or 'thread'"):
        plesio.task(run="threads")  # type: ignore[call-overload]
