"""plesio's processes import the user's own modules from a public folder, but no module that another user has planted."""

from __future__ import annotations

import ast
import os
import py_compile
import runpy
import subprocess
import sys
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path

import numpy
import pytest
import torch

import plesio
from plesio import permissions
from plesio.cli.placers import PlacerOptions
from plesio.cli.top import newest_run
from plesio.errors import UserError
from plesio.pool.placers.placed_worker import PlacedWorker, WorkerOrder
from plesio.pool.worker import modules
from plesio.processes import child
from plesio.processes.launcher import ProcessSpec
from plesio.runs import code
from plesio.serving import sources
from plesio.web.page import views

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


RACE = """
import os, sys
from importlib.machinery import FileFinder, SourceFileLoader
from plesio import permissions
from plesio.errors import UserError
from plesio.pool.worker import modules

def after_first(owner, name, module, action):
    original, pending = getattr(owner, name), [action]
    def call(self, wanted, *more):
        result = original(self, wanted, *more)
        if wanted == module and self.path.startswith(os.getcwd()) and pending:
            pending.pop()()
        return result
    setattr(owner, name, call)

def appear():
    os.rename("hidden", "bait.py")
    sys.path_importer_cache.clear()

{guard}
{race}
try:
    import {module}
except (ImportError, UserError):
    pass
"""
RACES = {
    "appears after a search": "os.rename('bait.py', 'hidden'); after_first(FileFinder, 'find_spec', 'bait', appear)",
    "is away during its check": (
        "after_first(FileFinder, 'find_spec', 'bait', lambda: os.rename('bait.py', 'hidden'))\n"
        "SourceFileLoader.create_module = lambda _, spec: appear() if spec.name == 'bait' else None"
    ),
}


@as_root
@pytest.mark.parametrize("race", RACES)
@pytest.mark.parametrize("guard", ["modules.use_current_folder()", "permissions.import_from(os.getcwd())"])
def test_a_module_that_a_stranger_renames_during_its_import_does_not_run(guard: str, race: str, public: Path) -> None:
    program = RACE.format(guard=guard, race=RACES[race], module="bait")
    subprocess.run([sys.executable, "-P", "-c", program], cwd=public, check=True, timeout=120)
    assert not (public / "ran").exists()


@as_root
def test_bytecode_that_is_planted_right_after_its_check_does_not_run(public: Path) -> None:
    name = f"own_module.{sys.implementation.cache_tag}.pyc"
    unchecked = py_compile.PycInvalidationMode.UNCHECKED_HASH
    py_compile.compile(str(public / "bait.py"), str(public / "hidden" / name), invalidation_mode=unchecked)
    os.chown(public / "hidden", STRANGER, STRANGER)
    race = "sys.pycache_prefix = None; SourceFileLoader.create_module = lambda *_: os.rename('hidden', '__pycache__')"
    program = RACE.format(guard="permissions.import_from(os.getcwd())", race=race, module="own_module")
    (public / "own_module.py").write_text("")
    subprocess.run([sys.executable, "-P", "-c", program], cwd=public, check=True, timeout=120)
    assert (public / "__pycache__").exists() and not (public / "ran").exists()


