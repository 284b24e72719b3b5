"""LocalLauncher with real processes. Every wait is bounded.

Most tests do not need torch. There the zygote imports an empty module of that name, which saves 1.5 s per test, or a module
whose import lasts as long as the test wants.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from chaos.processes import descendants, is_running, is_stopped, parent
from plesio.processes.launcher import Exit, Launcher, ProcessSpec
from plesio.processes.local import LocalLauncher

LIMIT_S = 60.0
linux = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc; PR_SET_PDEATHSIG")
either_way = pytest.mark.parametrize("fresh", [False, True], ids=["fork", "fresh"])
Play = Callable[[Launcher], Awaitable[None]]


@pytest.fixture
def play(tmp_path: Path) -> Callable[[Play], None]:
    """Run a scene with a launcher whose logs are in tmp_path/logs, then close it."""

    async def bounded(scene: Play) -> None:
        launcher = LocalLauncher(tmp_path / "logs")
        try:
            async with asyncio.timeout(LIMIT_S):
                await scene(launcher)
        finally:
            await launcher.close()

    return lambda scene: asyncio.run(bounded(scene))


@pytest.fixture
def hollow_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace torch by an empty module, and return its path."""
    module = tmp_path / "hollow" / "torch.py"
    module.parent.mkdir()
    module.write_text("def set_num_threads(count): pass\ndef initial_seed(): return 0\n")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(module.parent), os.environ.get("PYTHONPATH", "")]))
    return module


hollow = pytest.mark.usefixtures("hollow_torch")


@pytest.fixture
def long_import(hollow_torch: Path) -> Path:
    """Make the import of torch last as long as this file exists."""
    hold = hollow_torch.with_name("hold")
    hold.touch()
    wait = f"import os, time\nwhile os.path.exists({str(hold)!r}): time.sleep(0.01)\n"
    hollow_torch.write_text(wait + hollow_torch.read_text())
    return hold


@pytest.fixture
def script(tmp_path: Path) -> Callable[[str], str]:
    def write(text: str) -> str:
        path = tmp_path / "scripts" / "job.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return str(path)

    return write


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(LIMIT_S):
        while not condition():
            await asyncio.sleep(0.01)


@either_way
@hollow
def test_a_script_runs_as_main_with_exit_code_log_and_atexit(play, script, tmp_path, fresh):
    path = script(
        "import atexit, os, sys\n"
        "import neighbour\n"
        "atexit.register(lambda: print('goodbye'))\n"
        "print(__name__, sys.argv[1:], os.environ['SECRET'], __file__ == sys.argv[0])\n"
        "print('to stderr', file=sys.stderr)\n"
        "sys.exit(7)\n"
    )
    Path(path).with_name("neighbour.py").write_text("")

    async def scene(launcher: Launcher) -> None:
        spec = ProcessSpec(name="job", script=path, argv=("a", "b c"), env={"SECRET": "s3"}, fresh=fresh)
        id = await launcher.start(spec)
        assert await launcher.wait_exit() == Exit(id, "job", 7)
        assert launcher.poll() == [] and launcher.pid(id) is None

    play(scene)
    log = (tmp_path / "logs" / "job.log").read_text().splitlines()
    assert sorted(log) == sorted(["__main__ ['a', 'b c'] s3 True", "to stderr", "goodbye"])
    assert not (tmp_path / "logs" / "job.log.error").exists()


@either_way
@hollow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_secret_reaches_the_process_and_is_not_visible_to_other_users(play, tmp_path, script, fresh):
    path = script(
        "import os, sys\n"
        "from pathlib import Path\n"
        "shown = b''.join(Path('/proc/self', x).read_bytes() for x in ('environ', 'cmdline'))\n"
        "print(os.environ['SECRET'], b'a-secret' in shown, sys.stdin.read() == '')\n"
    )

    async def scene(launcher: Launcher) -> None:
        await launcher.start(ProcessSpec(name="job", script=path, secrets={"SECRET": "a-secret"}, fresh=fresh))
        assert (await launcher.wait_exit()).code == 0

    play(scene)
    assert (tmp_path / "logs" / "job.log").read_text() == "a-secret False True\n"
    assert (tmp_path / "logs" / "job.log").stat().st_mode & 0o077 == 0


