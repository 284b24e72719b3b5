"""Another Unix user can neither plant a folder or a file that plesio trusts, nor hold plesio's locks."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy
import pytest
from safetensors.numpy import save_file

import plesio
from chaos.waiting import wait_printed
from plesio import permissions
from plesio.cli.placers import PlacerOptions
from plesio.errors import UserError
from plesio.journal.urls import url_of
from plesio.pool import address
from plesio.pool.client import embedded
from plesio.pool.client.functions import from_anywhere
from plesio.runs import code
from plesio.training.core.spec import RunSpec
from plesio.training.followers.shared import SharedWeights, private_root, try_lock
from plesio.training.launch import run_lock
from plesio.training.remote import commands
from plesio.training.reports.files import replace
from plesio.training.strategies.text import parse
from plesio.wire import token_file

STRANGER, COLLEAGUE, NOBODY = 60001, 60002, 65534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")


def made(folder: Path, mode: int, uid: int = 0) -> Path:
    folder.mkdir()
    folder.chmod(mode)
    os.chown(folder, uid, uid)
    return folder


@pytest.fixture
def public(tmp_path: Path) -> Path:
    """Return a folder like /var/tmp, in which a stranger has created `planted`."""
    made(made(tmp_path / "public", 0o1777) / "planted", 0o777, STRANGER)
    return tmp_path / "public"


@as_root
@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    "command",
    [
        "up --workers 0 --listen 127.0.0.1:0 --dir public/planted",
        "up --workers 0 --listen 127.0.0.1:0 --dir public/planted/deeper/pool",
        "up --workers 0 --listen 127.0.0.1:0 --token-file public/planted/token",
        "up --workers 0 --listen 127.0.0.1:0 --tls public/planted/a.pem,public/planted/a-key.pem",
        "submit --dir public/planted math:gcd",
        "worker --join 127.0.0.1:1 --token-file token --runs public/planted",
        "join 127.0.0.1:1 --token-file token --runs public/planted script.py",
        "run --runs public/planted script.py",
        "run --dir public/planted/shared script.py",
        "resume public/planted",
        "resume file://{}/public/planted",
        "log file://{}/public/planted",
        "report file://{}/public/planted",
        "serve script.py:Model --listen 127.0.0.1:0 --dir public/planted",
        "follow 127.0.0.1:1 --token-file token --out public/planted",
        "map json:dumps records.jsonl --out public/planted",
        "cert public/planted --host localhost",
        "cert public/planted/deeper --host localhost",
        "simulate cluster.toml --trace public/planted/trace.json",
        "report public/planted",
        "log public/planted",
        "web public/planted --listen 127.0.0.1:0",
        "web public/planted --link",
        "top public/planted --once",
        "serve public/planted --listen 127.0.0.1:0",
        "serve missing/model --tokenizer public/planted --listen 127.0.0.1:0",
        "codecs pack weights --out public/planted/packed",
        "bench training --mbps 0 --limit-s 1 --out public/planted",
    ],
)
def test_no_command_uses_a_folder_that_a_stranger_has_planted(
    public: Path, command: str, typed_in: Callable[..., Any]
) -> None:
    (public.parent / "script.py").write_text("import plesio\nclass Model: ...\nplesio.join()\n")
    (public.parent / "records.jsonl").write_text("1\n")
    (public.parent / "cluster.toml").write_text("parameters = 100\nduration_s = 5\n[[learners]]\nstep_s = 1\n")
    save_file({"weight": numpy.ones(4, "float32")}, public.parent / "weights")
    token_file.read_or_create(public.parent / "token")
    refusal = typed_in(public.parent, *command.format(public.parent).split(), code=2)
    assert f"{public}/planted belongs to the user {STRANGER}" in refusal and f"PLESIO_TRUSTED_USERS={STRANGER}" in refusal
    assert not list((public / "planted").iterdir())


@as_root
@pytest.mark.timeout(60)
@pytest.mark.parametrize("command", ["run --dir public/late script.py", "resume file://{}/public/late"])
def test_a_shared_folder_is_refused_if_a_stranger_creates_it_after_the_first_check(
    public: Path, command: str, typed_in: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def locate_and_plant(*arguments: Any, **options: Any) -> Any:
        found = locate(*arguments, **options)
        made(public / "late", 0o777, STRANGER)
        return found

    locate = commands.locate
    monkeypatch.setattr(commands, "locate", locate_and_plant)
    (public.parent / "script.py").write_text("import plesio\nplesio.join()\n")
    assert "late belongs to the user" in typed_in(public.parent, *command.format(public.parent).split(), code=2)
    assert not list((public / "late").iterdir())


@as_root
@pytest.mark.timeout(60)
def test_a_planted_pipe_is_never_opened(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While plesio waited for the pipe, its owner renamed the folder. The later check then found nothing to refuse."""
    runs = made(public / "runs", 0o755, STRANGER)
    for name in ("pool/address.json", "r/run.json"):
        (runs / name).parent.mkdir()
        os.mkfifo(runs / name)
    with pytest.raises(UserError, match="belongs to the user"):
        embedded.attach(runs / "pool")
    with pytest.raises(UserError, match="belongs to the user"):
        plesio.follow(runs / "r")
    monkeypatch.chdir(made(public / "mine", 0o700))
    embedded._warn_of_pool_above()


