"""A worker lacks what a program does to its global variables after the import. The client finds the usual cases."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from plesio.pool.worker.program_globals import FileGlobals

MAIN = '\nif __name__ == "__main__":\n    '


def found(source: str, name: str = "__main__", then: str = "") -> str:
    """Run a file as the module `name`, and then the code `then`. Return the changed variable that `task` reads."""
    values: dict[str, Any] = {"__name__": name}
    exec(source + "\n" + then, values)
    return FileGlobals(source.encode()).changed_variable("task", values)


@pytest.mark.parametrize(
    "source",
    [
        "X = 1\ndef task(): return X" + MAIN + "X = 2",
        "X = float('1')\ndef helper(): return X\ndef task(): return helper()" + MAIN + "for X in (2, 3): pass",
        "X = {'a': 1}\ndef task(): return X['a']" + MAIN + "X['a'] = 2",
        "X = {'a': 1}\ndef task(key): return X.get(key)" + MAIN + "X.update(b=2)",
        "X = []\ndef task(y): return [x for x in X if x == y]\ndef main(): X.append(1)" + MAIN + "main()",
        "X = set()\ndef task(y): return y in X\ndef main():\n    global X\n    X = {1}" + MAIN + "main()",
        "X = 1\ndef task(): return X" + MAIN + "X += 1",
        "class X: limit = 1\ndef task(): return X.limit" + MAIN + "X.limit = 2",
        "X = 1\nclass task:\n    def batch(self, records): return [X for _ in records]" + MAIN + "X = 2",
    ],
)
def test_a_scripts_change_is_found(source: str) -> None:
    assert found(source) == "X"


def test_a_change_by_another_module_is_found_if_the_first_value_is_a_number() -> None:
    source = "X: float = 0.5\ndef configure(x):\n    global X\n    X = x\ndef task(): return X"
    assert found(source, "tasks") == ""
    assert found(source, "tasks", then="configure(0.9)") == found(source, "tasks", then="X = None") == "X"


def test_a_change_by_another_module_is_found_in_a_dict_unless_the_import_could_fill_it() -> None:
    assert found("X = {'a': 1}\ndef task(key): return X[key]", "tasks", then="X['b'] = 2") == "X"
    assert found("X = {}\ndef task(key): return X[key]", "tasks", then="X['b'] = 2") == ""
    assert found("X = {'a': 1}\ndict.update(X, b=2)\ndef task(key): return X[key]", "tasks") == ""


def test_the_code_for_a_class_includes_its_bases() -> None:
    source = b"class A:\n    def setup(self): X\nclass B(A): pass\nclass task(B): pass"
    assert FileGlobals(source + b"\nclass C(A): Y").code_for("task") == source


CONFIG = """
import os, types
DRY = bool(0)
RATE = 1
TOKEN = os.getenv("OTHER")
BLOCKED = set()
LOW = {"a": 1, "b": 1}
settings = types.SimpleNamespace(dry=False, name="")
_cache = None
def is_blocked(x): return x in BLOCKED
def mode(): return os.environ.get("MODE")
def unused(): return os.environ.get("OTHER")
def cached():
    global _cache
    _cache = _cache or 1
    return _cache