@either_way
@hollow
def test_a_target_is_called_and_a_second_run_appends_to_the_log(play, tmp_path, monkeypatch, fresh):
    (tmp_path / "aimed.py").write_text("def go():\n    print('called')\n")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]))

    async def scene(launcher: Launcher) -> None:
        for _ in range(2):
            await launcher.start(ProcessSpec(name="t", target="aimed:go", log_name="both.log", fresh=fresh))
            assert (await launcher.wait_exit()).code == 0

    play(scene)
    assert (tmp_path / "logs" / "both.log").read_text() == "called\ncalled\n"


@pytest.mark.parametrize("seeded", [False, True])
def test_learners_that_draw_their_own_data_get_other_numbers_unless_they_seed(play, script, tmp_path, seeded):
    path = script(
        f"import torch\nfrom plesio.training.tensors.seeds import separate_unused\n{seeded} and torch.manual_seed(0)\n"
        "print(torch.rand(4).tolist())\nseparate_unused()\nprint(torch.rand(4).tolist())\n"
    )

    async def scene(launcher: Launcher) -> None:
        for name in "ab":
            await launcher.start(ProcessSpec(name=name, script=path))
        assert {(await launcher.wait_exit()).code for _ in range(2)} == {0}

    play(scene)
    a, b = ((tmp_path / "logs" / f"{name}.log").read_text().splitlines() for name in "ab")
    assert a[0] == b[0] and (a[1] == b[1]) == seeded


def test_a_fork_with_triton_prints_only_the_scripts_words_at_its_end(script, tmp_path):
    path = script(
        "import os, sys\nprint('triton' in sys.modules, flush=True)\n"
        "class Late:\n    def __del__(self, write=os.write):\n        write(2, b'late')\nlate = Late()\n"
    )

    async def scene() -> None:
        launcher = LocalLauncher(tmp_path / "logs", ["torch._dynamo", "triton"])
        try:
            await launcher.start(ProcessSpec(name="a", script=path))
            assert (await launcher.wait_exit()).code == 0
        finally:
            await launcher.close()

    asyncio.run(asyncio.wait_for(scene(), 5 * LIMIT_S))
    assert (tmp_path / "logs/a.log").read_text() == "True\nlate"


def test_a_fork_has_torch_loaded_and_its_own_random_numbers(play, script, tmp_path):
    path = script(
        "import sys\nassert 'torch' in sys.modules\n"
        "import numpy, torch\n"
        "print(torch.get_num_threads(), (torch.ones(300, 300) @ torch.ones(300, 300)).sum().item() == 300**3,"
        " numpy.random.random())\n"
    )

    async def scene(launcher: Launcher) -> None:
        for name in ("warm", "a", "b"):
            began = time.perf_counter()
            await launcher.start(ProcessSpec(name=name, script=path, env={"OMP_NUM_THREADS": "1"}))
            print(f"start {name}: {time.perf_counter() - began:.3f} s")
        assert {(await launcher.wait_exit()).code for _ in range(3)} == {0}

    play(scene)
    a, b = ((tmp_path / "logs" / f"{name}.log").read_text().split() for name in "ab")
    assert a[:2] == b[:2] == ["1", "True"]
    assert a[2] != b[2]


@either_way
@hollow
def test_a_killed_process_is_reported_with_the_signal(play, script, fresh):
    path = script("import time\ntime.sleep(600)\n")

    async def scene(launcher: Launcher) -> None:
        id = await launcher.start(ProcessSpec(name="k", script=path, fresh=fresh))
        os.kill(launcher.pid(id), signal.SIGKILL)
        assert await launcher.wait_exit() == Exit(id, "k", -9)
        launcher.signal(id, signal.SIGTERM)
        await launcher.stop(id, 0.0)
        assert launcher.poll() == []

    play(scene)


@either_way
@hollow
def test_an_exception_is_written_as_a_traceback_and_as_one_line_for_the_parent(play, script, tmp_path, fresh):
    path = script("def f():\n    raise ValueError('no such\\nlayer')\n\nf()\n")

    async def scene(launcher: Launcher) -> None:
        await launcher.start(ProcessSpec(name="bad", script=path, fresh=fresh))
        assert (await launcher.wait_exit()).code == 1

    play(scene)
    (line,) = (tmp_path / "logs" / "bad.log.error").read_text().splitlines()
    expected = {"type": "ValueError", "message": "no such\nlayer", "file": path, "line": 2}
    assert json.loads(line) == expected
    log = (tmp_path / "logs" / "bad.log").read_text()
    assert log.startswith("Traceback") and "layer" in log and "runpy" not in log and "plesio" not in log


