"""`plesio doctor`: examine this machine and the connection to a run, and say how to fix what is wrong.

This module measures, and `checks` turns the measurements into verdicts. The token is never printed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from plesio.cli import checks as c
from plesio.cli.output import print_json
from plesio.errors import AccessRefused, PlesioError, UserError, WireError
from plesio.pool.address import usable_cores
from plesio.pool.client.client import open_client
from plesio.pool.client.dial import Address
from plesio.training import probe
from plesio.training.launch.waits import STALE_S
from plesio.training.viewer import Target, connect
from plesio.version import VERSION
from plesio.wire import token_file as tokens
from plesio.wire.addresses import split
from plesio.wire.tls import Tls, load

TORCH_S = 120.0
ASK_TORCH = "import json, torch; print(json.dumps([torch.__version__, torch.get_num_threads()]))"

Report = Callable[[c.Check], None]


def examine(
    address: tuple[str, int] | None, token_file: Path | None, runs: Path, as_json: bool, tls: str | None = None
) -> bool:
    """Print checks of this machine and, if `address` is given, of the connection to a run. Return False if one failed."""
    addresses = [] if address is None else split(*address) if "," in address[0] else [address]
    checks: list[c.Check] = []
    links: list[probe.LinkMeasurement] = []

    def report(check: c.Check) -> None:
        checks.append(check)
        if not as_json:
            print(as_text(check), flush=True)

    check_machine(runs, report)
    files = _check_certificates(tls, report) if tls else None
    if tls and files is None:
        addresses = []  # no connection can succeed
    if len(addresses) > 1:  # a standby refuses connections, so it is no failure if one of the addresses accepts them
        errors = {one: _connect_error(*one) for one in addresses}
        addresses = [one for one, error in errors.items() if error is None] or addresses
        for one, error in errors.items():
            if one not in addresses and not isinstance(error, ConnectionRefusedError):
                report(c.silent_standby(*one))
    for host, port in addresses:
        asyncio.run(check_connection(host, port, token_file, report, links.append, files))
    good = all(check.state != "failed" for check in checks)
    if as_json:
        measured = msgspec.structs.asdict(links[0]) if links else None
        print_json({"ok": good, "checks": [msgspec.structs.asdict(x) for x in checks], "measured": measured})
    return good


def _check_certificates(tls: str, report: Report) -> Tls | None:
    try:
        files = load(tls)
    except UserError as error:
        found, _, mend = str(error).partition("; ")
        report(c.Check("certificate", "failed", found, mend))
        return None
    report(c.certificate(files.expiry, time.time()))
    return files


def _connect_error(host: str, port: int) -> Exception | None:
    try:
        asyncio.run(probe.reach(host, port))
    except (OSError, UnicodeError) as error:
        return error
    return None


def as_text(check: c.Check) -> str:
    """Return the check's result as a line of text. If the check has advice, it follows on a second line."""
    line = f"{check.state.upper() if check.state == 'failed' else check.state:8} {check.name}: {check.found}"
    return f"{line}\n{'':9}{check.mend}" if check.mend else line


def check_machine(runs: Path, report: Report) -> None:
    """Check this machine, and pass each result to `report`. These checks need no run."""
    report(c.python(sys.version_info[:3]))
    report(c.torch(*ask_torch()))
    report(c.cores(usable_cores(), container_cores(), os.environ.get("OMP_NUM_THREADS", "")))
    report(c.disk(*free_disk(runs)))
    report(c.open_files(file_limit()))
    report(c.memory(available_memory()))
    report(c.clock(time.time()))


async def check_connection(
    host: str,
    port: int,
    token_file: Path | None,
    report: Report,
    on_link: Callable[[probe.LinkMeasurement], None],
    tls: Tls | None = None,
) -> None:
    """Check the connection to a run. Skip checks that depend on a failed one. `on_link` gets the LinkMeasurement."""
    try:
        report(c.name_resolves(host, await probe.resolve(host, port), ""))
    except (OSError, UnicodeError) as error:
        report(c.name_resolves(host, [], c.describe(error)))
        return
    token = ""
    if token_file is None:
        report(c.no_token())
    else:
        try:
            token = tokens.read(token_file)
            report(c.token_file(""))
        except UserError as error:
            report(c.token_file(str(error)))
    report(c.direction())
    if not await _check_port("coordinator", host, port, report):
        return
    if not token:
        await _check_port("synchronizer", host, port + 1, report)
        return
    await _check_run(Target(host, port, token, tls), report, on_link)


async def _check_port(what: str, host: str, port: int, report: Report) -> bool:
    failure: BaseException | None = None
    try:
        await probe.reach(host, port)
    except OSError as error:
        failure = error
    report(c.port_reachable(what, host, port, failure))
    return failure is None


