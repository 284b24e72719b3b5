"""Runs tiny.py. Once the file 'cut' exists, the learner removes it, and reaches only the coordinator from then on."""

import runpy
from pathlib import Path
from typing import Any

from plesio.training.learner import connection

connection.CUT_SHARE = 10.0  # so that the test need not wait for a minute
push = connection.LearnerConnection.push


def cut_and_push(self: connection.LearnerConnection, *args: Any, **kwargs: Any) -> None:
    if Path("cut").exists():
        Path("cut").unlink()
        self._connect_bulk = lambda: None  # type: ignore[method-assign]
        self._thread.call(self._close_bulk)
    push(self, *args, **kwargs)


connection.LearnerConnection.push = cut_and_push  # type: ignore[method-assign, assignment]
runpy.run_path(str(Path(__file__).with_name("tiny.py")), run_name="__main__")