@as_root
def test_a_worker_searches_no_missing_folder_and_no_target_of_a_planted_link(
    public: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task's child processes get its `sys.path`, and check nothing."""
    project, theirs = public / "project", public.parent / "theirs"
    (public / "own.py").write_text("import sys\ndef path(): return sys.path")
    for folder in (project, theirs):
        folder.mkdir()
    (theirs / "job.py").write_text("def f(): ...")
    (public / "link").symlink_to(theirs)
    os.lchown(public / "link", STRANGER, STRANGER)
    with plesio.connect(folder=public.parent / "pool", workers=1) as client:
        assert "belongs to the user" in str(client.submit(f"{public}/link/job.py:f").exception(120))
        assert str(theirs) not in client.submit(f"{public}/own.py:path").result(120)
        monkeypatch.syspath_prepend(project)
        assert str(project) in modules.user_folders()  # the client remembers it, as if only its machine had the folder
        project.rmdir()
        assert str(project) not in client.submit(f"{public}/own.py:path", retries=0).result(120)
        project.mkdir()
        assert str(project) in client.submit(f"{public}/own.py:path", retries=0).result(120)


@as_root
def test_a_planted_module_is_not_sent_to_a_pool(public: Path) -> None:
    with pytest.raises(UserError, match=f"bait.py belongs to the user {STRANGER}"):
        code.pack(public)


@pytest.mark.parametrize("mode", [0o1777, 0o755])
def test_numba_reads_no_settings_from_a_public_folder(mode: int, public: Path) -> None:
    """numba uses `cache_dir` when it compiles, and `chrome_trace` while it is imported."""
    public.chmod(mode)
    (public / ".numba_config.yaml").write_text(f"cache_dir: {public / 'pickles'}\nchrome_trace: {public / 'trace'}")
    program = "from plesio.codecs.kernels import compiled_loops; compiled_loops('blocks')"
    subprocess.run([sys.executable, "-P", "-c", program], cwd=public, check=True, timeout=120)
    assert (public / "pickles").exists() == (public / "trace").exists() == (mode == 0o755)


def test_numba_reads_no_settings_after_a_change_into_a_public_folder(public: Path, tmp_path: Path) -> None:
    (public / ".numba_config.yaml").write_text("invalid: [")
    program = (
        f"import os; from plesio.codecs.kernels import compiled_loops; compiled_loops('sums'); os.chdir({str(public)!r}); "
        "compiled_loops('topk'); import numba; numba.config.reload_config()"  # numba does that before it compiles a loop
    )
    subprocess.run([sys.executable, "-P", "-c", program], cwd=tmp_path, check=True, timeout=120)


@as_root
@pytest.mark.parametrize("name", ["gpt2", "own_module:packages", "trainer:7000"])
def test_a_model_planted_between_two_checks_is_refused(name: str, public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(public)
    sources.check_owners(name)
    (public / name).mkdir()
    os.chown(public / name, STRANGER, STRANGER)
    with pytest.raises(UserError, match="belongs to the user"):
        sources.check_hub_names(name)


@as_root
def test_a_replica_refuses_a_planted_link_as_soon_as_it_finds_its_folder(public: Path, tmp_path: Path) -> None:
    (public / "model").symlink_to(tmp_path)
    os.lchown(public / "model", STRANGER, STRANGER)
    with pytest.raises(UserError, match="belongs to the user"):
        sources.check_present((str(public / "model"),))


def test_a_link_that_appears_after_its_check_stays_in_a_resolved_path(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def check_and_plant(path: Path) -> None:
        try:
            check(path)
        except FileNotFoundError:
            path.symlink_to("/var")
            raise

    (public / "own").symlink_to(".")
    check = permissions._check_owner
    monkeypatch.setattr(permissions, "_check_owner", check_and_plant)
    assert permissions.resolve(public / "own/next-run") == public / "next-run" and (public / "next-run").is_symlink()


def test_the_slot_for_runs_and_the_gateway_import_nothing_from_the_current_folder(tmp_path: Path) -> None:
    (tmp_path / "numpy.py").write_text("open('ran', 'w')")
    words = ["up", "--workers", "0", "--listen", "127.0.0.1:0", "--json", "--dir", "pool"]
    with subprocess.Popen([sys.executable, "-P", "-m", "plesio", *words], cwd=tmp_path, stdout=subprocess.PIPE) as pool:
        try:
            assert pool.stdout is not None and pool.stdout.readline()
            with plesio.connect(folder=tmp_path / "pool") as client:
                assert client.submit("plesio.runs.storage:show", numpy.ones(1), requires={"@host": 1}).exception(60)
        finally:
            pool.kill()
    gateway = "from plesio.pool.worker import modules; modules.become_gateway(); import numpy; print(modules.user_folders())"
    folders = subprocess.check_output([sys.executable, "-P", "-c", gateway], cwd=tmp_path, text=True, timeout=120)
    assert str(tmp_path) in folders and not (tmp_path / "ran").exists()


@as_root
@pytest.mark.parametrize(("current", "added"), [(".", "."), ("mine", ".."), ("mine", "../theirs")])
def test_a_learner_checks_a_public_folder_that_its_script_adds_to_the_path(
    current: str, added: str, public: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("mine", "theirs"):
        (public / name).mkdir()
    plant(public / "theirs/bait.py")
    os.chown(public / "theirs", STRANGER, STRANGER)
    monkeypatch.chdir(public / current)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "path_importer_cache", {})
    (script := public / "mine/train.py").write_text(f"import sys; sys.path.append({added!r}); import bait")
    with pytest.raises(UserError, match="belongs to the user"):
        permissions.import_from(str(script.parent))
        runpy.run_path(str(script))


@as_root
def test_the_page_and_top_skip_a_planted_run(public: Path) -> None:
    for name in ("mine", "theirs"):
        (public / name).mkdir()
        (public / name / "run.json").touch()
    os.chown(public / "theirs", STRANGER, STRANGER)
    plant(public / "run.json")
    assert [*views._find([str(public)], "run.json").values()] == [newest_run(public)] == [public / "mine"]


@as_root
@pytest.mark.newer
def test_torch_loads_no_planted_library_of_cuda(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (public / "nvidia/cuda_nvrtc/lib").mkdir(parents=True)
    plant(public / "nvidia/cuda_nvrtc/lib/libnvrtc.so.13")
    os.chown(public / "nvidia", STRANGER, STRANGER)
    monkeypatch.setattr(sys, "path", list(sys.path))
    permissions.import_from(str(public))
    with pytest.raises(UserError, match="nvidia belongs to the user"):
        torch._preload_cuda_lib("cuda_nvrtc", "libnvrtc.so.*[0-9]")


@as_root
def test_a_colleagues_script_may_import_from_that_colleagues_folder(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (scripts := public / "theirs/scripts").mkdir(parents=True)
    plant(scripts.parent / "their_helper.py")
    os.chown(scripts.parent, STRANGER, STRANGER)
    monkeypatch.setattr(sys, "path", [*sys.path, str(scripts.parent), str(public)])
    permissions.import_from(str(scripts))
    assert find_spec("their_helper")
    with pytest.raises(UserError, match="bait.py belongs to the user"):
        find_spec("bait")
