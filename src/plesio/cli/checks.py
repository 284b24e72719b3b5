"""The verdicts of `plesio doctor`. Each function turns a measurement into ok, warning or failed, with advice."""

from __future__ import annotations

import errno
import socket
from typing import Literal

import msgspec

from plesio.errors import ProtocolRefused, TlsRefused, TokenRefused
from plesio.training.core.link_settings import START_ROUNDS, choose
from plesio.training.probe import LargeProbeLost, LinkMeasurement
from plesio.wire.addresses import is_loopback
from plesio.wire.expiry import RENEW, Expiry

OLDEST_PYTHON = (3, 14)
SLOW_IMPORT = "its import has not ended after"
OLDEST_TORCH = (2, 10)
GB, MB = 10**9, 10**6
A_PAST_UNIX_S = 1_735_689_600  # start of 2025; a clock that shows an earlier time is wrong
SAME_PLESIO = "install the same version of plesio on both machines"

State = Literal["ok", "warning", "failed"]


class Check(msgspec.Struct, frozen=True):
    """The result of one check. `found`: what was measured. `mend`: advice, e.g. how to fix a problem; may be ''."""

    name: str
    state: State
    found: str
    mend: str = ""


# -- this machine


def python(version: tuple[int, int, int]) -> Check:
    """Check the version of Python."""
    found = ".".join(map(str, version))
    if version[:2] < OLDEST_PYTHON:
        return Check("python", "failed", found, "install Python {}.{} or newer".format(*OLDEST_PYTHON))
    return Check("python", "ok", found)


def torch(version: str, threads: int, error: str) -> Check:
    """Check the version of torch. `error`: why torch cannot be imported; '' if it can."""
    if error.startswith(SLOW_IMPORT):
        return Check("torch", "warning", error, "this machine or its disk is very busy; try again later")
    if error:
        return Check("torch", "failed", error, "install it for this Python: pip install torch")
    if _release(version) < OLDEST_TORCH:
        return Check("torch", "warning", version, "install torch {}.{} or newer".format(*OLDEST_TORCH))
    return Check("torch", "ok", f"{version}, {threads} threads")


def cores(usable: int, quota: float | None, omp_threads: str) -> Check:
    """Warn if fewer than 2 CPU cores are usable. `quota`: the container's limit. `omp_threads`: shown, not checked."""
    found = f"{usable} usable" + (f", limited to {quota:g} by the container" if quota is not None else "")
    found += f", OMP_NUM_THREADS={omp_threads}" if omp_threads else ""
    if min(usable, quota or usable) < 2:
        mend = "learner, synchronizer and coordinator share one core here: start only one learner on this machine"
        return Check("cores", "warning", found, mend)
    return Check("cores", "ok", found, "each learner uses one torch thread: start at most one learner per core")


def disk(folder: str, free_bytes: int, error: str) -> Check:
    """Check the free space for the runs. `error`: why runs cannot be written to the folder; '' if they can."""
    if error:
        return Check("disk", "failed", f"{folder}: {error}", "name another folder with --runs")
    found = f"{free_bytes / GB:.1f} GB free in {folder}"
    mend = (
        "a run keeps at least three snapshots, each about 5 times as large as the model in float32: free some space, or "
        "choose another folder with --runs"
    )
    return _graded("disk", found, free_bytes, GB / 5, 5 * GB, mend)


def open_files(limit: int | None) -> Check:
    """Check how many files a process can open. `limit`: None if there is no limit, or if the limit is unknown."""
    if limit is None:
        return Check("open files", "ok", "no limit")
    return _graded("open files", f"at most {limit}", limit, 64, 1024, "raise the limit: ulimit -n 4096")


def memory(available_bytes: int | None) -> Check:
    """Check how much memory a new process could use. `available_bytes`: None if it is unknown."""
    if available_bytes is None:
        return Check("memory", "ok", "this system does not tell how much is free")
    mend = "a learner needs about 100 MB for torch, and several times the size of its model: start fewer learners here"
    return _graded("memory", f"{available_bytes / GB:.1f} GB available", available_bytes, GB / 2, 2 * GB, mend)


def clock(unix_s: float) -> Check:
    """Check that this machine's clock shows the year 2025 or later."""
    if unix_s < A_PAST_UNIX_S:
        return Check("clock", "failed", "it shows a year before 2025", "set the clock, best with NTP")
    return Check("clock", "ok", "it shows a plausible time")


def certificate(expiry: Expiry, now_s: float) -> Check:
    """Check how long the certificates of --tls stay valid."""
    if not expiry.is_near(now_s):
        return Check("certificate", "ok", expiry.describe(now_s))
    return Check("certificate", "warning" if now_s < expiry.ends_s else "failed", expiry.describe(now_s), RENEW)


