"""plesio's processes import the user's own modules from a public folder, but no module that another user has planted."""

from __future__ import annotations

import ast
import os
import py_compile
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

import plesio
from plesio import permissions
from plesio.cli.placers import PlacerOptions
from plesio.errors import UserError
from plesio.pool.placers.placed_worker import PlacedWorker, WorkerOrder
from plesio.processes import child
from plesio.processes.launcher import ProcessSpec

STRANGER = 60001
OWN_MODULE = """
from importlib.metadata import distributions
def packages(): return [x.name for name in ("bait", "msgspec") for x in distributions(name=name)]
"""
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


def plant(file: Path) -> None:
    file.write_text(f"open({str(file.parent / 'ran')!r}, 'w')")
    os.chown(file, STRANGER, STRANGER)


@pytest.fixture
def public(tmp_path: Path) -> Path:
    """Return a folder like /tmp, with a module of the user and one of a stranger."""
    (folder := tmp_path / "public").mkdir()
    folder.chmod(0o1777)
    (folder / "own_module.py").write_text(OWN_MODULE)
    plant(folder / "bait.py")
    (folder / "bait-1.dist-info").mkdir()
    (folder / "bait-1.dist-info/METADATA").write_text("Name: bait\nVersion: 1\n")
    return folder


def test_no_python_that_plesio_starts_searches_the_current_folder() -> None:
    starts = {}
    for file in Path(plesio.__file__).parent.rglob("*.py"):
        text = file.read_text()
        for node in ast.walk(ast.parse(text)) if "sys.executable" in text else ():
            words = [ast.unparse(x) for x in getattr(node, "elts", getattr(node, "args", []) if is_call(node) else [])]
            if "sys.executable" in words:
                starts[f"{file.name}:{getattr(node, 'lineno', 0)}"] = words[words.index("sys.executable") + 1 :][:1]
    assert len(starts) > 10 and {place for place, option in starts.items() if option != ["'-P'"]} == set()


def is_call(node: ast.AST) -> bool:
    """Is this a call whose arguments can be the words of a command? `os.execv` has them in a list."""
    return isinstance(node, ast.Call) and ast.unparse(node.func) not in ("Path", "os.execv")


@as_root
@pytest.mark.parametrize("starter", ["connect", "up"])
def test_a_pool_in_a_public_folder_imports_only_the_users_own_modules(starter: str, public: Path) -> None:
    for name in ("msgspec", "sqlite3", "uvicorn"):
        plant(public / f"{name}.py")
    words = ["up", "--workers", "1", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--json", "--dir", "../pool"]
    program = (
        "import plesio\nwith plesio.connect(folder='../pool', workers=1) as client:\n"
        "    print(client.submit('own_module:packages').result(60), client.submit('bait:f').exception(60))"
    )
    pool = None
    try:
        if starter == "up":
            pool = subprocess.Popen([sys.executable, "-P", "-m", "plesio", *words], cwd=public, stdout=subprocess.PIPE)
            assert pool.stdout is not None and pool.stdout.readline()
        printed = subprocess.check_output([sys.executable, "-P", "-c", program], cwd=public, text=True, timeout=120)
    finally:
        if pool is not None:
            pool.terminate()
            pool.communicate(timeout=60)
    assert printed.startswith("['msgspec'] ") and "bait.py belongs to the user" in printed
    assert not (public / "ran").exists()


@as_root
@pytest.mark.parametrize("script", ["-m own_script", "own_script.py"])
def test_a_learner_imports_no_planted_module_or_bytecode(
    script: str, public: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(public)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "pycache_prefix", None)
    monkeypatch.setattr(child, "succeeded", type(child.succeeded)())
    (public / "own_script.py").write_text("")
    child.run(child.ProcessJob(ProcessSpec(name="learner-0", script=script), str(public), str(public / "log")))
    with pytest.raises(UserError, match="bait.py belongs to the user"):
        __import__("bait")
    assert not list(distributions(name="bait"))
    py_compile.compile("own_module.py")
    os.chown("__pycache__", STRANGER, STRANGER)
    with pytest.raises(UserError, match="__pycache__ belongs to the user"):
        __import__("own_module")


@as_root
def test_ray_does_not_start_beside_a_planted_module(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(public)
    with pytest.raises(UserError, match="bait.py belongs to the user.*Ray imports from the current folder"):
        PlacerOptions(ray=1).placer(None, False)


@as_root
@pytest.mark.parametrize("trusts_users", [True, False])
@pytest.mark.parametrize("way", ["public/link", "own_link"])
def test_a_placed_worker_follows_no_planted_link(
    public: Path, way: str, trusts_users: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    (public.parent / "theirs").mkdir(mode=0o755)
    (public / "link").symlink_to(public.parent / "theirs")
    os.lchown(public / "link", STRANGER, STRANGER)
    (public.parent / "own_link").symlink_to(public / "link")
    monkeypatch.chdir(public.parent)
    order = WorkerOrder(host="", port=0, hostname="", token="", folder=str(public.parent / way))
    lines, _ = PlacedWorker(order, trusts_users).poll(leave=True)
    assert Path.cwd() == public.parent and str(public / "link") in lines[0]


@as_root
def test_a_file_that_is_planted_right_after_its_check_is_not_read(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read_bytes = Path.read_bytes
    monkeypatch.setattr(Path, "read_bytes", lambda path: plant(path) or read_bytes(path))
    with pytest.raises(FileNotFoundError):
        permissions.read(public / "token")