"""


@pytest.mark.parametrize(
    ("imports", "reads", "change", "expected"),
    [
        ("from app import config", "config.DRY", "config.DRY = True", "DRY"),
        ("import app.config", "app.config.RATE", "config.RATE = 2", "RATE"),
        ("from . import config as c", "c.is_blocked(1)", "config.BLOCKED.add(1)", "BLOCKED"),
        ("from .config import is_blocked", "is_blocked(1)", "config.BLOCKED = {1}", "BLOCKED"),
        ("from .config import settings", "settings.dry", "config.settings.dry = True", "settings"),
        ("from .config import LOW", "LOW['a']", "config.LOW.update(a=2)", "LOW"),
        ("from .config import LOW", "LOW['a']", "config.LOW.update(b=2)", ""),
        ("from .config import settings", "settings.dry", "config.settings.name = 'x'", ""),
        ("from . import config", "config.RATE", "config.RATE = 1", ""),
        ("from . import config", "config.mode()", "config.RATE = 2", ""),
        ("from . import config", "config.cached()", "config._cache = 5", ""),
        ("from . import config", "config.DRY", "from app.config import DRY; DRY = 1", ""),
        ("import sys", "sys.argv", "import sys; sys.argv = []", ""),
    ],
)
def test_a_change_in_another_module_is_found(tmp_path: Path, imports: str, reads: str, change: str, expected: str) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app/__init__.py").touch()
    (tmp_path / "app/config.py").write_text(CONFIG)
    (tmp_path / "app/jobs.py").write_text(f"{imports}\ndef task(): return {reads}")
    (tmp_path / "main.py").write_text(
        f"from app import config, jobs\nfrom plesio.pool.worker.imported_globals import *{MAIN}{change}\n"
        "print(changed_variable('app.jobs', 'task'), code_for('app.jobs', 'task'))"
    )
    output = subprocess.check_output([sys.executable, tmp_path / "main.py"], text=True, timeout=60)
    assert output.partition(" ")[0] == (expected and f"app.config.{expected}")
    assert ("MODE" in output) == ("mode" in reads) and "OTHER" not in output


def test_the_code_for_a_task_omits_what_only_the_program_runs() -> None:
    source = "A = 1\ndef helper(): B\ndef task(): helper()\ndef main(): C" + MAIN + "D"
    assert FileGlobals(source.encode()).code_for("task") == b"A = 1\ndef helper(): B\ndef task(): helper()"


@pytest.mark.parametrize(
    "source",
    [
        "X = 1\ndef task(X): return X" + MAIN + "X = 2",
        "X = 1\ndef task(x=X): return x" + MAIN + "X = 2",
        "X = [1]\ndef task(): return X" + MAIN + "[X for X in (1, 2)]",
        "X = {'a': 1}\ndef task(): return X['a'], X.get('c')" + MAIN + "X['b'] = 2",
        "X = None\ndef task():\n    global X\n    X = X or 5\n    return X" + MAIN + "task()",
        "X = None\ndef load():\n    global X\n    X = 5\nload()\ndef task(): return X" + MAIN + "pass",
        "X = []\ndef fill(): X.append(1)\ndef task(): return X" + MAIN + "submitted = fill",
        "X = {}\ndef add(f):\n    X[f.__name__] = f\n    return f\n@add\ndef task(): return X" + MAIN + "add(len)",
        "import sys\nsys.path[:] = sys.path\ndef task(): return sys.path" + MAIN + "sys.path.extend(())",
        "X = 1\nexec('X = 2')\ndef task(): return X",
        "X = 1\ndef task(): return X" + MAIN + "if False: X = 2",
        "X = {'a': 1}\ndef task(): return X['a']" + MAIN + "X.update(b=2)",
        "class Table:\n    def insert(self): pass\nX = Table()\ndef task(): return X" + MAIN + "X.insert()",
        "X = []\nclass Job:\n    def show(self): print(X)\ndef task(): return Job()" + MAIN + "X.append(1)",
        "class X: done = 0\ndef task(): return X()" + MAIN + "X.done += 1",
        "X = 1\ndef setup():\n    global X\n    X = 2\ndef task(): return X" + MAIN + "setup()\nelse: setup()",
        "X = set()\nclass A:\n    def __init_subclass__(c): X.add(c)\nclass B(A): pass\ndef task(): return X",
        "X = {'a': 1}\ndef add(to): return to.update(b=2) or id\n@add(X)\ndef f(): pass\ndef task(): return X",
        "class Lazy:\n    __class__ = property(lambda _: 1 / 0)\nX = Lazy()\ndef task(): return X",
        "X = 1\nif X: X = 2\ndef task(): return X",
    ],
)
def test_nothing_is_found_if_the_task_needs_no_change(source: str) -> None:
    assert found(source) == ""
