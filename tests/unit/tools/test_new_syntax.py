"""Users' programs with the syntax of Python 3.15, such as `lazy import`. They are texts, so that 3.14 can read this file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="this syntax is new in Python 3.15")

CATCHES = """
import plesio
from concurrent.futures import wait
{}
def fail():
    from shop.errors import Quota
    raise Quota
if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        futures = [client.submit(fail) for _ in range(2)]
        wait(futures, 100)
        for future in futures:
            try:
                future.result(0)
            except {}:
                print("caught")
"""
STREAMS = """
from plesio.serving.engines.isolation import locks_of
lazy from shared import LOCK
lazy import not_installed, this
def lock():
    return LOCK if True else not_installed
class Model:
    def stream(self, record):
        with lock():
            yield record
print(locks_of(Model()) == [LOCK])
"""
MAPS = """
from plesio.torch_modules import training_warning
lazy from net import model
print(training_warning(lambda record: model(record)))
"""
UNPACKS = """
import sys, torch
from plesio.training.prepared.sampling.lengths import evaluated_next
def evaluate(loader):
    print(evaluated_next(sys._getframe()) == [loader])
    flat = [*x for x in ()], {*x for x in ()}, {**x for x in ()}
    with torch.no_grad():
        for batch in loader:
            pass
evaluate([1])
"""


def output_of(folder: Path, files: dict[str, str]) -> str:
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return subprocess.run([sys.executable, "main.py"], cwd=folder, stdout=subprocess.PIPE, text=True, timeout=200).stdout


@pytest.mark.parametrize(
    ("line", "name"),
    [("import shop", "shop.Quota"), ("from shop.errors import Quota", "Quota"), ("from api import Quota", "Quota")],
)
def test_the_first_exceptions_of_tasks_have_their_class(tmp_path: Path, line: str, name: str) -> None:
    files = dict.fromkeys(("shop/__init__.py", "api.py"), "from shop.errors import Quota")
    files |= {"shop/errors.py": "class Quota(Exception): pass", "main.py": CATCHES.format(f"lazy {line}", name)}
    assert output_of(tmp_path, files) == "caught\n" * 2


def test_a_replica_sees_the_lock_of_a_stream(tmp_path: Path) -> None:
    assert output_of(tmp_path, {"main.py": STREAMS, "shared.py": "import threading; LOCK = threading.Lock()"}) == "True\n"


def test_a_map_warns_of_a_model_in_training_mode(tmp_path: Path) -> None:
    files = {"main.py": MAPS, "net.py": "import torch; model = torch.nn.Dropout()"}
    assert "is in training mode" in output_of(tmp_path, files)


def test_a_comprehension_that_unpacks_does_not_hide_the_loop_that_evaluates(tmp_path: Path) -> None:
    assert output_of(tmp_path, {"main.py": UNPACKS}) == "True\n"


def test_a_frozendict_is_refused_with_the_mend(tmp_path: Path) -> None:
    program = "from plesio.values import encode\ntry: encode([frozendict()])\nexcept Exception as error: print(error)"
    assert "[0]: a frozendict cannot be sent; send dict(value)" in output_of(tmp_path, {"main.py": program})