@hollow
@pytest.mark.parametrize("code", ["1", "'advice'", "0"])
def test_an_exception_that_a_library_turns_into_an_exit_code_is_reported(play, script, tmp_path, code):
    path = script(f"try:\n    open('gone.pt')\nexcept OSError:\n    raise SystemExit({code})\n")  # as in Hydra

    async def scene(launcher: Launcher) -> None:
        await launcher.start(ProcessSpec(name="bad", script=path))
        assert (await launcher.wait_exit()).code == (code != "0")

    play(scene)
    found = [json.loads(file.read_text()) for file in (tmp_path / "logs").glob("*.error")]
    assert [(x["type"], x["line"]) for x in found] == ([("FileNotFoundError", 2)] if code == "1" else [])


@hollow
def test_a_missing_script_and_a_syntax_error_are_reported_too(play, script, tmp_path):
    broken = script("x = 1\ny = = 2\n")

    async def scene(launcher: Launcher) -> None:
        await launcher.start(ProcessSpec(name="missing", script="nowhere.py"))
        await launcher.start(ProcessSpec(name="broken", script=broken))
        assert [(await launcher.wait_exit()).code for _ in range(2)] == [1, 1]

    play(scene)
    missing, syntax = (
        json.loads((tmp_path / "logs" / f"{name}.log.error").read_text()) for name in ("missing", "broken")
    )
    assert missing["type"] == "FileNotFoundError" and "nowhere.py" in missing["message"]
    assert (syntax["type"], syntax["file"], syntax["line"]) == ("SyntaxError", broken, 2)


@linux
@either_way
@hollow
def test_signals_pause_and_resume_a_process(play, script, fresh):
    path = script("import time\ntime.sleep(600)\n")

    async def scene(launcher: Launcher) -> None:
        id = await launcher.start(ProcessSpec(name="p", script=path, fresh=fresh))
        pid = launcher.pid(id)
        launcher.signal(id, signal.SIGSTOP)
        await until(lambda: is_stopped(pid))
        launcher.signal(id, signal.SIGCONT)
        await until(lambda: is_running(pid) and not is_stopped(pid))
        await launcher.stop(id, LIMIT_S)
        assert launcher.poll() == [Exit(id, "p", -15)]

    play(scene)


@either_way
@hollow
def test_stop_kills_a_process_that_ignores_sigterm(play, script, tmp_path, fresh):
    path = script(
        "import signal, time\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\nprint('deaf')\ntime.sleep(600)\n"
    )

    async def scene(launcher: Launcher) -> None:
        id = await launcher.start(ProcessSpec(name="deaf", script=path, fresh=fresh))
        log = tmp_path / "logs" / "deaf.log"
        await until(lambda: log.exists() and "deaf" in log.read_text())
        await launcher.stop(id, 0.1)
        assert launcher.poll() == [Exit(id, "deaf", -9)]

    play(scene)


@linux
@hollow
def test_children_end_with_the_zygote_and_the_next_start_creates_a_new_one(play, script):
    path = script("import sys, time\ntime.sleep(float(sys.argv[1]))\n")

    async def scene(launcher: Launcher) -> None:
        ids = [await launcher.start(ProcessSpec(name=n, script=path, argv=("600",))) for n in ("a", "b")]
        pids = [launcher.pid(id) for id in ids]
        os.kill(parent(pids[0]), signal.SIGKILL)
        ended = [await launcher.wait_exit() for _ in ids]
        assert sorted((e.id, e.code) for e in ended) == [(id, -9) for id in ids]
        await until(lambda: not any(map(is_running, pids)))
        again = await launcher.start(ProcessSpec(name="a", script=path, argv=("0",)))
        assert await launcher.wait_exit() == Exit(again, "a", 0)

    play(scene)