async def _check_run(target: Target, report: Report, on_link: Callable[[probe.LinkMeasurement], None]) -> None:
    """Connect to the coordinator, then to the synchronizer at the address that the coordinator names; measure the link."""
    prober = probe.Prober()
    try:
        await prober.open(target)
    except (OSError, WireError, AccessRefused) as error:
        _report_all(report, c.greeted("coordinator", error))
        return
    _report_all(report, c.greeted("coordinator", None))
    answer = None
    try:
        answer = (await prober.ask()).answer
        report(c.plesio_version(VERSION, answer.plesio))
        if answer.journal_wait_s > STALE_S:
            report(c.journal_waits(answer.journal_wait_s))
        address = None if answer.synchronizer is None else (answer.synchronizer.host, answer.synchronizer.port)
        verdict = c.advertised(target.host, address)
        report(verdict)
        if address is not None and verdict.state == "ok":
            host = target.host if c.is_any(address[0]) else address[0]
            await _check_synchronizer(Target(host, address[1], target.token, target.tls), report)
        link = await probe.measure(prober)
        on_link(link)
        report(c.clock_skew(link.clock_ahead_s, link.clock_error_s))
        report(c.latency(link))
        report(c.bandwidth("to the run", link.up_bytes_per_s))
        report(c.bandwidth("from the run", link.down_bytes_per_s))
        report(c.settings(link, answer.parameters, answer.step_s))
    except (WireError, OSError) as error:
        if answer is not None:
            report(c.cannot_measure(error))
        elif version := await asyncio.to_thread(_version_of_pool, target):
            _report_all(report, [c.plesio_version(VERSION, version), c.is_pool()])
        else:
            report(c.cannot_probe(error))
    finally:
        prober.close()


def _version_of_pool(target: Target) -> str:
    """Return the version of plesio in the pool at this address; '' if no pool answers."""
    address = Address(target.host, target.port, target.token, target.tls)
    with contextlib.suppress(PlesioError, TimeoutError), open_client(address) as client:
        return str(client.ask("version"))
    return ""


async def _check_synchronizer(target: Target, report: Report) -> None:
    if not await _check_port("synchronizer", target.host, target.port, report):
        return
    failure: BaseException | None = None
    try:
        channel = await connect(target, lambda *message: None, lambda *end: None, "bulk")
        channel.close()
    except (OSError, WireError, AccessRefused) as error:
        failure = error
    _report_all(report, c.greeted("synchronizer", failure))


def _report_all(report: Report, checks: list[c.Check]) -> None:
    for check in checks:
        report(check)


# -- findings on this machine


def ask_torch() -> tuple[str, int, str]:
    """Return torch's (version, threads, error). Another process imports torch, because the import is slow and may crash."""
    try:
        done = subprocess.run(
            [sys.executable, "-P", "-c", ASK_TORCH], capture_output=True, text=True, timeout=TORCH_S, check=False
        )
    except subprocess.TimeoutExpired:
        return "", 0, f"{c.SLOW_IMPORT} {TORCH_S:g} s"
    except OSError as error:
        return "", 0, f"cannot be imported: {error}"
    if done.returncode != 0:
        last = done.stderr.strip().splitlines()[-1:] or [f"the process ended with code {done.returncode}"]
        return "", 0, f"cannot be imported: {last[0]}"
    version, threads = json.loads(done.stdout.splitlines()[-1])
    return str(version), int(threads), ""


def container_cores(path: Path = Path("/sys/fs/cgroup/cpu.max")) -> float | None:
    """Return the container's CPU limit in cores, e.g. 1.5; None: no limit."""
    words = _read(path).split()
    return int(words[0]) / int(words[1]) if len(words) == 2 and words[0].isdigit() else None


def free_disk(runs: Path) -> tuple[str, int, str]:
    """Return (folder, free bytes, error) for the folder `runs` or, if it is missing, for its nearest existing parent."""
    folder = runs.resolve()
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    if not folder.is_dir():
        return str(folder), 0, "is not a folder"
    if not os.access(folder, os.W_OK | os.X_OK):
        return str(folder), 0, "is not writable"
    return str(folder), shutil.disk_usage(folder).free, ""


def file_limit() -> int | None:
    """Return how many files and connections a process can open; None: no limit, or it is unknown."""
    try:
        import resource
    except ImportError:  # Windows has no such module
        return None
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def available_memory(info: Path = Path("/proc/meminfo"), group: Path = Path("/sys/fs/cgroup")) -> int | None:
    """Return how many bytes a new process could use on this machine and in its container; None: unknown."""
    limits: list[int] = []
    for line in _read(info).splitlines():
        if line.startswith("MemAvailable:"):
            limits.append(int(line.split()[1]) * 1024)
    limit, used = _read(group / "memory.max").strip(), _read(group / "memory.current").strip()
    if limit.isdigit() and used.isdigit():
        limits.append(max(0, int(limit) - int(used)))
    return min(limits, default=None)


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text()
    return ""
