"""The background threads of a learner."""

from __future__ import annotations

import asyncio
import gc
import sys
from unittest import mock

import pytest

from plesio.training.learner.background import EventLoopThread


def test_a_learner_that_is_stopped_while_it_makes_an_event_loop_prints_no_traceback() -> None:
    def interrupt(*_: object) -> None:
        raise SystemExit

    gc.collect()
    with mock.patch.object(sys, "unraisablehook") as hook, mock.patch.object(asyncio.BaseEventLoop, "set_debug", interrupt):
        with pytest.raises(SystemExit):
            EventLoopThread("test", print)
        gc.collect()
    hook.assert_not_called()
