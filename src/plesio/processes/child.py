"""The first steps of a started process: `die_with_parent`, then `enter` (environment, folder, log), then `run`.

A fork of the zygote (see `zygote`) and a fresh interpreter take the same steps. The interpreter runs this module as
`python -m plesio.processes.child PARENT_PID JOB`. It reads its secrets from stdin, because the system shows other
users the arguments of a process and the environment that it started with.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import ctypes
import importlib
import json
import multiprocessing
import os
import pkgutil
import random
import re
import runpy
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType, TracebackType
from typing import Any

import msgspec

from plesio import permissions
from plesio.processes import logs
from plesio.processes.launcher import (
    MODULE,
    PID_VARIABLE,
    SEED_VARIABLE,
    SOCKETS_VARIABLE,
    TERMINATED,
    ProcessSpec,
    cut_short,
    succeeded,
    terminated,
)

_PR_SET_PDEATHSIG = 1
DYING_S = 10.0  # how long a killed process may take to end
WORKER_KILLED = "plesio: a signal has killed a DataLoader's worker, so this process kills itself, too, and can be restarted"


class ProcessJob(msgspec.Struct, frozen=True):
    """A process to start: its spec, and the absolute paths of its working directory and its log."""

    spec: ProcessSpec
    cwd: str
    log: str


def signal_parents_end(number: int) -> None:
    """Ask the kernel for this signal when the thread that started this process ends (Linux only)."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)


def die_with_parent(parent_pid: int) -> None:
    """Ask the kernel to kill this process when the thread that started it ends (Linux only)."""
    signal_parents_end(signal.SIGKILL)
    if os.getppid() != parent_pid:  # the parent ended before `prctl`, so the kernel will not kill this process
        os._exit(1)


def handle_sigterm(handler: Callable[..., object]) -> None:
    """Handle SIGTERM in this process only. The signal still ends its forked children, as `multiprocessing` expects."""
    forking = threading.local()

    def block() -> None:  # Python drops a signal that reaches a child before `restore`
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def restore() -> None:
        if signal.getsignal(signal.SIGTERM) is handler:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        unblock()

    signal.signal(signal.SIGTERM, handler)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)


def ignore_sigterm() -> None:
    """Ignore SIGTERM in this process, but not in its children; see STOP_SIGNAL."""
    handle_sigterm(lambda *_: None)  # other programs would inherit SIG_IGN


def enter(job: ProcessJob) -> None:
    """Apply the job's log, environment, working directory and arguments to this process."""
    spec = job.spec
    for suffix in ".error", TERMINATED:  # an earlier process with the same log may have left these files
        Path(job.log + suffix).unlink(missing_ok=True)
    logs.take_warnings(Path(job.log))
    logs.redirect_output(Path(job.log))
    os.environ.update(spec.env | spec.secrets | {logs.LOG_VARIABLE: job.log})
    os.environ[SOCKETS_VARIABLE] = ",".join(f"{name}={fd}" for name, fd in spec.sockets.items())
    for descriptor in spec.sockets.values():
        os.set_inheritable(descriptor, False)  # programs that this process starts do not inherit the sockets
    os.chdir(job.cwd)
    sys.argv = [spec.script or spec.target, *spec.argv]


class _ScriptAlias(ModuleType):
    """A worker that was not forked knows the script as `__mp_main__`, and sends objects of its classes under that name."""

    def __getattr__(self, name: str) -> Any:
        return getattr(sys.modules["__main__"], name)


def run(job: ProcessJob) -> None:
    """Run the job's target or script. If it raises, write the error to the log and `<log>.error`, and exit with code 1.

    If the script raises because a signal has killed a DataLoader's worker, end as a killed process instead.
    Does not call `os._exit`, so that the interpreter joins threads, runs atexit functions and flushes files as usual.
    """
    if script := job.spec.script:
        os.environ[PID_VARIABLE] = str(os.getpid())
        sys.modules["__mp_main__"] = _ScriptAlias("__main__")
        tempfile.tempdir = None  # the zygote has chosen one, but the script may set TMPDIR
        multiprocessing.set_forkserver_preload(["plesio.processes.fork_server", "__main__"])
    if seed := os.environ.get(SEED_VARIABLE):
        random.seed(int(seed))
        importlib.import_module("numpy").random.seed(int(seed))
    try:
        for function in job.spec.setup:
            _call(function)
        if script.startswith(MODULE):
            if not script.startswith(f"{MODULE}plesio."):  # such as the demo, which needs no module of the user
                permissions.import_from(os.getcwd())
            _run_module(script.removeprefix(MODULE))
        elif script:
            permissions.import_from(folder := os.path.dirname(os.path.abspath(script)))
            if permissions.is_public(folder):
                permissions.check_way(Path(script), must_exist=True)
            _run_file(os.path.abspath(script))
        else:
            ignore_sigterm()
            _call(job.spec.target)
        if not terminated.is_set():  # the script has reached its last line, so it needs no restart
            Path(job.log + TERMINATED).unlink(missing_ok=True)
        succeeded.set()
    except SystemExit as end:
        if _is_early(end):
            cut_short.set()
        if end.code in (None, 0):
            succeeded.set()
        elif script and isinstance(end.code, int) and isinstance(cause := end.__context__, Exception):
            _write_error(job.log + ".error", cause, cause.__traceback__)  # Hydra prints an exception, and exits with 1
        raise
    except Exception as error:  # the program may raise anything
        killed = script and _worker_was_killed(error)
        trace = _without_own_frames(error.__traceback__)
        if killed:
            traceback.print_exception(type(error), error, trace)
            sys.stdout.flush()
            print(WORKER_KILLED, file=sys.stderr, flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        _write_error(job.log + ".error", error, trace)  # the file must exist before the log contains the traceback
        _report(error.with_traceback(trace))
        raise SystemExit(1) from None


def _is_early(end: SystemExit) -> bool:
    """Return whether plesio or a handler of SIGTERM has raised this exit, or the script has left early after SIGTERM."""
    frames = list(traceback.walk_tb(end.__traceback__))
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in frames]
    if modules[-1].startswith("plesio.") or "plesio.processes.script_signals" in modules:
        return True
    libraries = os.path.dirname(os.__file__), os.path.dirname(os.path.dirname(__file__)) + os.sep
    places = [(frame.f_code.co_filename, line) for frame, line in frames] if terminated.is_set() else []
    return any(_has_lines_after(*x) for x in places if not x[0].startswith(libraries) and "-packages" not in x[0])