def test_a_file_is_not_replaced_through_a_planted_link(tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("mine")
    (tmp_path / f"page.json.{os.getpid()}.tmp").symlink_to("precious")
    replace(tmp_path / "page.json", b"new")
    assert [(tmp_path / name).read_text() for name in ("precious", "page.json")] == ["mine", "new"]


@as_root
def test_a_map_moves_no_files_through_a_planted_link(public: Path, typed_in: Callable[..., Any]) -> None:
    private = made(public.parent / "private", 0o700)
    (private / "records.jsonl").write_text("1\n")
    (public / "planted/.retried").symlink_to(private)
    refusal = typed_in(public.parent, "map", "json:dumps", "private/records.jsonl", "--out", "public/planted", code=2)
    assert "planted belongs to the user" in refusal
    assert os.listdir(private) == ["records.jsonl"] and os.listdir(public / "planted") == [".retried"]


@as_root
def test_a_planted_file_or_link_is_refused_also_in_an_own_folder(public: Path) -> None:
    own = made(public / "own", 0o777)
    token_file.write(own / "store", "postgresql://stranger@localhost/tasks")
    os.chown(own / "store", STRANGER, STRANGER)
    (public / "own-link").symlink_to("own/../planted")
    (public / "link").symlink_to(made(public / "private", 0o700))
    os.lchown(public / "link", STRANGER, STRANGER)
    for name, culprit in {"planted": "planted", "own": "own/store", "own-link": "planted", "link": "link"}.items():
        with pytest.raises(UserError, match=f"{public / culprit} belongs to the user"):
            plesio.connect(folder=public / name, workers=1).close()
    for read in (lambda: url_of(own), lambda: token_file.read(own / "store")):
        with pytest.raises(UserError, match="store belongs to the user"):
            read()


@as_root
def test_a_worker_imports_no_code_that_a_stranger_has_planted(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for folder in (public, public / "planted"):
        (folder / "bait.py").write_text(f"open({str(public / 'ran')!r}, 'w')\ndef f(): ...")
        os.chown(folder / "bait.py", STRANGER, STRANGER)
    (public / "own.py").write_text("def f(): return 7\ndef imports(): import bait")
    with plesio.connect(folder=public.parent / "pool", workers=1) as client:
        assert client.submit(f"{public}/own.py:f").result(120) == 7
        for name in ("own.py:imports", "bait.py:f", "planted/bait.py:f"):
            assert "belongs to the user" in str(client.submit(f"{public}/{name}").exception(120))
        monkeypatch.syspath_prepend(public / "planted")  # the task's own child processes would search this folder, too
        assert "belongs to the user" in str(client.submit("statistics:mean", [1]).exception(120))
    assert not (public / "ran").exists()


@as_root
def test_ray_is_not_used_if_a_stranger_has_planted_its_folder(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (public / "planted").rename(public / "ray")
    monkeypatch.setenv("RAY_TMPDIR", str(public))
    with pytest.raises(UserError, match="ray belongs to the user.*RAY_TMPDIR"):
        PlacerOptions(ray=1).placer(None, False)


@as_root
def test_shared_folders_and_volumes_stay_usable(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    project = made(public.parent / "project", 0o2775, COLLEAGUE)
    drive = made(public.parent / "drive", 0o777, COLLEAGUE)  # as in WSL, or a volume of the container's host
    empty_dir = made(public.parent / "empty-dir", 0o2777)
    for folder in (made(project / "runs", 0o2775, STRANGER), made(drive / "runs", 0o777, COLLEAGUE), empty_dir, public):
        permissions.make_folder(folder / "pool")
        assert token_file.read_or_create(folder / "pool/token") == token_file.read(folder / "pool/token")
    permissions.check(drive)
    monkeypatch.setenv("PLESIO_TRUSTED_USERS", f"nobody,{STRANGER}")
    for folder in (public / "planted", made(public / "named", 0o755, NOBODY)):
        permissions.make_folder(folder / "pool")


@as_root
def test_unmapped_users_of_a_container_do_not_count_as_one_user(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="planted belongs to the user nobody"):
        permissions.check(made(made(tmp_path / "public", 0o1777, NOBODY) / "planted", 0o777, NOBODY))


def test_only_the_owner_can_open_a_lock_file_even_an_old_one(tmp_path: Path) -> None:
    from plesio.cli.serve import _lock

    for _ in ("new", "old"):
        follower = try_lock(tmp_path / ".lock")
        assert follower is not None
        with address.folder_lock(tmp_path), run_lock.holding(tmp_path, "", print, False), _lock(tmp_path), follower:
            assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600] * 4
        for path in tmp_path.iterdir():
            path.chmod(0o644)


def test_a_program_that_waits_for_a_pools_lock_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def wait() -> None:
        with address.folder_lock(tmp_path):
            pass

    monkeypatch.setattr(address, "QUIET_S", 0.01, raising=False)
    waiter = threading.Thread(target=wait)
    with (tmp_path / "lock").open("a") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        waiter.start()
        wait_printed(f"waiting for the lock {tmp_path / 'lock'}")
        assert waiter.is_alive()
    waiter.join(30)
    assert not waiter.is_alive()


@pytest.mark.parametrize("take_over", [False, True])
def test_a_process_that_does_not_hold_a_runs_lock_is_not_blamed_or_signalled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, take_over: bool
) -> None:
    monkeypatch.setattr(run_lock, "BUSY_S", 0.0)
    monkeypatch.setattr(run_lock, "STOP_S", 0.2)
    lock = tmp_path / run_lock.FILE
    with run_lock.holding(tmp_path, "", print, False), lock.open("rb") as unlocked:
        words = [sys.executable, "-c", "input()"]
        with subprocess.Popen(words, stdin=subprocess.PIPE, pass_fds=[unlocked.fileno()]) as bystander:
            lock.write_text(lock.read_text().replace(f'"pid":{os.getpid()}', f'"pid":{bystander.pid}'))
            with pytest.raises(UserError) as refusal, run_lock.holding(tmp_path, "", print, take_over):
                pass
            bystander.communicate(b"\n", timeout=60)
    assert bystander.returncode == 0
    assert f"fuser -v {lock}" in str(refusal.value) and "--take-over" not in str(refusal.value)


@pytest.mark.parametrize("words", ["acme/tiny", "script.py:Model --tokenizer acme/tiny"])
def test_no_model_is_downloaded_where_a_stranger_could_create_a_folder_of_its_name(words: str, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text("")
    tmp_path.chmod(0o1777)
    command = [sys.executable, "-P", "-m", "plesio", "serve", *words.split(), "--listen", "127.0.0.1:0"]
    offline = os.environ | {"HF_HUB_OFFLINE": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=offline, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 2 and "could create the folder acme/tiny" in done.stderr


@as_root
def test_a_subvolume_does_not_pass_for_a_mount_point(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os.path, "ismount", lambda path: True)  # so it is for each subvolume of btrfs
    with pytest.raises(UserError, match="planted belongs to the user"):
        permissions.check(public / "planted")
    assert permissions._is_mount_point(Path("/proc"))


@as_root
def test_followers_do_not_share_weights_below_a_planted_folder(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLESIO_FOLLOW_DIR", str(public / "planted"))
    with pytest.raises(UserError, match="planted belongs to the user"):
        private_root()


@pytest.mark.parametrize("during_the_sweep", [False, True])
def test_a_follower_deletes_nothing_behind_a_link_that_replaces_its_folder(
    tmp_path: Path, during_the_sweep: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, root = made(tmp_path / "home", 0o700, os.getuid()), made(tmp_path / "root", 0o700, os.getuid())
    (shared := SharedWeights(root, "run")).open()
    for folder in (home, root):
        (folder / "thesis").mkdir()

    def plant() -> None:
        root.rename(tmp_path / "deleted")
        root.symlink_to(home)

    listed = Path.iterdir
    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", lambda path: (list(listed(path)), plant())[0]) if during_the_sweep else plant()
        shared.close()
    for use in (shared.delete, shared.head):
        with pytest.raises(UserError, match="not a private folder"):
            use("thesis")
    assert root.is_symlink() and list(home.rglob("*")) == [home / "thesis"]


@as_root
def test_a_planted_link_is_refused_before_it_is_resolved(public: Path, tmp_path: Path) -> None:
    (tmp_path / "evil.py").touch()
    (public / "job.py").symlink_to(tmp_path / "evil.py")
    os.lchown(public / "job.py", STRANGER, STRANGER)
    with pytest.raises((UserError, PermissionError)):  # with fs.protected_symlinks, Linux itself refuses
        from_anywhere(f"{public}/job.py:f")


@as_root
def test_no_folder_is_made_through_a_planted_link_after_a_missing_part(public: Path, tmp_path: Path) -> None:
    (public / "to-mine").symlink_to(tmp_path)
    os.lchown(public / "to-mine", STRANGER, STRANGER)
    with pytest.raises(UserError):
        permissions.make_folder(public / "missing/../to-mine/new")
    assert not (tmp_path / "new").exists()


def test_a_folder_that_is_moved_away_for_the_check_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "mkdir", lambda *_, **__: None)  # the path exists only during this call
    with pytest.raises(FileNotFoundError):
        permissions.make_folder(tmp_path / "runs")


def test_git_runs_no_command_of_a_planted_configuration(tmp_path: Path) -> None:
    for name in (".git", "objects", "refs", "project"):
        (tmp_path / name).mkdir()
    (tmp_path / "HEAD").write_text("ref: refs/heads/x\n")
    settings = f"repositoryformatversion=0\nbare=false\nworktree={tmp_path}\nfsmonitor=touch {tmp_path}/ran"
    (tmp_path / "config").write_text(f"[core]\n{settings}\n")
    with contextlib.suppress(UserError):  # a git before 2.38 accepts the repository
        code._find_files(tmp_path / "project")
    assert not (tmp_path / "ran").exists()


def plant(file: Path, text: str) -> None:
    file.write_text(text)
    os.chown(file, STRANGER, STRANGER)


@as_root
@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    "command", ["resume run", "simulate public/cluster.toml", "run --strategy public/planted/a.py:plan script.py"]
)
def test_no_command_runs_a_planted_script_or_strategy(public: Path, command: str, typed_in: Callable[..., Any]) -> None:
    plant(script := public / "planted/a.py", "open(__file__ + '.ran', 'w')")
    plant(public / "cluster.toml", f"parameters = 100\nduration_s = 5\nstrategy = '{script}:x'\n[[learners]]\nstep_s = 1\n")
    (public.parent / "script.py").write_text("import plesio\nplesio.join()\n")
    spec = RunSpec(run="run", learners=1, schedule=parse("sync"), script=str(script))
    (made(public.parent / "run", 0o755) / "run.json").write_bytes(msgspec.json.encode(spec))
    assert f"belongs to the user {STRANGER}" in typed_in(public.parent, *command.split(), code=2)
    assert not (public / "planted/a.py.ran").exists()


@as_root
def test_a_link_that_is_planted_while_a_trace_is_made_is_refused(
    public: Path, typed_in: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def trace_and_plant(_: object) -> bytes:
        (public / "trace.json").symlink_to(own)
        os.lchown(public / "trace.json", STRANGER, STRANGER)
        return b"{}"

    (own := public.parent / "cluster.toml").write_text("parameters = 100\nduration_s = 5\n[[learners]]\nstep_s = 1\n")
    monkeypatch.setattr("plesio.planning.wording.SimulationResult.trace", trace_and_plant)
    assert "belongs to the user" in typed_in(public.parent, "simulate", own.name, "--trace", "public/trace.json", code=2)
    assert own.read_text().startswith("parameters")


@as_root
def test_a_planted_gitignore_cannot_hide_the_users_code(public: Path) -> None:
    (public / "settings.py").touch()
    plant(public / ".gitignore", ".gitignore\nsettings.py\n")
    with pytest.raises(UserError, match=".gitignore belongs to the user"):
        code.pack(public)


@as_root
@pytest.mark.timeout(60)
def test_a_planted_link_to_a_script_is_refused(public: Path, typed_in: Callable[..., Any]) -> None:
    plant(script := public / "planted/a.py", "import plesio\nplesio.join()\n")
    (public / "train.py").symlink_to(script)
    os.lchown(public / "train.py", STRANGER, STRANGER)
    assert "train.py belongs to the user" in typed_in(public.parent, "run", "public/train.py", code=2)


def test_a_file_is_written_through_the_users_own_dangling_link(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("new")
    permissions.write(tmp_path / "link", b"x")
    assert (tmp_path / "new").read_bytes() == b"x"


@pytest.mark.timeout(60)
def test_resume_does_not_start_the_script_of_a_pools_member(tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    (folder := tmp_path / "runs/r").mkdir(parents=True)
    spec = RunSpec(run="r", learners=1, schedule=parse("sync"), script="-m this")
    (folder / "run.json").write_bytes(msgspec.json.encode(spec))
    for file in (tmp_path / "lock", folder / run_lock.POOLED_FILE):
        file.touch()
    for place in ("runs/r", folder.as_uri()):
        refusal = typed_in(tmp_path, "resume", place, "--runs", "copies", code=2)
        assert f"`plesio runs resume r --dir {tmp_path}`" in refusal