@linux
def test_a_cancelled_start_leaves_no_process(play, script, long_import):
    path = script("import time\ntime.sleep(600)\n")

    async def scene(launcher: Launcher) -> None:
        others = set(descendants(os.getpid()))  # processes of an earlier test may still be ending
        first = asyncio.create_task(launcher.start(ProcessSpec(name="c", script=path)))
        await until(lambda: len(set(descendants(os.getpid())) - others) == 1)
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        long_import.unlink()
        done = await launcher.start(ProcessSpec(name="d", target="os:getpid"))
        assert await launcher.wait_exit() == Exit(done, "d", 0)
        await until(lambda: len(set(descendants(os.getpid())) - others) == 1)

    play(scene)


@either_way
@hollow
def test_a_passed_listening_socket_accepts_in_the_child(play, script, fresh):
    path = script(
        "from plesio.processes.launcher import inherited_socket\n"
        "connection, _ = inherited_socket('http').accept()\n"
        "connection.sendall(b'from the child')\nconnection.close()\n"
    )

    async def scene(launcher: Launcher) -> None:
        any_port = ("127.0.0.1", 0)
        with socket.create_server(any_port) as other, socket.create_server(any_port) as server:
            address = server.getsockname()
            sockets = {"other": other.fileno(), "http": server.fileno()}
            await launcher.start(ProcessSpec(name="s", script=path, sockets=sockets, fresh=fresh))
        reader, writer = await asyncio.open_connection(*address)
        assert await reader.read() == b"from the child"
        writer.close()
        assert (await launcher.wait_exit()).code == 0
        with pytest.raises(ConnectionRefusedError):  # no process kept a copy, not even the zygote
            await asyncio.open_connection(*address)

    play(scene)


@linux
@pytest.mark.parametrize("moment", ["running", "importing"])
def test_killing_the_owner_leaves_no_descendant(script, tmp_path, long_import, moment):
    if moment == "running":
        long_import.unlink()
    path = script("import signal, time\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\ntime.sleep(600)\n")
    owner_code = (
        "import asyncio, sys\nfrom pathlib import Path\n"
        "from plesio.processes.launcher import ProcessSpec\nfrom plesio.processes.local import LocalLauncher\n"
        "async def main():\n"
        "    launcher = LocalLauncher(Path(sys.argv[2]))\n"
        "    for name, fresh in (('x', True), ('a', False), ('b', False)):\n"
        "        await launcher.start(ProcessSpec(name=name, script=sys.argv[1], fresh=fresh))\n"
        "    print('started', flush=True)\n"
        "    await asyncio.sleep(600)\n"
        "asyncio.run(main())\n"
    )
    owner = subprocess.Popen([sys.executable, "-c", owner_code, path, str(tmp_path)], stdout=subprocess.PIPE)
    try:
        if moment == "running":
            assert owner.stdout.readline() == b"started\n"
        wanted = {"running": 4, "importing": 2}[moment]  # the fresh process, the zygote, two forks
        asyncio.run(until(lambda: len(descendants(owner.pid)) >= wanted))
        family = descendants(owner.pid)
    finally:
        owner.kill()
        owner.communicate(timeout=LIMIT_S)
    assert len(family) == wanted
    asyncio.run(until(lambda: not any(map(is_running, family))))


@linux
@hollow
def test_close_ends_all_processes_at_once_and_can_be_called_twice(play, script):
    path = script("import time\ntime.sleep(600)\n")

    async def scene(launcher: Launcher) -> None:
        others = set(descendants(os.getpid()))
        ids = [await launcher.start(ProcessSpec(name="z", script=path, fresh=f)) for f in (False, True)]
        pids = [launcher.pid(id) for id in ids]
        await launcher.close()
        assert not any(map(is_running, pids))
        assert sorted((e.id, e.code) for e in launcher.poll()) == [(id, -9) for id in ids]
        await launcher.close()
        assert set(descendants(os.getpid())) <= others

    play(scene)


def test_a_spec_names_a_target_or_a_script():
    with pytest.raises(ValueError, match="'n' needs a target or a script"):
        ProcessSpec(name="n")


@linux
@hollow
@either_way
def test_on_a_full_disk_printed_text_is_lost_and_the_script_goes_on(
    fresh: bool, play: Callable[[Play], None], script: Callable[[str], str], tmp_path: Path
) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "a.log").symlink_to("/dev/full")
    path = script("import sys\nfor _ in range(999): print('x'); print('y', file=sys.stderr)\n")

    async def scene(launcher: Launcher) -> None:
        await launcher.start(ProcessSpec(name="a", script=path, fresh=fresh))
        assert (await launcher.wait_exit()).code == 0

    play(scene)