def _has_lines_after(path: str, line: int) -> bool:
    """Return whether statements follow this line in its function. An `except`, or the `else` of an `if`, does not count."""
    follows = False
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        for node in ast.walk(ast.parse(Path(path).read_bytes())):  # outer nodes come first
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.lineno < line <= (node.end_lineno or 0):
                follows = False
            for block in (getattr(node, "body", None), getattr(node, "orelse", None)):
                follows |= isinstance(block, list) and bool(block) and block[0].lineno <= line < block[-1].lineno
            if isinstance(node, ast.Try | ast.For | ast.While) and node.orelse:
                follows |= node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0)
    return follows


def _report(error: Exception) -> None:
    """Call `sys.excepthook`, as Python does. A script's own hook may log the error, or send it to a service."""
    try:
        sys.excepthook(type(error), error, error.__traceback__)
    except SystemExit:  # the process has failed, whichever exit code the hook chooses
        pass
    except Exception:  # Python prints the script's error, too
        traceback.print_exc()


def _run_module(name: str) -> None:
    _, spec, code = runpy._get_module_details(name)  # type: ignore[attr-defined]  # pdb and trace use it, too
    sys.argv[0] = spec.origin
    _run_as_main(code, __file__=spec.origin, __loader__=spec.loader, __spec__=spec, __package__=spec.parent)


def _run_file(path: str) -> None:
    if path.endswith(".pyc") or pkgutil.get_importer(path):  # an archive or a folder has an importer
        runpy.run_path(path, run_name="__main__")
    else:
        code = compile(Path(path).read_bytes(), path, "exec", dont_inherit=True)
        _run_as_main(code, __file__=path, __loader__=SourceFileLoader("__main__", path))


def _run_as_main(code: CodeType, **attributes: object) -> None:
    """Unlike with runpy, the script stays `__main__` after its end. So its threads can still pickle its classes."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    vars(main).update(attributes, __builtins__=builtins, __cached__=None)
    exec(code, vars(main))


def _worker_was_killed(error: BaseException | None) -> bool:
    """Return whether this error, or its cause, arose because a signal has killed a DataLoader's worker."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch's handler would raise a further error at any line
    for _ in range(16):  # causes can form a ring
        if error is None:
            break
        if re.match(r"DataLoader worker \(pid \d+\) is killed by signal", str(error)):
            return True
        for frame, _ in traceback.walk_tb(error.__traceback__):  # a broken transfer can raise any error
            if (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("torch.utils.data.dataloader", "_get_data"):
                return _any_killed(frame.f_locals["self"]._workers)
        error = error.__cause__
    return False


def _any_killed(workers: list[Any]) -> bool:
    """Return whether a signal has ended one of these processes. Wait a while, because its sockets close before it ends."""
    until_s = time.monotonic() + DYING_S
    while all(worker.exitcode is None for worker in workers) and time.monotonic() < until_s:
        time.sleep(0.05)
    return any((worker.exitcode or 0) < 0 for worker in workers)


def _call(target: str) -> None:
    module, _, function = target.partition(":")
    getattr(importlib.import_module(module), function)()


def _without_own_frames(trace: TracebackType | None) -> TracebackType | None:
    whole = trace
    while trace and trace.tb_frame.f_code.co_filename in (__file__, runpy.__file__, "<frozen runpy>"):
        trace = trace.tb_next
    return trace or whole


def _write_error(path: str, error: Exception, trace: TracebackType | None) -> None:
    """Write the error, with file and line of the innermost frame. If a script ran, frames of libraries do not count."""
    file, line, message = "", None, str(error)
    if isinstance(error, SyntaxError) and error.filename:
        file, line, message = error.filename, error.lineno, error.msg
    else:
        frames = list(traceback.walk_tb(trace))
        for frame, number in [f for f in frames if f[0].f_globals.get("__name__") == "__main__"][-1:] or frames[-1:]:
            file, line = frame.f_code.co_filename, number
    record = {"type": type(error).__name__, "message": message, "file": file, "line": line}
    with contextlib.suppress(OSError), logs.open_private(path) as out:
        out.truncate(0)
        out.write(json.dumps(record).encode() + b"\n")


def main() -> None:
    die_with_parent(int(sys.argv[1]))
    job = msgspec.json.decode(sys.argv[2], type=ProcessJob)
    secrets = msgspec.json.decode(sys.stdin.buffer.read(), type=dict[str, str])
    job = msgspec.structs.replace(job, spec=msgspec.structs.replace(job.spec, secrets=secrets))
    enter(job)
    run(job)


if __name__ == "__main__":
    main()