def _graded(name: str, found: str, amount: float, needed: float, enough: float, mend: str) -> Check:
    """Check an amount: "failed" below `needed`, "warning" between `needed` and `enough`, "ok" above."""
    if amount >= enough:
        return Check(name, "ok", found)
    return Check(name, "failed" if amount < needed else "warning", found, mend)


# -- the connection to a run


def name_resolves(host: str, addresses: list[str], error: str) -> Check:
    """Check that the host's name is known. `addresses`: its IP addresses. `error`: why none were found, or ''."""
    if error:
        mend = "use the name or address of the run's machine in this network"
        return Check("name", "failed", f"{host}: {error}", mend)
    return Check("name", "ok", f"{host} is {', '.join(addresses)}")


def port_reachable(what: str, host: str, port: int, error: BaseException | None) -> Check:
    """Check that the port of process `what` accepts connections. `error`: why connecting to it failed, or None."""
    name, where = f"{what} port", f"{host}:{port}"
    if error is None:
        return Check(name, "ok", f"{where} accepts connections")
    code = error.errno if isinstance(error, OSError) else None
    if isinstance(error, ConnectionRefusedError) or code == errno.ECONNREFUSED:
        mend = (
            "no process listens there. Is the run still going? Was it started with --listen 0.0.0.0:PORT, not 127.0.0.1? Is "
            "the port right? (The coordinator listens on PORT, the synchronizer on PORT + 1.) A standby listens only "
            "after it has taken over; check the leader's address instead."
        )
        return Check(name, "failed", f"{where} refuses connections", mend)
    if isinstance(error, TimeoutError) or code in (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH):
        mend = f"check the address, and open TCP port {port} in the firewall of the run's machine"
        return Check(name, "failed", f"{where} does not answer", mend)
    return Check(name, "failed", f"{where}: {str(error) or repr(error)}", "check the address of the run's machine")


def silent_standby(host: str, port: int) -> Check:
    """Report an address that neither accepts nor refuses connections, while another address has a leader."""
    mend = "after a take-over there, this machine could not connect; check the address, its machine and its firewall"
    return Check("standby port", "warning", f"{host}:{port} does not answer; a waiting standby would refuse at once", mend)


def journal_waits(wait_s: float) -> Check:
    """Report a run that stands still, because its journal does not answer."""
    return Check("journal", "warning", f"no answer for {wait_s:.0f} s, so the run waits", "check its database or its disk")


def greeted(what: str, error: BaseException | None) -> list[Check]:
    """Check that process `what` accepts our protocol version and token. `error`: why it refused the connection, or None."""
    protocol, token = f"{what} protocol", f"{what} token"
    if error is None:
        return [Check(protocol, "ok", "the same version"), Check(token, "ok", "accepted")]
    if isinstance(error, TokenRefused):
        mend = "copy the token file from the run's machine (RUN/token, or the file named with --token-file)"
        return [Check(protocol, "ok", "the same version"), Check(token, "failed", "refused", mend)]
    if isinstance(error, TlsRefused):
        return [Check(f"{what} TLS", "failed", str(error), "use --tls here if the run uses it, and only then")]
    if isinstance(error, ProtocolRefused):
        return [Check(protocol, "failed", str(error), SAME_PLESIO)]
    mend = "check that this is the port of a plesio run, and that the run is still going; see its logs/coordinator.log"
    return [Check(protocol, "failed", str(error) or "no answer in time", mend)]


def token_file(error: str) -> Check:
    """Check the token file. `error`: why it cannot be used; '' if it can."""
    if error:
        return Check("token file", "failed", error)
    return Check("token file", "ok", "only you can read it")


def no_token() -> Check:
    """Warn that without a token file, only the ports can be checked."""
    mend = "to check more than the ports, copy the token file from the run's machine and name it with --token-file"
    return Check("token file", "warning", "none given", mend)


def advertised(host: str, address: tuple[str, int] | None) -> Check:
    """Check the address at which learners look for the synchronizer.

    `host`: the address at which this machine has reached the coordinator.
    `address`: the synchronizer's address that the coordinator gives to learners; None before the synchronizer starts.
    """
    name = "advertised address"
    if address is None:
        return Check(name, "warning", "the synchronizer has not started yet", "try again in a few seconds")
    where = "{}:{}".format(*address)
    if is_any(address[0]):
        return Check(name, "ok", f"{where}: all addresses of the run's machine; learners use {host}:{address[1]}")
    if is_loopback(address[0]) and not is_loopback(host):
        mend = "only the run's own machine can reach this address: start the run with --listen 0.0.0.0:PORT"
        return Check(name, "failed", where, mend)
    return Check(name, "ok", where)


def plesio_version(here: str, there: str) -> Check:
    """Compare the versions of plesio on this machine (`here`) and on the machine of the run or pool (`there`)."""
    if here != there:
        mend = f"{SAME_PLESIO}: pip install plesio=={there} here"
        is_patch = _release(here) == _release(there)  # such versions work together; see docs/reference/versions.md
        return Check("plesio version", "warning" if is_patch else "failed", f"{here} here, {there} there", mend)
    return Check("plesio version", "ok", f"{here} on both machines")


