"""The task of a learner: it runs the script of a training run, until the run ends or the pool needs the slot."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from plesio.errors import PlesioError
from plesio.pool.address import reachable_host, running_pool
from plesio.pool.client.client import open_client
from plesio.pool.client.dial import Address
from plesio.pool.worker import context
from plesio.processes import logs
from plesio.processes.child import die_with_parent
from plesio.processes.launcher import MODULE
from plesio.processes.restarts import RestartPolicy
from plesio.processes.secret_texts import text_without_secrets
from plesio.runs import code
from plesio.runs.storage import OWN_SLOT, REQUESTS
from plesio.training.core import names
from plesio.training.launch import gpus
from plesio.training.launch.joiner import SECRET_FILE
from plesio.wire import token_file as tokens

YIELDS_S = 30.0  # when the pool needs a learner's slot, the learner gets this time to send its work and leave the run
FUNCTION = "plesio.runs.learner_task:learner"


class Membership(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of a learner's task."""

    run: str
    name: str
    port: int  # the port of the run's coordinator, on the machine where the pool's coordinator runs
    digest: str  # the digest of the run's code
    script: str
    argv: tuple[str, ...] = ()
    priority: int = 0


def learner(membership: dict[str, object]) -> list[str]:
    """Run a learner process until the run ends. If the process is killed, restart it, but only a few times in a row.

    Return the learner's warnings.
    Raises PlesioError with the script's error message if the script fails, and `Stopped` if the pool stops this task.
    """
    known = (context.slot().token,)  # the run's report shows the errors and warnings
    try:
        return [text_without_secrets(text, known) for text in _run_learner(msgspec.convert(membership, Membership))]
    except OSError as error:  # such as a full disk
        raise PlesioError(f"slot {context.slot().slot} cannot start the learner: {error}") from error


def _run_learner(member: Membership) -> list[str]:
    slot, tls = context.slot(), context.tls()
    folder = Path(slot.logs).parent / "members" / member.run
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    code_folder = code.unpack_once(member.digest, folder / "code", _fetch)  # a run must not find the files of another run
    token_file = folder / "token"
    tokens.write(token_file, slot.token)
    (joined := folder / f"joined-{member.name}").mkdir(exist_ok=True)
    tokens.write(joined / SECRET_FILE, names.proof(slot.token, slot.token, member.name))  # the task may change its worker
    local = running_pool(Path(slot.pool)) if slot.pool else None  # then `slot.host` may be the path of a Unix socket
    host = local.host if local is not None else reachable_host(slot.host)
    command = [
        sys.executable, "-P", "-m", "plesio", "join", f"{host}:{member.port}", "--token-file", str(token_file),
        "--name", member.name, "--runs", str(folder), *(["--tls", tls.text] if tls is not None else []),
        *(["-m"] if member.script.startswith(MODULE) else []), member.script.removeprefix(MODULE), *member.argv,
    ]  # fmt: skip
    log = folder / f"{member.name}.log"
    logs.rotate(log)
    logs.take_warnings(log)
    pool = context.PoolAddress(
        f"{slot.host}:{slot.port}", str(token_file), tls.text if tls is not None else "", member.priority
    )
    number = slot.slot.rpartition(".")[2]
    own_gpu = gpus.share_of(int(number), gpus.visible_gpus()) if number.isdigit() else {}
    environment = {**os.environ, **own_gpu, **pool.environment(), logs.LOG_VARIABLE: str(log)}
    run_until_done(member.name, lambda: _wait(_start(command, code_folder, environment, log)), log, token=slot.token)
    return logs.take_warnings(log)


def run_until_done(
    name: str, run: Callable[[], int], log: Path, sleep: Callable[[float], None] = time.sleep, token: str = ""
) -> None:
    """Call `run`, which returns the exit code of a learner's command, until it succeeds. Errors: see `learner`."""
    restarts, refusals = RestartPolicy(), RestartPolicy(first_s=2.0, longest_s=YIELDS_S)
    while True:
        began_s = time.monotonic()
        if not (exit_code := run()):
            return
        if exit_code < 0:
            pause_s = restarts.pause_s(time.monotonic() - began_s)
            if restarts.exhausted:
                raise PlesioError(restarts.explain(name, exit_code))
        elif names.TAKEN in (error := logs.last_line(log).removeprefix("plesio: ")):
            # The learner of an earlier task still runs, because its worker was cut off, or has not stopped it yet.
            pause_s = refusals.pause_s(0.0)
            print(f"plesio: waiting until the former {name} has left the run", file=sys.stderr, flush=True)
        else:
            raise PlesioError(text_without_secrets(error, (token,)) or f"{name} ended with exit code {exit_code}")
        sleep(pause_s)


def _start(command: list[str], folder: Path, environment: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    parent = os.getpid()
    with logs.open_private(log) as out:
        return subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=out,
            preexec_fn=lambda: die_with_parent(parent),
        )  # fmt: skip


def _wait(process: subprocess.Popen[bytes]) -> int:
    """Wait for the learner's end, and return its exit code. If the pool stops this task, let the learner leave the run."""
    try:
        return process.wait()
    except BaseException:
        process.send_signal(signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(YIELDS_S - 2.0)
        process.kill()
        process.wait()
        raise


def _fetch(digest: str) -> bytes:
    slot = context.slot()
    with open_client(Address(slot.host, slot.port, slot.token, context.tls())) as client:
        future = client.submit("plesio.runs.storage:load_code", digest, queue=REQUESTS, requires=OWN_SLOT)
        data: bytes = future.result(300.0)
    return data