@linux
def test_a_zygote_that_is_killed_while_it_imports_torch_is_started_again(play, long_import):
    async def scene(launcher: Launcher) -> None:
        known = set(descendants(os.getpid()))
        starting = asyncio.create_task(launcher.start(ProcessSpec(name="d", target="os:getpid")))
        for _ in range(2):
            await until(lambda: bool(set(descendants(os.getpid())) - known) or starting.done())
            (zygote,) = set(descendants(os.getpid())) - known
            os.kill(zygote, signal.SIGKILL)
            known.add(zygote)
        long_import.unlink()
        assert Exit(await starting, "d", 0) == await launcher.wait_exit()

    play(scene)


@linux
def test_the_end_of_a_child_is_noticed_although_the_zygote_was_stopped(play, script, monkeypatch):
    monkeypatch.setattr("plesio.processes.zygote_link._CONTINUE_S", 0.1)
    path = script("import time\ntime.sleep(600)\n")

    async def scene(launcher: Launcher) -> None:
        id = await launcher.start(ProcessSpec(name="a", script=path))
        os.kill(parent(launcher.pid(id)), signal.SIGSTOP)
        os.kill(launcher.pid(id), signal.SIGKILL)
        assert await launcher.wait_exit() == Exit(id, "a", -9)

    play(scene)


@hollow
@either_way
def test_a_process_that_outlives_its_kill_counts_as_ended(
    play: Callable[[Play], None], fresh: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("plesio.processes.local.UNKILLABLE_S", 0.1)
    (script := tmp_path / "sleeps.py").write_text("import time\ntime.sleep(120)\n")

    async def scene(launcher: Launcher) -> None:
        assert isinstance(launcher, LocalLauncher)
        id = await launcher.start(ProcessSpec(name="stuck", script=str(script), fresh=fresh))
        process = launcher._running[id]
        send, process.send = process.send, lambda signum: None  # as if it waited for a frozen disk
        await launcher.stop(id, 0.0)
        send(signal.SIGKILL)
        await asyncio.gather(*launcher._waits)
        await launcher.close()
        assert launcher.poll() == [Exit(id, "stuck", -signal.SIGKILL)]

    play(scene)


def test_a_zygote_that_hangs_in_its_import_is_replaced_after_a_cancelled_start(
    play: Callable[[Play], None], hollow_torch: Path, tmp_path: Path
) -> None:
    mark, script = tmp_path / "hangs", tmp_path / "empty.py"
    script.touch()
    hang = f"import os, time\nif not os.path.exists({str(mark)!r}): os.mkdir({str(mark)!r}); time.sleep(600)\n"
    hollow_torch.write_text(hang + hollow_torch.read_text())

    async def scene(launcher: Launcher) -> None:
        assert isinstance(launcher, LocalLauncher)
        first = asyncio.ensure_future(launcher.start(spec := ProcessSpec(name="a", script=str(script))))
        while not (mark.exists() and launcher._running):
            await asyncio.sleep(0.01)
        first.cancel()
        await launcher.start(spec)
        assert (await launcher.wait_exit()).code == 0

    play(scene)


@hollow
@either_way
def test_the_processes_of_two_launchers_order_a_set_alike_unless_the_user_chooses_the_seed(
    tmp_path: Path, script: Callable[[str], str], monkeypatch: pytest.MonkeyPatch, fresh: bool
) -> None:
    async def order_in(folder: str) -> str:
        launcher = LocalLauncher(tmp_path / folder, same_hashes=True)
        try:
            async with asyncio.timeout(LIMIT_S):
                await launcher.start(ProcessSpec(name="a", script=script("print(set('abcdefghijklmnop'))"), fresh=fresh))
                assert (await launcher.wait_exit()).code == 0
        finally:
            await launcher.close()
        return next(x for x in (tmp_path / folder / "a.log").read_text().splitlines() if x.startswith("{"))

    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    first, second = asyncio.run(order_in("first")), asyncio.run(order_in("second"))
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    assert first == second != asyncio.run(order_in("third"))