def cannot_probe(error: BaseException) -> Check:
    """Report that a run has accepted the connection, but does not answer probes. `error`: what happened instead."""
    mend = f"the other side may be starting, ending, or waiting for its database; see its output. Otherwise, {SAME_PLESIO}"
    return Check("first answer", "failed", str(error) or "no answer in time", mend)


def cannot_measure(error: BaseException) -> Check:
    """Report that a run has answered the first probe, but not a later one. `error`: what happened instead."""
    if isinstance(error, LargeProbeLost):
        mend = (
            "the network probably drops large packets, as a tunnel or VPN with a smaller MTU can. "
            "Test this with `ping -M do -s 1472 HOST`; then lower the MTU on both machines, or let the firewall pass ICMP"
        )
        return Check(f"bandwidth {'to' if error.up else 'from'} the run", "failed", str(error), mend)
    return Check("link", "failed", describe(error), "the run has ended or stalls, or the link was interrupted; try again")


def is_pool() -> Check:
    """Report that the address belongs to a pool, which answers no probes."""
    return Check("pool", "ok", "a pool answers at this address; the link is measured only to a run")


def direction() -> Check:
    """Explain why connections from the run to this machine are not checked."""
    return Check("direction", "ok", "all connections go from here to the run: this machine needs no open port")


def clock_skew(ahead_s: float, error_s: float) -> Check:
    """Check the run's clock. `ahead_s`: how far it is ahead of this machine's; `error_s`: how wrong `ahead_s` can be."""
    way = "ahead of" if ahead_s >= 0 else "behind"
    found = f"the run's clock is {abs(ahead_s):.3f} s {way} this one (within {error_s:.3f} s)"
    if abs(ahead_s) - error_s > 1.0:
        mend = (
            "training does not depend on clocks, but times in logs and traces will not match: set both clocks with NTP"
        )
        return Check("clock skew", "warning", found, mend)
    return Check("clock skew", "ok", found)


def latency(link: LinkMeasurement) -> Check:
    """Check the median time from sending a message to the run until its answer arrives."""
    found = f"{link.round_trip_s * 1e3:.1f} ms per round trip (median; at most {link.round_trip_max_s * 1e3:.1f} ms)"
    if link.round_trip_s > 0.2:
        mend = "with --strategy sync, every step waits for at least one round trip; decoupled computes in the meantime"
        return Check("latency", "warning", found, mend)
    return Check("latency", "ok", found)


def bandwidth(way: str, bytes_per_s: float) -> Check:
    """Check how fast data travels between this machine and the run. `way`: 'to the run' or 'from the run'."""
    found = f"at least {bytes_per_s / MB:.1f} MB/s"
    if bytes_per_s < MB:
        seconds = 100 * MB / max(bytes_per_s, 1)
        mend = f"sending 100 million parameters as int8 takes {seconds:.0f} s: see `settings` below"
        return Check(f"bandwidth {way}", "warning", found, mend)
    return Check(f"bandwidth {way}", "ok", found)


def settings(link: LinkMeasurement, parameters: int, step_s: float) -> Check:
    """Check whether the default settings suit this link, or recommend others.

    `parameters`: the model's size. `step_s`: seconds per step. 0 means unknown.
    """
    name = "settings"
    if not parameters or not step_s:
        mend = "try again when the run has trained a few steps, to see the best settings for this link"
        return Check(name, "warning", "it is not known yet how large the model is and how long a step takes", mend)
    best = choose(parameters, step_s, link.up_bytes_per_s, link.down_bytes_per_s, link.round_trip_s)
    found = (
        f"a step takes {step_s:.2g} s; sending {parameters / 1e6:.3g}M parameters to the run and back takes "
        f"{best.exchange_s:.2g} s as {best.codec}"
    )
    if best.start_rounds:
        return Check(name, "ok", found, "this link is fast enough for the default settings")
    mend = (
        "the default strategy adapts to this link; to use at most half of the link, "
        f"start the run with --codec {best.codec} --every {best.every} --start-rounds 0: then learners train while their "
        f"changes travel. {START_ROUNDS} synchronous rounds would wait {best.start_s:.0f} s for this link"
    )
    return Check(name, "warning", found, mend)


# -- helpers


def _release(version: str) -> tuple[int, ...]:
    parts = version.partition("+")[0].split(".")[:2]
    return tuple(int(part) for part in parts if part.isdigit())


def is_any(host: str) -> bool:
    """Whether this host stands for all addresses of a machine, as 0.0.0.0 does."""
    return host in ("0.0.0.0", "::", "")  # noqa: S104  it is compared, not bound


def describe(error: BaseException) -> str:
    """Return the text that tells the user about a network error."""
    if isinstance(error, socket.gaierror):
        return "this name is unknown"
    return str(error) or "no answer in time"
